"""Optimizes expert placement using the routing statistics of a run."""

from moe_fragment.planning.placement.proposal import Proposal, propose
from moe_fragment.planning.placement.replicas import CopyCost

__all__ = ["CopyCost", "Proposal", "propose"]
