"""What only plans know of strategies, by the names of the table in `settings/strategies.py`: what is tried, and whose
loss somebody published."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from moe_fragment.settings.strategies import StrategyName

EVERY = (10, 30, 100, 300)
"""H of the DiLoCos. The penalty's fits are of 30 and 100."""
OVERLAPS = (1, 5)
"""Tau of streaming DiLoCo: up to 10 cost under .2 % of loss, 5 is its authors' advice (arXiv:2501.18512)."""
FRAGMENTS = (8, 4, 16)
"""Numbers of fragments of streaming DiLoCo; the first is a recipe's default, and what the decoupled one has."""


@dataclass(frozen=True, kw_only=True)
class SearchGrid:
    """Settings of a strategy that are looked at, each with each."""

    every: tuple[int, ...] = (1,)
    codecs: tuple[str | None, ...] = (None,)
    """Codecs as recipes write them."""
    fragments: tuple[int, ...] = (1,)
    """Numbers of fragments, at most as many as the model has layers."""
    overlaps: tuple[int, ...] = (0,)


SEARCH_GRIDS: Mapping[StrategyName, SearchGrid | None] = {
    "allreduce": SearchGrid(codecs=(None, "bf16")),
    "butterfly": SearchGrid(),
    "local_sgd": SearchGrid(every=(4, 16)),
    "teleport": None,  # how rarely copies may meet depends on the run: its guard finds out
    "diloco": SearchGrid(every=EVERY, codecs=(None, "bf16", "int8", "int4")),
    "streaming_diloco": SearchGrid(every=EVERY, codecs=("fp4",), fragments=FRAGMENTS, overlaps=OVERLAPS),
    "decoupled": SearchGrid(every=(24,), codecs=("int4",), fragments=FRAGMENTS[:1], overlaps=(2,)),
    "parameter_server": SearchGrid(every=(16,), codecs=("int8",)),
}
"""What plans try of each strategy; None for one that they leave out."""
PLANNED = (*(name for name, tried in SEARCH_GRIDS.items() if tried), "pipeline")
"""Strategies that a plan can be asked for."""

HAS_PUBLISHED_PENALTY: Mapping[str, bool] = {
    "local_sgd": False,
    "teleport": False,
    "diloco": True,
    "streaming_diloco": True,
    "decoupled": True,
    "parameter_server": False,
}
"""Whether somebody published a penalty, of every strategy under which clusters take steps of their own."""
