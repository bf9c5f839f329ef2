"""The assignment of experts to clusters, and the policies that create it."""

from moe_fragment.placement.placement import Placement, PlacementError, splits_groups
from moe_fragment.placement.policies import fail_over, place_experts

# Former names.
adopt = fail_over

__all__ = ["Placement", "PlacementError", "adopt", "fail_over", "place_experts", "splits_groups"]
