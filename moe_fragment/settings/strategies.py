"""The table of trunk sync strategies, shared by the trainer, the planner and the visualizations.

Published results and the planner's search space are in `moe_fragment.planning`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, Final, Literal

StrategyName = Literal[
    "allreduce",
    "butterfly",
    "local_sgd",
    "overlapped_local_sgd",
    "teleport",
    "diloco",
    "streaming_diloco",
    "decoupled",
    "parameter_server",
]
"""The keys of `STRATEGIES`. `teleport` is documented as `guarded_local_sgd`, but programs compare with this name."""
ALL_REDUCE: Final = "allreduce"
"""The default strategy: all-reduce the gradients over all clusters in every step."""

_CODEC_FIELDS = {"codec", "error_feedback", "divide_by", "requantize"}
_OUTER_STEP_FIELDS = {"every", "weight_by", "checksum_every", "guard"}
_ASYNC_FIELDS = {"every", "outer", "codec", "error_feedback"}


class SyncKind(Enum):
    """A set of strategies that can resume from each other's checkpoints. The value names the set in messages."""

    GRADIENTS = "a gradient all-reduce"
    OUTER_STEPS = "local SGD or DiLoCo"
    GOSSIP = "pairwise averaging"
    ASYNCHRONOUS = "an asynchronous strategy"

    @staticmethod
    def of_checkpoint(state: Mapping[str, Any]) -> SyncKind:
        """Return the kind of the strategy that has written `state`, the `sync` entry of a manifest."""
        if state.get("rounds"):
            return SyncKind.OUTER_STEPS
        if state.get("again"):
            return SyncKind.GOSSIP
        return SyncKind.ASYNCHRONOUS if state.get("pushed") else SyncKind.GRADIENTS


@dataclass(frozen=True, kw_only=True)
class Strategy:
    """The properties and defaults of one trunk sync strategy."""

    label: str
    """Display name for tables and legends."""
    description: str
    """Short summary for the recipe reference."""
    acts: Literal["gradients", "rounds", "pushes"]
    """`gradients`: all-reduce in every step. `rounds`: take H local steps, then a synchronous outer step. `pushes`:
    send an update to a server every H steps, without waiting for other clusters."""
    options: set[str]
    """The documented names of the fields of the `sync` section that this strategy uses."""
    defaults: Mapping[str, Any] = field(default_factory=dict)
    """Strategy-specific defaults that replace those of `SyncConfig`."""
    pairwise: bool = False
    """Whether clusters communicate in pairs instead of in one collective."""
    overlaps_interval: bool = False
    """Whether each transfer runs during all local steps until the next sync."""

    @property
    def has_local_steps(self) -> bool:
        """Whether clusters take local steps between syncs."""
        return self.acts != "gradients"

    @property
    def asynchronous(self) -> bool:
        """Whether clusters may be at different steps."""
        return self.acts == "pushes"

    @property
    def uses_fragments(self) -> bool:
        """Whether the trunk is split into fragments that are synced in turn, as in Streaming DiLoCo."""
        return "fragments" in self.options

    @property
    def bounded(self) -> bool:
        """Whether a cluster has to wait once it is too far ahead of the slowest."""
        return not self.asynchronous or "staleness" in self.options

    @property
    def momentum(self) -> bool:
        """Whether the strategy uses outer momentum by default."""
        return "outer" in self.options and self.defaults["outer"].get("momentum") != 0


STRATEGIES: Mapping[StrategyName, Strategy] = {
    ALL_REDUCE: Strategy(
        label="all-reduce",
        description="sum the gradients in every step, optionally compressed",
        acts="gradients",
        options={*_CODEC_FIELDS, "overlap_grad_reduce"},
    ),
    "butterfly": Strategy(
        label="butterfly",
        description="reduce in rounds of pairwise exchanges",
        acts="gradients",
        options={*_OUTER_STEP_FIELDS, "rounds", "overlap_grad_reduce"},
        defaults={"every": 1},
        pairwise=True,
    ),
    "local_sgd": Strategy(
        label="local SGD",
        description="average the parameters every H steps",
        acts="rounds",
        options=_CODEC_FIELDS | _OUTER_STEP_FIELDS,
        defaults={"every": 32},
    ),
    "overlapped_local_sgd": Strategy(
        label="overlapped local SGD",
        description="average the parameters every H steps, while the next H steps run",
        acts="rounds",
        options=(_CODEC_FIELDS | _OUTER_STEP_FIELDS) - {"guard"},
        defaults={"every": 1},
        overlaps_interval=True,
    ),
    "teleport": Strategy(
        label="guarded local SGD",
        description="average the parameters rarely, with a divergence guard",
        acts="rounds",
        options=_OUTER_STEP_FIELDS,
        defaults={"every": 512, "guard": {}},
    ),
    "diloco": Strategy(
        label="DiLoCo",
        description="apply an outer optimizer to the pseudo-gradient of H local steps",
        acts="rounds",
        options={*_CODEC_FIELDS, *_OUTER_STEP_FIELDS, "outer"},
        defaults={"every": 100, "outer": {"learning_rate": 0.7}},
    ),
    "streaming_diloco": Strategy(
        label="streaming DiLoCo",
        description="DiLoCo on one fragment at a time, overlapped with training",
        acts="rounds",
        options={*_CODEC_FIELDS, *_OUTER_STEP_FIELDS, "outer", "fragments", "overlap", "mix"},
        defaults={"every": 100, "overlap": 1, "mix": 0.5, "outer": {"learning_rate": 0.4}},
    ),
    "decoupled": Strategy(
        label="decoupled DiLoCo",
        description="asynchronous outer steps after a quorum and a grace period",
        acts="pushes",
        options={
            *_ASYNC_FIELDS,
            "scale_interval_by_speed",
            "fragments",
            "overlap",
            "quorum",
            "grace",
            "merge",
        },
        defaults={"every": 24, "overlap": 2, "outer": {"learning_rate": 0.7}},
    ),
    "parameter_server": Strategy(
        label="parameter server",
        description="asynchronous updates with bounded staleness",
        acts="pushes",
        options={*_ASYNC_FIELDS, "staleness"},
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
"""The values of `sync.preset`, each mapped to the `sync` settings from the corresponding paper."""
