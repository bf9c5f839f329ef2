"""The workloads of the GPU benchmark, the sides that train each, and the settings of a run."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from benchmarks.train.sides import LORA_PEERS, PRETRAINING_PEERS


@dataclass(frozen=True, kw_only=True)
class Side:
    """One trainer on one workload."""

    row: str
    """The workload; see `benchmarks.train.workloads`."""
    name: str
    clusters: int = 1
    overrides: tuple[str, ...] = ()
    """The recipe fields that make this side what its name says."""
    user_overrides: tuple[str, ...] = ()

    @property
    def is_peer(self) -> bool:
        """Whether the side is another trainer than this package's."""
        return self.name in (*PRETRAINING_PEERS, *LORA_PEERS)

    @property
    def label(self) -> str:
        """The text that identifies the side's result."""
        return " ".join([self.row, self.name, *self.user_overrides])


LAYERS = {"60b": 6, "qwen": 8, "gpt-oss": 8}
"""The depth of the rows that train only a slice of their model."""
_INT4 = ("model.expert_quantization=int4",)
SIDES = [
    Side(row="60b", name="ours"),
    *(Side(row="60b", name=peer) for peer in PRETRAINING_PEERS),
    Side(row="60b", name="ours-4-clusters", clusters=4),
    Side(row="7b", name="ours"),
    *(Side(row="7b", name=peer) for peer in PRETRAINING_PEERS),
    *(
        side
        for row in ("qwen", "gpt-oss")
        for side in (
            Side(row=row, name="ours"),
            Side(row=row, name="ours-int4", overrides=_INT4),
            *(Side(row=row, name=peer) for peer in LORA_PEERS),
        )
    ),
]
"""All sides, in the order in which they get memory."""


@dataclass(frozen=True, kw_only=True)
class Machine:
    """The device on which all sides run."""

    description: str
    accelerator: str
    """Its name in a topology."""
    memory_bytes: float
    peak_flops: float | None
    """The data sheet's dense bf16 rate, if it is known."""


@dataclass(frozen=True, kw_only=True)
class Settings:
    """The options of a run."""

    inputs: Path
    """The directory for the text, `init`'s recipes and the checkpoints."""
    runs: Path
    """A temporary directory for the runs and their logs."""
    is_tiny: bool
    micro_batches: int
    """The most micro-batches in a timed step."""
    steps: int
    timeout_s: float
