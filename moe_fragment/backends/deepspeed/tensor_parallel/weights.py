"""Master weights, gradients and optimizer of the parameters that tensor parallelism splits, sharded as in ZeRO-1.

Sync and checkpoints address contiguous ranges of whole parameters. A row-parallel layer holds columns of its weight,
which would be one range per row: 98,304 on each rank for Qwen3-30B-A3B. So rank i of a tensor-parallel group trains
the i-th block of *rows* of every weight. Once per step, an all-to-all converts the gradients of row-parallel layers to
that layout, and another converts the updated weights back.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from typing import Any, cast

import torch
import torch.distributed as dist
from deepspeed import comm
from torch import nn

from moe_fragment.backends.deepspeed.tensor_parallel.layers import Slices
from moe_fragment.backends.deepspeed.tensor_parallel.plan import ROW
from moe_fragment.experts.tensor_parallel import TensorParallel
from moe_fragment.optim.muon import parameter_group
from moe_fragment.sync.sharded_state import Shard


class SplitWeights:
    """Trains this rank's slices of tensor-parallel parameters. All ranks of the cluster must construct it together.

    Args:
        slices: the trainable slices; at least one.
        muon_names: the parameters that Muon updates.
        offload: whether master weights and optimizer state are kept in host memory.
    """

    def __init__(
        self,
        slices: Slices,
        parallel: TensorParallel,
        *,
        build_optimizer: Callable[[list[dict[str, Any]]], torch.optim.Optimizer],
        weight_decay: float,
        muon_names: Collection[str],
        offload: bool,
    ) -> None:
        self.parameters = {name: parameter for name, (parameter, _) in slices.items()}
        own_group, _ = dist.new_subgroups_by_enumeration(
            [[*range(first, dist.get_world_size(), parallel.size)] for first in range(parallel.size)]
        )
        replicas = cast("dist.ProcessGroup", own_group)
        groups: dict[tuple[float, bool], Slices] = {}
        for name in sorted(slices):
            decay = weight_decay if self.parameters[name].ndim > 1 else 0.0
            groups.setdefault((decay, name in muon_names), {})[name] = slices[name]
        self._buffers = [_FlatBuffer(group, parallel, replicas, offload) for group in groups.values()]
        self.masters = [buffer.master for buffer in self._buffers]
        self.gradients = [buffer.gradient for buffer in self._buffers]
        self.accumulators = {
            parameter: total for buffer in self._buffers for parameter, total in buffer.accumulators.items()
        }
        """The 1-D tensor in which each parameter's gradient is added up until `reduce`."""
        self.optimizer = build_optimizer(
            [
                parameter_group([master], decay, muon=muon)
                for (decay, muon), master in zip(groups, self.masters, strict=True)
            ]
        )

    def layout(self, first_flat: int) -> Iterator[Shard]:
        """Yield the range of each parameter that this rank owns, which may be empty.

        The buffers in `masters` are numbered from `first_flat`.
        """
        for flat, buffer in enumerate(self._buffers, first_flat):
            yield from buffer.layout(flat)

    def reduce(self) -> None:
        """Sum a step's gradients into `gradients` on the ranks that own them. Collective over the cluster."""
        for buffer in self._buffers:
            buffer.reduce()

    def zero_grad(self) -> None:
        """Zero the accumulated gradients."""
        for buffer in self._buffers:
            buffer.accumulated.zero_()

    def publish(self) -> None:
        """Copy the master weights into the model. Collective over the cluster."""
        for buffer in self._buffers:
            buffer.publish()


class _FlatBuffer:
    """The concatenated slices of one parameter group. Each data-parallel rank in `replicas` owns an equal part."""

    def __init__(
        self, slices: Slices, parallel: TensorParallel, replicas: dist.ProcessGroup, offload: bool
    ) -> None:
        self._slices, self._parallel, self._replicas = slices, parallel, replicas
        parameters = [parameter for parameter, _ in slices.values()]
        held = -(-sum(parameter.numel() for parameter in parameters) // replicas.size())
        self._owned = slice(held * replicas.rank(), held * (replicas.rank() + 1))
        self._weights = parameters[0].new_zeros(held * replicas.size())
        self.accumulated = torch.zeros_like(self._weights, dtype=torch.float32)
        self.accumulators: dict[nn.Parameter, torch.Tensor] = {}
        self._spans: dict[str, slice] = {}
        start = 0
        for name, parameter in zip(slices, parameters, strict=True):
            self._spans[name] = span = slice(start, start + parameter.numel())
            parameter.data = self._weights[span].view(parameter.shape).copy_(parameter.detach())
            self.accumulators[parameter] = self.accumulated[span]
            start = span.stop
        device = torch.device("cpu") if offload else self._weights.device
        self._columns_to_rows(self._weights)
        self.master = nn.Parameter(self._weights[self._owned].to(device, torch.float32, copy=True))
        self.gradient = self.accumulated[self._owned].to(device)
        self.publish()

    def layout(self, flat: int) -> Iterator[Shard]:
        for name, span in self._spans.items():
            first, end = max(span.start, self._owned.start), min(span.stop, self._owned.stop)
            offset = self._parallel.rank * (span.stop - span.start) + first - span.start
            yield Shard(name, offset, max(0, end - first), flat, first - self._owned.start)

    def reduce(self) -> None:
        self._columns_to_rows(self.accumulated)
        owned = self.accumulated[self._owned]
        if self._replicas.size() > 1:
            comm.reduce_scatter_fn(owned, self.accumulated, group=self._replicas)
        # Each rank backpropagates only its fraction of the loss, but no other rank of the group has this slice.
        self.gradient.copy_(owned.mul_(self._parallel.size))

    def publish(self) -> None:
        owned = self._weights[self._owned].copy_(self.master.detach())
        if self._replicas.size() > 1:
            comm.allgather_fn(self._weights, owned, group=self._replicas)
        for by_columns, by_rows in self._row_parallel_blocks(self._weights):
            sent = by_rows.clone(memory_format=torch.contiguous_format)
            dist.all_to_all_single(by_columns, sent, group=self._parallel.group)

    def _columns_to_rows(self, values: torch.Tensor) -> None:
        for by_columns, by_rows in self._row_parallel_blocks(values):
            received = torch.empty_like(by_columns)
            dist.all_to_all_single(received, by_columns, group=self._parallel.group)
            by_rows.copy_(received)

    def _row_parallel_blocks(self, values: torch.Tensor) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        """Yield two views of each row-parallel slice in `values`, both as one block per tensor-parallel rank.

        The first view applies while the slice holds columns of the weight, and the second while it holds rows.
        """
        size = self._parallel.size
        for name, (parameter, dimension) in self._slices.items():
            if dimension == ROW:
                part, columns = values[self._spans[name]], parameter.shape[1]
                yield part.view(size, -1, columns), part.view(-1, size, columns).transpose(0, 1)
