"""Divides the tokens of a tensor-parallel group among its ranks, so that no token is processed or sent twice.

All ranks of a group hold the same hidden states. Each passes one slice of the tokens through the routed experts or the
LM head, and the outputs are all-gathered.

Gradients are summed over all ranks of a cluster, so each of a group's n ranks backpropagates 1/n of the loss. Between
`scatter` and `gather` a token is on one rank only, and its gradient has the full scale. Remote experts therefore
receive the same gradients as without tensor parallelism.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist


@dataclass(frozen=True)
class TensorParallel:
    """A rank's tensor-parallel process group, with the group's size and the rank's index in it."""

    rank: int
    size: int
    group: dist.ProcessGroup

    def counts(self, tokens: int) -> list[int]:
        """Return how many of `tokens` tokens each rank takes. The first rank takes the most."""
        return [len(range(rank, tokens, self.size)) for rank in range(self.size)]

    def own(self, values: torch.Tensor) -> torch.Tensor:
        """Return this rank's rows of a tensor that has one row per token and needs no gradient."""
        return values.split(self.counts(len(values)))[self.rank]

    def scatter(self, *tensors: torch.Tensor) -> tuple[torch.Tensor, ...]:
        """Return this rank's rows of tensors that are equal on all ranks. The backward pass is collective."""
        slices: tuple[torch.Tensor, ...] = _Scatter.apply(self, *tensors)
        return slices

    def gather(self, rows: torch.Tensor, tokens: int) -> torch.Tensor:
        """Concatenate the `rows` of all ranks, which number `tokens` in total. Collective over the group."""
        gathered: torch.Tensor = _Gather.apply(self, rows, tokens)
        return gathered


def _all_gather(parallel: TensorParallel, rows: torch.Tensor, tokens: int) -> torch.Tensor:
    counts = parallel.counts(tokens)
    if len(rows) < counts[0]:  # gloo gathers only equal sizes
        rows = torch.cat([rows, rows.new_zeros(1, *rows.shape[1:])])
    parts = [rows.new_empty(rows.shape) for _ in counts]
    dist.all_gather(parts, rows.contiguous(), group=parallel.group)
    return torch.cat([part[:count] for part, count in zip(parts, counts, strict=True)])


class _Scatter(torch.autograd.Function):
    # All tensors share one node, so that all ranks gather the same gradients in the same order.
    @staticmethod
    def forward(ctx: Any, parallel: TensorParallel, *tensors: torch.Tensor) -> tuple[torch.Tensor, ...]:
        ctx.parallel, ctx.tokens = parallel, len(tensors[0])
        slices = tuple(map(parallel.own, tensors))
        needed = ctx.needs_input_grad[1:]
        ctx.mark_non_differentiable(*(rows for rows, needs in zip(slices, needed, strict=True) if not needs))
        return slices

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> Any:
        return None, *(
            _all_gather(ctx.parallel, gradient / ctx.parallel.size, ctx.tokens) if needs else None
            for gradient, needs in zip(gradients, ctx.needs_input_grad[1:], strict=True)
        )


class _Gather(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, parallel: TensorParallel, rows: torch.Tensor, tokens: int) -> torch.Tensor:
        ctx.parallel = parallel
        return _all_gather(parallel, rows, tokens)

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> Any:
        return None, ctx.parallel.own(gradient) * ctx.parallel.size, None
