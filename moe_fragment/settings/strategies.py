"""The one table of ways to keep the trunk's copies together. Everybody who asks something of a strategy reads it here.

Published figures about strategies, and what a search tries of them, belong to `moe_fragment.planning`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Literal

StrategyName = Literal[
    "allreduce",
    "butterfly",
    "local_sgd",
    "teleport",
    "diloco",
    "streaming_diloco",
    "decoupled",
    "parameter_server",
]
"""What recipes write; every name has its row in `STRATEGIES`."""
ALL_REDUCE: Final = "allreduce"
"""The strategy of a recipe that names none: the gradient is summed over all clusters in every step."""

_ENCODED = {"codec", "error_feedback", "divide_by"}
_ROUND = {"every", "weights", "check_every", "guard"}
_PUSHED = {"every", "outer", "codec", "error_feedback"}


@dataclass(frozen=True, kw_only=True)
class Strategy:
    """A way to keep the copies of the trunk together that clusters train."""

    label: str
    """Its name in tables and legends."""
    description: str
    """What it does, in half a sentence."""
    acts: Literal["gradients", "rounds", "pushes"]
    """`gradients`: sums them in every step, so that copies never differ. `rounds`: clusters train apart and merge
    their weights every H steps, all at once. `pushes`: each sends its change to a syncer every H steps and waits for
    no other cluster."""
    options: set[str]
    """Other fields of the `sync` section that have an effect."""
    defaults: Mapping[str, Any] = field(default_factory=dict)
    """Defaults of these fields, where they differ from the section's own."""
    pairwise: bool = False
    """Clusters meet in pairs, not all at once."""

    @property
    def apart(self) -> bool:
        """Whether clusters take steps of their own."""
        return self.acts != "gradients"

    @property
    def asynchronous(self) -> bool:
        """Whether clusters may be at different steps."""
        return self.acts == "pushes"

    @property
    def in_parts(self) -> bool:
        """Whether fragments of the trunk are synced one after another."""
        return "fragments" in self.options

    @property
    def bounded(self) -> bool:
        """Whether a cluster has to wait once it is too far ahead of the slowest."""
        return not self.asynchronous or "staleness" in self.options

    @property
    def momentum(self) -> bool:
        """Whether it has an outer optimizer with momentum, unless a recipe says otherwise."""
        return "outer" in self.options and self.defaults["outer"].get("momentum") != 0


STRATEGIES: Mapping[StrategyName, Strategy] = {
    ALL_REDUCE: Strategy(
        label="all-reduce",
        description="exact, or encoded, in every step",
        acts="gradients",
        options={*_ENCODED, "early"},
    ),
    "butterfly": Strategy(
        label="butterfly",
        description="in pairs of clusters",
        acts="gradients",
        options={*_ROUND, "rounds", "early"},
        defaults={"every": 1},
        pairwise=True,
    ),
    "local_sgd": Strategy(
        label="local SGD",
        description="average the parameters every H steps",
        acts="rounds",
        options=_ENCODED | _ROUND,
        defaults={"every": 32},
    ),
    "teleport": Strategy(
        label="teleport",
        description="average the parameters rarely, with a guard",
        acts="rounds",
        options=_ROUND,
        defaults={"every": 512, "guard": {}},
    ),
    "diloco": Strategy(
        label="DiLoCo",
        description="an outer optimizer on what every H steps changed",
        acts="rounds",
        options={*_ENCODED, *_ROUND, "outer"},
        defaults={"every": 100, "outer": {"learning_rate": 0.7}},
    ),
    "streaming_diloco": Strategy(
        label="streaming DiLoCo",
        description="DiLoCo for a fragment at a time, hidden behind training",
        acts="rounds",
        options={*_ENCODED, *_ROUND, "outer", "fragments", "overlap", "mix"},
        defaults={"every": 100, "overlap": 1, "mix": 0.5, "outer": {"learning_rate": 0.4}},
    ),
    "decoupled": Strategy(
        label="decoupled DiLoCo",
        description="without waiting for anybody, by quorum and grace",
        acts="pushes",
        options={*_PUSHED, "by_pace", "fragments", "overlap", "quorum", "grace", "merge"},
        defaults={"every": 24, "overlap": 2, "outer": {"learning_rate": 0.7}},
    ),
    "parameter_server": Strategy(
        label="parameter server",
        description="without waiting for anybody, with bounded staleness",
        acts="pushes",
        options={*_PUSHED, "staleness"},
        defaults={"every": 16, "outer": {"learning_rate": 1.0, "momentum": 0.0}},
    ),
}
"""Strategies by the name that recipes use."""

PRESETS: Mapping[str, Mapping[str, Any]] = {
    # SparseLoCo (arXiv 2508.15706): 64 of 4,096 at 2 bits, 146 times smaller than fp32.
    "sparseloco": {
        "strategy": "diloco",
        "every": 30,
        "outer": {"learning_rate": 1.0, "momentum": 0.0},
        "codec": [{"topk": {"k": 64, "block": 4096}}, {"sigma": {"bits": 2}}],
        "error_feedback": 0.95,
    },
    # Streaming DiLoCo (arXiv 2501.18512, table 1): E3M0 and H = 100, 400 times fewer bits than a bf16 gradient a step.
    "streaming_fp4": {
        "strategy": "streaming_diloco",
        "every": 100,
        "overlap": 1,
        "mix": 0.5,
        "outer": {"learning_rate": 0.4},
        "codec": "fp4",
    },
}
"""Published settings of the `sync` section, by name."""
