"""The rows of the step cost benchmark, and their recipes for timing the host and for counting bytes."""

from __future__ import annotations

import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.models.random_checkpoint import published_config, save_random_checkpoint
from benchmarks.train import workloads
from moe_fragment import Recipe

MICRO_BATCH_ROWS = 3
SEQUENCE_LENGTH = 4


@dataclass(frozen=True, kw_only=True)
class Row:
    """A layout of this package's trainer, or a peer."""

    workload: str
    sizes: tuple[int, ...] = (1,)
    """The ranks of each cluster."""
    is_interleaved: bool = False
    is_compiled: bool = True
    peer: str | None = None

    @property
    def name(self) -> str:
        """A name such as `60b-2x1-interleaved-eager`, for two clusters of one rank."""
        if self.peer is not None:
            return f"{self.workload}-{self.peer}"
        interleaved = "-interleaved" if self.is_interleaved else ""
        mode = "compiled" if self.is_compiled else "eager"
        return f"{self.workload}-{len(self.sizes)}x{self.sizes[0]}{interleaved}-{mode}"


PEERS = {
    "60b": Row(workload="60b", peer="plain"),
    "qwen": Row(workload="qwen", peer="peft", is_compiled=False),
}
_LAYOUTS = [("60b", (1,)), ("60b", (1, 1)), ("60b", (2, 2)), ("qwen", (1,))]
ROWS = [
    Row(workload=workload, sizes=sizes, is_interleaved=is_interleaved, is_compiled=is_compiled)
    for workload, sizes in _LAYOUTS
    for is_interleaved in ((False, True) if len(sizes) > 1 else (False,))
    for is_compiled in (False, True)
]


@dataclass(frozen=True, kw_only=True)
class Scale:
    """The size at which a quantity is measured."""

    name: str
    micro_batches: tuple[int, ...]
    """The lengths of a step. All are above one, because a single micro-batch accumulates nothing."""
    hidden_sizes: dict[str, int]
    """By workload."""
    changes: dict[str, dict[str, int]]
    """Further fields of the model's configuration, by workload."""
    overrides: tuple[str, ...] = ()


TIME = Scale(
    name="time",
    micro_batches=(5,),
    hidden_sizes={"60b": 16, "qwen": 16},
    # A CPU's grouped matmul loops over the experts, whereas a GPU's is one launch.
    changes={"60b": {}, "qwen": {"num_experts": 16}},
)
BYTES = Scale(
    name="bytes",
    micro_batches=(2, 3),
    # At this width, the activations of 12 tokens are small beside the parameters.
    hidden_sizes={"60b": 256, "qwen": 256},
    # Bytes per parameter do not depend on the depth.
    changes={"60b": {"num_hidden_layers": 6}, "qwen": {"num_hidden_layers": 2}},
    overrides=(workloads.BF16,),
)


@dataclass(frozen=True, kw_only=True)
class Recipes:
    """Derives the rows' recipes from those of `init`.

    Attributes:
        inputs: the directory for the text, `init`'s recipes and the checkpoints.
        runs: the directory for the runs.
        overrides: the user's, which are applied last.
    """

    inputs: Path
    runs: Path
    overrides: Sequence[str] = ()

    def original(self, workload: str) -> Recipe:
        """Return a recipe as `init` writes it."""
        return Recipe.load(workloads.write_recipe(self.inputs, workload))

    def build(self, row: Row, scale: Scale, micro_batches: int) -> Recipe:
        """Return the recipe of a new run."""
        out = Path(tempfile.mkdtemp(dir=self.runs))
        overrides = [
            *workloads.local_overrides(self.inputs, out, row.sizes, "cpu"),
            *self._model_overrides(row, scale),
            *workloads.batch_overrides(MICRO_BATCH_ROWS, micro_batches, sum(row.sizes)),
            *scale.overrides,
            f"data.sequence_length={SEQUENCE_LENGTH}",
            f"model.compile={row.is_compiled}",
            f"experts.interleave={MICRO_BATCH_ROWS if row.is_interleaved else 1}",
            *self.overrides,
        ]
        if row.peer is not None:
            overrides += workloads.PEER_OVERRIDES
        return Recipe.load(workloads.write_recipe(self.inputs, row.workload), overrides)

    def _model_overrides(self, row: Row, scale: Scale) -> list[str]:
        hidden_size = scale.hidden_sizes[row.workload]
        changes = scale.changes[row.workload]
        if row.workload in workloads.PUBLISHED:
            config = published_config(workloads.PUBLISHED[row.workload])
            fields = config | workloads.narrow_widths(config, hidden_size) | changes
            return [f"model.pretrained={self._checkpoint(f'{row.workload}-{scale.name}', fields)}"]
        original = self.original(row.workload)
        experts = {"num_experts": workloads.experts_per_rank(original) * sum(row.sizes)}
        fields = workloads.narrow_widths(original.model.config, hidden_size) | experts | changes
        return [*workloads.config_overrides(fields), "data.tokenizer=bytes"]

    def _checkpoint(self, name: str, fields: dict[str, Any]) -> Path:
        from moe_fragment.data.tokenizer import byte_tokenizer

        directory = self.inputs / name
        if not directory.exists():
            fields = fields | {"vocab_size": workloads.BYTE_VOCABULARY}
            # In fp32, a CPU would convert bf16 experts in a loop, which a GPU does not need.
            save_random_checkpoint(fields, byte_tokenizer(), directory, "float32")
        return directory
