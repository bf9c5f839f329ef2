"""Storage for replicas, which are frozen copies of other clusters' experts.

Each layer's replicas are divided among the ranks of that layer's pipeline stage. Their parameters are read and written
by name.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import cast

import psutil
import torch
import torch.distributed as dist

from moe_fragment.experts import ExpertParallel
from moe_fragment.experts.replicas import LayerReplicas, ReplicaSpec
from moe_fragment.fabric import Fabric
from moe_fragment.models.fsdp_support import compute_dtype
from moe_fragment.models.moe_layers import layer_index, locate
from moe_fragment.observe.layout import REPLICA_AGE, REPLICA_BYTES
from moe_fragment.settings.replica_formats import FAILOVER_MEMORY_FRACTION, ReplicaQuantization
from moe_fragment.sync.sharded_state import ModelHost, expert_name

Servers = Mapping[int, Mapping[int, int]]
"""The index of the cluster that serves each replicated expert, by layer index and expert id."""
_NEVER = 2**62


class ReplicaStore:
    """Holds this rank's replicas, which are frozen copies of other clusters' experts.

    `stages` is the cluster's number of pipeline stages. Each layer's replicas are divided among the ranks of one stage.
    """

    def __init__(
        self, host: ModelHost, fabric: Fabric, quantization: ReplicaQuantization, stages: int
    ) -> None:
        self.fabric, self.placement, self.quantization = fabric, host.fragmented.placement, quantization
        self._fragmented, self._device, self._width = (
            host.fragmented,
            host.device,
            fabric.local_ranks // stages,
        )
        self.specs: dict[str, ReplicaSpec] = {}
        """The format of each stacked expert parameter in this rank's layers, by name."""
        self.trainable: set[str] = set()
        """The names in `specs` of the parameters that their owners train."""
        for name, layer, parameter in self._fragmented.stacked():
            original = self._fragmented.unsharded[name]
            self.specs[name] = ReplicaSpec.of(
                _attribute(name), original.shape[1:], compute_dtype(parameter), quantization
            )
            if (parameter if self._fragmented.held(layer) else original).requires_grad:
                self.trainable.add(name)
        for name, _, weight in self._fragmented.quantized():
            # These are never sent: each cluster reads the owner's bytes from the base model.
            self.specs[name] = ReplicaSpec(weight.shape, torch.uint8, wire=None, storage=weight.layout)
        self.steps: dict[str, int] = {}
        """The training step from which each replica on this rank stems, by canonical name."""
        self._layers: dict[int, LayerReplicas] = {}
        self.oldest_step = _NEVER
        """The step of the cluster's oldest replica of a trainable parameter, or a huge number if it has none."""
        self._cluster_bytes = self._largest_bytes = 0
        self._peak_bytes: int | None = None

    def allocate(self, servers: Servers, *, complete: bool = False) -> None:
        """Allocate empty expert replicas and route tokens to them. Collective over the cluster.

        A replica is a frozen copy of another cluster's expert. Existing replicas are freed first. Call `write` to fill
        the new replicas with weights.

        Args:
            servers: the cluster that runs each replica, by layer index and expert id.
            complete: whether this cluster replicates all remote experts for use in normal training. If False, the
                replicas only stand in for the experts of absent clusters.
        """
        self._layers, self.steps = {}, {}
        self._fragmented.set_replicas({}, {})  # frees the previous replicas first
        local = {
            index: [expert for expert, server in by_expert.items() if server == self.fabric.cluster]
            for index, by_expert in servers.items()
        }
        parallel = self._parallel if any(local.values()) else None
        for layer in self._fragmented.layers:
            if experts := local.get(layer.index):
                weights = (*layer.stacked(), *layer.quantized())
                specs = {attribute: self.specs[f"{layer.name}.{attribute}"] for attribute, _ in weights}
                self._layers[layer.index] = LayerReplicas(
                    layer.module,
                    experts,
                    specs,
                    device=self._device,
                    parallel=parallel,
                    clock=self.fabric.clock,
                )
        self._fragmented.set_replicas(self._layers, servers, complete=complete)

    @cached_property
    def _parallel(self) -> ExpertParallel | None:
        if self._width == 1:
            return None
        stages = [
            [*range(first, first + self._width)] for first in range(0, self.fabric.local_ranks, self._width)
        ]
        groups = [(dist.new_group(ranks), dist.new_group(ranks, backend="gloo")) for ranks in stages]
        stage, rank = divmod(self.fabric.local_rank, self._width)
        return ExpertParallel(
            rank, [1.0] * self._width, *cast("tuple[dist.ProcessGroup, dist.ProcessGroup]", groups[stage])
        )

    def held(self, stack: str) -> Sequence[int]:
        """Return the ids of the experts that this rank replicates in one layer.

        `stack` identifies the layer. It is the name of a parameter that stacks the weights of the layer's experts.
        """
        layer = self._layers.get(layer_index(stack))
        return () if layer is None else layer.held

    def names(self) -> list[str]:
        """Return the names of the expert parameters of which this rank stores frozen copies.

        Each name has the form `<parameter name>#<expert id>`.
        """
        return [expert_name(stack, expert) for stack in self.specs for expert in self.held(stack)]

    def write(self, name: str, data: torch.Tensor, step: int) -> None:
        """Overwrite this rank's frozen copy of the expert parameter `name`.

        `data` holds the weights as of training step `step`. It may be a plain tensor of weights, or the encoded form
        that is sent between clusters.
        """
        index, expert = locate(name)
        self._layers[index].write(_attribute(name), expert, data)
        self.steps[name] = step

    def write_many(self, steps: Mapping[str, int], rows: torch.Tensor) -> None:
        """Like `write` for several experts of one stacked parameter. `steps` has the name and step of each row."""
        first = next(iter(steps))
        experts = [locate(name)[1] for name in steps]
        self._layers[locate(first)[0]].write_many(_attribute(first), experts, rows)
        self.steps.update(steps)

    def write_initial(self, name: str, data: torch.Tensor) -> None:
        """Keep the values that the expert parameter `name` had before training, for the reference model."""
        index, expert = locate(name)
        self._layers[index].write_initial(_attribute(name), expert, data)

    def read(self, name: str) -> torch.Tensor:
        """Return this rank's frozen copy of the expert parameter `name` as a new CPU tensor.

        The result can be passed back to `write`.
        """
        index, expert = locate(name)
        return self._layers[index].read(_attribute(name), expert)

    def capacity(self, copies: int = 1) -> int:
        """Return how many expert replicas per layer fit in the cluster, with `copies` of each trained parameter.

        A replica is a frozen copy of another cluster's expert. Collective over the cluster.
        """
        expert_bytes = sum(
            spec.stored_bytes * (copies if name in self.trainable else 1) for name, spec in self.specs.items()
        )
        room = int(FAILOVER_MEMORY_FRACTION * self._free_bytes()) // expert_bytes if expert_bytes else _NEVER
        return self._width * self.fabric.cluster_min(max(0, min(room, self.placement.num_experts)))

    def _free_bytes(self) -> int:
        """Estimate the bytes of device memory that this rank can spare for frozen copies of experts.

        Memory that a training step needs is excluded. Memory that the current copies occupy counts as available.
        """
        if self._device.type == "cpu":
            return (
                psutil.virtual_memory().available // int(os.environ.get("LOCAL_SIZE", 1)) + self._rank_bytes
            )
        free, _ = torch.accelerator.get_memory_info(self._device)
        usable = free + torch.accelerator.memory_reserved(self._device)
        if self._peak_bytes is not None:
            return usable - self._peak_bytes
        # No step has shown yet what activations and optimizer state need, so most of the memory is left to them.
        return (usable - torch.accelerator.memory_allocated(self._device) + self._rank_bytes) // 4

    def record_peak_memory(self) -> None:
        """Record the peak device memory that training needs. Call this after a step.

        The result determines how much room is left for frozen copies of experts. The copies' own peak size is therefore
        subtracted from the measurement.
        """
        if self._device.type != "cpu":
            peak = torch.accelerator.max_memory_allocated(self._device) - self._largest_bytes
            self._peak_bytes = max(peak, self._peak_bytes or 0)

    @property
    def _rank_bytes(self) -> int:
        return sum(spec.stored_bytes * len(self.held(stack)) for stack, spec in self.specs.items())

    def measure(self) -> None:
        """Update the size and age metrics of the cluster's frozen expert copies.

        Call this after `allocate` or `write`. Collective over the cluster.
        """
        trained = (step for name, step in self.steps.items() if name.partition("#")[0] in self.trainable)
        steps, sizes = zip(
            *self.fabric.cluster_gather((min(trained, default=_NEVER), self._rank_bytes)), strict=True
        )
        self._largest_bytes = max(self._largest_bytes, self._rank_bytes)
        self.oldest_step, self._cluster_bytes = min(steps), sum(sizes)

    def scalars(self, step: int) -> dict[str, float]:
        """Return metrics to log about the cluster's frozen expert copies.

        The metrics are the total size in bytes and the age of the oldest copy in steps. The result is empty if the
        cluster has no copies.
        """
        if not self._cluster_bytes:
            return {}
        return {REPLICA_BYTES: self._cluster_bytes, REPLICA_AGE: max(0, step - self.oldest_step)}


def _attribute(name: str) -> str:
    return name.partition("#")[0].rpartition(".")[2]
