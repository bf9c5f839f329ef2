"""A better place for every expert, from what the routers of a run did."""

from moe_fragment.planning.placement.proposal import Proposal, propose
from moe_fragment.planning.placement.replicas import CopyCost

__all__ = ["CopyCost", "Proposal", "propose"]
