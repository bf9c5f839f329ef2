"""The one model that the checkpoints of all clusters hold together, read parameter by parameter."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass

import torch

from moe_fragment.checkpoint.canonical_state import WEIGHT
from moe_fragment.checkpoint.format import Checkpoint, CheckpointError
from moe_fragment.sync.sharded_state import expert_name
from moe_fragment.sync.state import OUTER, SERVED


@dataclass(frozen=True)
class _Copy:
    """Of a canonical parameter, in the checkpoint of one cluster."""

    cluster: str
    checkpoint: Checkpoint
    kind: str
    """Of what is stored: weights, or a copy that several clusters have agreed on."""

    def read(self, name: str) -> torch.Tensor:
        manifest = self.checkpoint.manifest
        return self.checkpoint.read(self.kind, name, 0, manifest.sizes[name]).view(manifest.shapes[name])


class JoinedModel:
    """The trunk, and every expert from a cluster that holds it.

    Of what clusters that train apart hold several copies of, it is the global one of their last merge (Streaming DiLoCo
    finds it better than any single copy), or the mean of copies that are only ever mixed.

    Args:
        checkpoints: by cluster, all of the same step.

    Raises:
        CheckpointError: the clusters' trunks are no one model, or an expert is nowhere.
    """

    def __init__(self, checkpoints: Mapping[str, Checkpoint]) -> None:
        self._first_name, first = next(iter(checkpoints.items()))
        if first.manifest.sync["ended"] and any(
            own["tokens"] for sync in first.manifest.sync["rounds"] for own in sync["own"]
        ):
            raise CheckpointError(
                f"{first.path}: the clusters' trunks were too far apart to be merged (sync.guard.refuse) and are no "
                f"one model; raise that bound and train.steps, and go on"
            )
        served = {
            name: checkpoint
            for checkpoint in checkpoints.values()
            for name in checkpoint.manifest.sizes
            if checkpoint.holds(SERVED, name)
        }
        self._mixed = bool(first.manifest.sync["again"])
        self._copies: dict[str, list[_Copy]] = defaultdict(list)
        for cluster, checkpoint in checkpoints.items():
            for name in checkpoint.manifest.sizes:
                if served.get(name, checkpoint) is checkpoint:  # or the syncer's copy is the one that counts
                    kind = next((kind for kind in (SERVED, OUTER) if checkpoint.holds(kind, name)), WEIGHT)
                    self._copies[name].append(_Copy(cluster, checkpoint, kind))
        self._experts = first.manifest.placement.num_experts
        self._buffers = {
            name: checkpoint.extra(f"buffer|{name}|0")
            for checkpoint in (checkpoints.values() if first.manifest.chain else [first])
            for name in checkpoint.names("buffer")
        }
        self.outline = self._outline()
        """Every parameter and saved buffer of the model, on the meta device."""

    def _outline(self) -> dict[str, torch.Tensor]:
        held: dict[str, set[int]] = defaultdict(set)
        shapes: dict[str, list[int]] = {}
        for name, copies in self._copies.items():
            shape = copies[0].checkpoint.manifest.shapes[name]
            parameter, marker, expert = name.partition("#")
            if marker:
                held[parameter].add(int(expert))
                shape = [self._experts, *shape]
            shapes[parameter] = shape
        for parameter, experts in held.items():
            if lost := set(range(self._experts)) - experts:
                raise CheckpointError(f"{expert_name(parameter, min(lost))}: is in no cluster's checkpoint")
        outline = {name: torch.empty(shape, device="meta") for name, shape in shapes.items()}
        return outline | {
            name: buffer.to("meta") for name, buffer in self._buffers.items() if buffer is not None
        }

    def read(self, name: str) -> torch.Tensor:
        """A parameter in fp32, with all its experts; or a buffer.

        Raises:
            CheckpointError: copies that must be equal differ between clusters, or one is damaged.
        """
        buffer = self._buffers.get(name)
        if buffer is not None:
            return buffer
        if name in self._copies:
            return self._read(name)
        stack = torch.empty(self.outline[name].shape)
        for expert in range(self._experts):
            stack[expert] = self._read(expert_name(name, expert))
        return stack

    def _read(self, name: str) -> torch.Tensor:
        first, *others = self._copies[name]
        values = first.read(name)
        if self._mixed and "#" not in name:
            return torch.stack([values, *(copy.read(name) for copy in others)]).mean(0)
        for copy in others:
            if not self._mixed and not torch.equal(values, copy.read(name)):
                raise CheckpointError(
                    f"clusters {self._first_name} and {copy.cluster} hold different copies of {name}"
                )
        return values
