"""Consolidates the checkpoints of all clusters into one model, one parameter at a time."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import torch

from moe_fragment.checkpoint.canonical_state import WEIGHT
from moe_fragment.checkpoint.format import Checkpoint, CheckpointError
from moe_fragment.checkpoint.health import EXPLODED
from moe_fragment.run_directory import MANIFEST, DamagedError
from moe_fragment.settings.strategies import SyncKind
from moe_fragment.sync.magnitude import is_exploded
from moe_fragment.sync.sharded_state import expert_name
from moe_fragment.sync.state import OUTER, SERVED


@dataclass(frozen=True)
class _Replica:
    """The location of a parameter's replica in one cluster's checkpoint."""

    cluster: str
    checkpoint: Checkpoint
    kind: str
    """The tensor kind to read: local weights, DiLoCo's global weights or the parameter server's weights."""

    def read(self, name: str) -> torch.Tensor:
        manifest = self.checkpoint.manifest
        values = self.checkpoint.read(self.kind, name, 0, manifest.sizes[name])
        if is_exploded(values):
            raise DamagedError(f"{self.checkpoint.path / MANIFEST}: {name} has {EXPLODED}")
        return values.view(manifest.shapes[name])


class ConsolidatedModel:
    """Reads one complete model from the checkpoints of all clusters.

    `checkpoints` maps each cluster's name to its checkpoint. These must be from the same step. A checkpoint under
    a key with a slash supplies only the experts, or pipeline stages, that the checkpoints before it lack.

    Under DiLoCo it returns the global weights of the last outer step, which the Streaming DiLoCo paper finds better
    than any single replica. Under gossip averaging it returns the mean of the replicas.

    Raises:
        CheckpointError: the replicas diverged and were not averaged.
    """

    def __init__(self, checkpoints: Mapping[str, Checkpoint]) -> None:
        first = next(iter(checkpoints.values()))
        members = {name: item for name, item in checkpoints.items() if "/" not in name}
        if first.manifest.sync["ended"] and any(
            fragment["tokens"] for sync in first.manifest.sync["rounds"] for fragment in sync["own"]
        ):
            raise CheckpointError(
                f"{first.path}: the run's final outer step was refused because the clusters' trunks "
                "diverged too far to be averaged. To average them anyway, raise the limit sync.guard.refuse. "
                "Then resume with a larger train.steps, because outer steps run only during training."
            )
        served = {
            name: checkpoint
            for checkpoint in members.values()
            for name in checkpoint.manifest.sizes
            if checkpoint.holds(SERVED, name)
        }
        self._is_gossip = SyncKind.of_checkpoint(first.manifest.sync) is SyncKind.GOSSIP
        self._replicas: dict[str, list[_Replica]] = defaultdict(list)
        for cluster, checkpoint in checkpoints.items():
            for name in checkpoint.manifest.sizes:
                is_wanted = cluster in members or name not in self._replicas
                # The parameter server's weights take precedence.
                if is_wanted and served.get(name, checkpoint) is checkpoint:
                    kind = next((kind for kind in (SERVED, OUTER) if checkpoint.holds(kind, name)), WEIGHT)
                    self._replicas[name].append(_Replica(cluster, checkpoint, kind))
        self._experts = first.manifest.placement.num_experts
        self._buffers = {
            name: checkpoint.extra(f"buffer|{name}|0")
            for checkpoint in (reversed([*checkpoints.values()]) if first.manifest.chain else [first])
            for name in checkpoint.names("buffer")
        }
        self.read_unsaved: Callable[[str, Sequence[int], Sequence[int]], torch.Tensor] | None = None
        """Returns the experts of a parameter that no checkpoint holds, given its name, their ids and their shape."""
        self.outline = self._outline()
        """Every parameter and saved buffer of the model, on the meta device."""

    def _outline(self) -> dict[str, torch.Tensor]:
        shapes: dict[str, list[int]] = {}
        for name, replicas in self._replicas.items():
            shape = replicas[0].checkpoint.manifest.shapes[name]
            parameter, marker, _ = name.partition("#")
            if marker:
                shape = [self._experts, *shape]
            shapes[parameter] = shape
        outline = {name: torch.empty(shape, device="meta") for name, shape in shapes.items()}
        return outline | {
            name: buffer.to("meta") for name, buffer in self._buffers.items() if buffer is not None
        }

    def read(self, name: str) -> torch.Tensor:
        """Return a buffer, or a parameter in fp32 with all its experts stacked.

        Raises:
            CheckpointError: replicas that must be equal differ, an expert is in no checkpoint, or a file is corrupt.
        """
        buffer = self._buffers.get(name)
        if buffer is not None:
            return buffer
        if name in self._replicas:
            return self._read(name)
        stack = torch.empty(self.outline[name].shape)
        unsaved = []
        for expert in range(self._experts):
            if expert_name(name, expert) in self._replicas:
                stack[expert] = self._read(expert_name(name, expert))
            else:
                unsaved.append(expert)
        if unsaved:
            if self.read_unsaved is None:
                raise CheckpointError(
                    f"expert {unsaved[0]} of {name} is in no cluster's checkpoint; collect the run directories of "
                    "all clusters"
                )
            stack[unsaved] = self.read_unsaved(name, unsaved, stack.shape[1:]).to(stack.dtype)
        return stack

    def _read(self, name: str) -> torch.Tensor:
        first, *others = self._replicas[name]
        values = first.read(name)
        if self._is_gossip and "#" not in name:
            return torch.stack([values, *(replica.read(name) for replica in others)]).mean(0)
        for replica in others:
            if not self._is_gossip and not torch.equal(values, replica.read(name)):
                raise CheckpointError(
                    f"clusters {first.cluster} and {replica.cluster} hold different copies of {name}; "
                    "check that their checkpoints belong to the same run"
                )
        return values
