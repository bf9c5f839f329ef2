"""Resolve `train.overlap: auto` to the options that hide cross-cluster communication behind computation.

The choice depends on the recipe alone, never on a measurement, so it is the same on all clusters and after restarts.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from moe_fragment.settings.experts import ExpertsConfig
from moe_fragment.settings.option_rules import find_conflict
from moe_fragment.settings.options import (
    DELAYED_WGRAD,
    FORWARD_BACKWARD_OVERLAP,
    INTERLEAVING,
    OVERLAPPED_REDUCE,
    PIPELINE,
    REPLICATED_EXPERTS,
    Values,
)
from moe_fragment.settings.sync import SyncConfig

# With these values, ranks wait for less than a tenth of a step in `benchmarks.experts.slow_links`.
_MAX_INTERLEAVE = 4
_DELAYED_LAYERS = 4


def choose_overlap(
    clusters: Collection[Values], *, micro_batches: int, micro_batch_size: int
) -> dict[str, Any]:
    """Return the overlap settings that would help a run and that the option rules allow, with their values.

    Args:
        clusters: the settings of each cluster.
        micro_batches: micro-batches per step.
        micro_batch_size: the fewest sequences in a micro-batch of any rank.
    """
    useful: dict[str, Any] = {}
    # A model that needs a pipeline may lack the memory for the buckets.
    if not any(map(PIPELINE.is_on, clusters)):
        useful[OVERLAPPED_REDUCE.key] = True
    if not any(map(REPLICATED_EXPERTS.is_on, clusters)):
        useful[DELAYED_WGRAD.key] = _DELAYED_LAYERS
        if micro_batches > 1:
            useful[FORWARD_BACKWARD_OVERLAP.key] = True
        if micro_batch_size > 1:
            # Interleaving splits a micro-batch by sequences, so further parts would be empty on some rank.
            useful[INTERLEAVING.key] = min(micro_batch_size, _MAX_INTERLEAVE)
    return {
        setting: value
        for setting, value in useful.items()
        if not any(find_conflict({**values, setting: value}) for values in clusters)
    }


def describe_overlap(experts: ExpertsConfig, sync: SyncConfig) -> str:
    """Format the settings that overlap communication with computation, for display.

    The result is a comma-separated list of entries such as `experts.interleave=2`.
    """
    return (
        f"experts.interleave={experts.interleave}, "
        f"experts.overlap_forward_backward={experts.overlap_forward_backward}, "
        f"experts.delay_wgrad={experts.delay_wgrad}, sync.overlap_grad_reduce={sync.overlap_grad_reduce}"
    ).lower()
