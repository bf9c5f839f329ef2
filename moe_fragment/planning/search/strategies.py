"""The settings that the planner tries for each sync strategy.

This module also records which strategies have published measurements of their effect on the loss.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from moe_fragment.settings.strategies import STRATEGIES, StrategyName

EVERY = (10, 30, 100, 300)
"""Sync intervals H to try for DiLoCo and streaming DiLoCo. The loss penalty is fitted at 30 and 100."""
SHORT_EVERY = 3
"""A further interval for DiLoCo alone. It came closest to exact training in `benchmarks.architecture.screening`."""
OVERLAPS = (1, 5)
"""Overlap steps (tau) to try for streaming DiLoCo. arXiv:2501.18512 advises 5; up to 10 costs under 0.2 % loss."""
FRAGMENTS = (8, 4, 16)
"""Fragment counts to try for streaming DiLoCo. The first is the recipe default, and the only one for `decoupled`."""


@dataclass(frozen=True, kw_only=True)
class SearchGrid:
    """The settings that the planner tries for one synchronization strategy, such as DiLoCo.

    Each field lists the values of one setting. The planner tries every combination.
    """

    every: tuple[int, ...] = (1,)
    codecs: tuple[str | None, ...] = (None,)
    """Codec names as spelled in recipes; None is uncompressed."""
    fragments: tuple[int, ...] = (1,)
    """Fragment counts, which are capped at the model's number of layers."""
    overlaps: tuple[int, ...] = (0,)
    error_feedback: tuple[str, ...] = ()
    """The codecs that get error feedback although they do not require it."""
    requantize: bool = False
    """Whether codecs of fewer than 16 bits are used with `sync.requantize`."""


SEARCH_GRIDS: Mapping[StrategyName, SearchGrid] = {
    "allreduce": SearchGrid(codecs=(None, "bf16")),
    "butterfly": SearchGrid(),
    "local_sgd": SearchGrid(every=(4, 16)),
    "diloco": SearchGrid(every=(SHORT_EVERY, *EVERY), codecs=(None, "bf16", "int8", "int4")),
    "streaming_diloco": SearchGrid(every=EVERY, codecs=("fp4",), fragments=FRAGMENTS, overlaps=OVERLAPS),
    "decoupled": SearchGrid(every=(24,), codecs=("int4",), fragments=FRAGMENTS[:1], overlaps=(2,)),
    "parameter_server": SearchGrid(every=(16,), codecs=("int8",)),
}
"""The search skips a strategy without a grid: guarded local SGD adapts its sync interval at run time, and the loss of
overlapped local SGD has been measured only on adapters."""
DISPATCH_GRID = SearchGrid(codecs=(None, "bf16", "int8"), requantize=True)
"""Replaces the grid of `allreduce` where tokens are dispatched in every step."""
AVERAGING_GRID = SearchGrid(every=(4, 10, 30, 100), codecs=("int8", "int4"))
"""Replaces the grid of `local_sgd` for fine-tunes and short runs."""
ADAPTER_GRIDS: Mapping[StrategyName, SearchGrid] = {
    "allreduce": SearchGrid(
        codecs=(None, "bf16", "int8", "int4"), error_feedback=("int8", "int4"), requantize=True
    ),
    "overlapped_local_sgd": SearchGrid(
        every=(1, 2, 3), codecs=("int4",), error_feedback=("int4",), requantize=True
    ),
    "local_sgd": SearchGrid(
        every=AVERAGING_GRID.every, codecs=("int8", "int4", "sign"), error_feedback=("int4",)
    ),
}
"""The grids that apply instead if every cluster trains all adapters, where these codecs were measured."""
PLANNED = (*(name for name in STRATEGIES if name in SEARCH_GRIDS or name in ADAPTER_GRIDS), "pipeline")
"""The values that `plan --strategy` accepts."""

PUBLISHED_PENALTIES: tuple[StrategyName, ...] = ("diloco", "streaming_diloco", "decoupled")
"""The strategies with local steps whose loss penalty has been published."""
