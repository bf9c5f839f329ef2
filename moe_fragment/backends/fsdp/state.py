"""`ShardedState` for the `DTensor` parameters of FSDP2.

A rank owns its local shard of each parameter. Under HSDP, the ranks that hold the same shard each own an equal part of
it, and broadcast that part after an update. The optimizer gets the owned elements as plain 1-D tensors: views of an
fp32 shard, or fp32 master copies of a bf16 shard.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.tensor import DTensor

from moe_fragment.backends.buckets import run_in_buckets
from moe_fragment.backends.torch_optimizer import TorchOptimizerState
from moe_fragment.models.dtensor_shards import element_ranges
from moe_fragment.sync.canonical import interval
from moe_fragment.sync.sharded_state import ModelHost, Shard


class FSDPShards(TorchOptimizerState):
    """Master weights, gradients and optimizer state for the FSDP2 back end.

    `reshard` must free the unsharded weights of all FSDP units, which an update makes stale.
    """

    def __init__(
        self,
        host: ModelHost,
        parameters: Mapping[str, nn.Parameter],
        optimizer: torch.optim.Optimizer,
        reshard: Callable[[], None],
    ) -> None:
        super().__init__(host, parameters, optimizer)
        self._reshard = reshard
        self._local_weights = {name: _local(weight) for name, weight in host.module.named_parameters()}
        self._weights: list[torch.Tensor] = []
        """The owned part of each parameter's local shard, as a view."""
        self._windows: list[slice] = []
        """The location of that part in the local shard."""
        self._broadcasts: dict[tuple[dist.ProcessGroup, int], list[torch.Tensor]] = {}
        """Under HSDP, the parts of the local shards by replicate group and by their owner's rank in that group."""
        for flat, (name, parameter) in enumerate(parameters.items()):
            parameter.grad = None
            self._windows.append(self._divide_among_replicas(parameter))
            self._weights.append(_local(parameter)[self._windows[flat]])
            self._register_ranges(flat, name)
            self._create_master(flat)
        self.canonical_sizes = dict(sorted(self.canonical_sizes.items()))
        self._replace_parameters({self._parameters[flat]: master for flat, master in self._owned.items()})

    def _divide_among_replicas(self, parameter: Any) -> slice:
        """Assign each part of a local shard to one of the ranks that hold it, and return this rank's part."""
        local = _local(parameter)
        mesh = parameter.device_mesh
        replicas = mesh.size(0) if mesh.ndim == 2 else 1
        if replicas == 1:
            return slice(0, len(local))
        group = mesh.get_group(0)
        parts = [slice(*interval(len(local), owner, replicas)) for owner in range(replicas)]
        for owner, part in enumerate(parts):
            self._broadcasts.setdefault((group, owner), []).append(local[part])
        return parts[group.rank()]

    def _register_ranges(self, flat: int, name: str) -> None:
        parameter = self._parameters[flat]
        window = self._windows[flat]
        position = 0
        for elements in element_ranges(parameter):
            first = max(position, window.start)
            size = max(0, min(position + len(elements), window.stop) - first)
            part = Shard(name, elements.start + first - position, size, flat, first - window.start)
            self.shards += self._register(part, parameter.numel())
            position += len(elements)

    def _create_master(self, flat: int) -> None:
        state = self._optimizer.state.pop(self._parameters[flat], None)
        if not len(self._weights[flat]):
            return
        self._masters[flat] = self._weights[flat].float()
        self._owned[flat] = nn.Parameter(self._masters[flat])
        if state:
            self._optimizer.state[self._owned[flat]] = {
                key: _local(value)[self._windows[flat]].float() if isinstance(value, DTensor) else value
                for key, value in state.items()
            }

    def disable_fused_optimizer(self) -> None:
        """Avoid fused kernels, whose rounding depends on an element's position in the shard.

        Clusters with different numbers of ranks would otherwise drift apart.
        """
        fused = [group for group in self._optimizer.param_groups if group.get("fused")]
        for group in fused:
            group["fused"] = None
        if fused:
            self._inspect_optimizer()  # the step count is no longer kept on the device

    def release_optimizer(self) -> None:
        """Make the user's optimizer refer to the model's own parameters again, and free its state."""
        self._replace_parameters({master: self._parameters[flat] for flat, master in self._owned.items()})
        for master in self._owned.values():
            self._optimizer.state.pop(master, None)

    def collect_gradients(self, *, last: bool) -> None:
        """Move the reduced gradients into fp32 accumulators. `last` marks the step's final micro-batch."""
        for flat, parameter in enumerate(self._parameters):
            # peft's `disable_adapter` can freeze the sharded parameter, and then unfreeze only the gathered one.
            parameter.requires_grad = True
            # FSDP accumulates in the parameter's dtype. For fp32 that is exact enough, and needs no second buffer.
            if parameter.grad is not None and (last or parameter.dtype != torch.float32):
                self._accumulate(flat, _local(parameter.grad)[self._windows[flat]])
                parameter.grad = None

    def _update_model(self) -> None:
        self._reshard()
        for weight, master in zip(self._weights, self._masters, strict=True):
            if weight.dtype != master.dtype:
                weight.copy_(master)
        for (group, owner), parts in self._broadcasts.items():
            run_in_buckets(partial(dist.broadcast, group=group, group_src=owner), parts)

    def weight_tensors(self) -> dict[str, torch.Tensor]:
        return super().weight_tensors() | self._local_weights


@torch.no_grad()
def _local(tensor: torch.Tensor) -> torch.Tensor:
    """Return a flat view of this rank's shard of a `DTensor`, or any other tensor unchanged."""
    return tensor.to_local().detach().view(-1) if isinstance(tensor, DTensor) else tensor
