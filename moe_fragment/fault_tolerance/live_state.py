"""What a cluster that comes while the others train hears at once: all of their state but for the trunk."""

from __future__ import annotations

import base64
from collections.abc import Callable
from dataclasses import asdict, dataclass
from typing import Any

import torch
from torch import nn

from moe_fragment.checkpoint.canonical_state import step_counts
from moe_fragment.checkpoint.progress import Position
from moe_fragment.checkpoint.snapshot import saved_buffers
from moe_fragment.sync.factory import FleetSync
from moe_fragment.sync.sharded_state import ShardedState, is_expert


@dataclass(frozen=True)
class Live:
    """In JSON."""

    step: int
    """That the fleet is at."""
    consumed: int
    """Sequences that the cluster which says this has read."""
    consumed_by: dict[str, int]
    """The same of all that it knows of."""
    steps: float
    """Adam's step count of the trunk."""
    buffers: dict[str, str]
    """The model's persistent buffers, such as router biases: their bytes in base 64."""
    merged_by: dict[str, int]
    """See `Position.merged_by`."""
    rounds: list[dict[str, Any]]
    """`ParameterSync.numbers` of all that is merged in rounds."""
    common_step: int | None
    """See `Saver.common_step`."""
    paces: dict[str, float]
    """See `Position.paces`."""
    prices: dict[str, float]
    """See `Position.prices`."""
    debts: dict[str, float]
    """See `Position.debts`."""

    @staticmethod
    def of(
        position: Position,
        shards: ShardedState,
        model: nn.Module,
        sync: FleetSync,
        common_step: int | None,
        gather: Callable[[Any], list[Any]],
    ) -> Live:
        """Of this cluster; collective over it."""
        buffers = {name: _pack(buffer) for name, buffer in saved_buffers(model).items()}
        counts = [count for name, count in step_counts(shards).items() if not is_expert(name)]
        heard = gather((max(counts, default=0.0), buffers))
        return Live(
            position.step,
            position.consumed,
            position.consumed_by,
            max(count for count, _ in heard),
            {name: packed for _, found in heard for name, packed in found.items()},
            position.merged_by,
            [one.numbers() for one in sync.rounds],
            common_step,
            position.paces,
            position.prices,
            position.debts,
        )

    def to_json(self) -> dict[str, Any]:
        """For the newcomer."""
        return asdict(self)

    @torch.no_grad()
    def fill(self, model: nn.Module) -> None:
        """Give the model these buffers.

        Raises:
            ValueError: they are another model's.
        """
        for name, buffer in saved_buffers(model).items():
            data = bytearray(base64.b64decode(self.buffers.get(name, "")))
            if len(data) != buffer.numel() * buffer.element_size():
                raise ValueError(f"buffer {name}: expected {buffer.numel()} elements, got {len(data)} bytes")
            if data:
                buffer.copy_(torch.frombuffer(data, dtype=buffer.dtype).view(buffer.shape))


def _pack(buffer: torch.Tensor) -> str:
    data = buffer.detach().cpu().contiguous().view(-1).view(torch.uint8)
    return base64.b64encode(data.numpy().tobytes()).decode()
