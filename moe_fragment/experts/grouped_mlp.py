"""A rank's experts as one autograd node, from gathering the tokens to the weighted sum of the outputs.

Per token-expert pair, the node saves only the output of the up projection. Backward gathers the tokens and applies the
activation function again. It does not need the experts' outputs either: the down projection is linear, so the gradient
of a routing weight follows from that projection's input. Activation recomputation can therefore skip the down
projection.

Shape suffixes: T tokens, K experts per token, P pairs, D model width, H outputs of the up projection (gate included),
I intermediate size, R adapter rank.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import chain, islice
from typing import Any, NamedTuple

import torch
from torch.autograd.function import once_differentiable
from torch.autograd.graph import get_gradient_edge

from moe_fragment.compilation.region import is_compiling_regions, region
from moe_fragment.experts.delayed_wgrad import WgradQueue
from moe_fragment.experts.pairs import Chunk, Pairs, split_pairs, sum_chunks, zero_padding
from moe_fragment.experts.projection import Projection
from moe_fragment.experts.statistics import in_recompute

CPU_CHUNK_ELEMENTS = 2**20
"""On a CPU, frozen experts compute about this many input elements at a time, so that temporaries stay in the cache."""


class PostponedOutputs:
    """Expert outputs that an activation recomputation has allocated but not computed yet.

    torch ends a recomputation as soon as all saved tensors exist. If that happens before `compute` is called, nothing
    needed the outputs.
    """

    def __init__(self) -> None:
        self._pending: list[tuple[torch.Tensor, Callable[[], torch.Tensor]]] = []

    def add(self, like: torch.Tensor, values: Callable[[], torch.Tensor]) -> torch.Tensor:
        """Return an uninitialized tensor, which `compute` fills with the result of `values`."""
        output = like.new_empty(like.shape)
        self._pending.append((output.detach(), values))
        return output

    def compute(self) -> None:
        """Fill all outputs. Call this before reading any of them."""
        while self._pending:
            output, values = self._pending.pop()
            with torch.no_grad():
                output.copy_(values())


def grouped_mlp(
    module: Any,
    hidden_TD: torch.Tensor,
    weights_TK: torch.Tensor,
    pairs: Pairs,
    *,
    queue: WgradQueue | None = None,
    postponed: PostponedOutputs | None = None,
) -> torch.Tensor:
    """Return each token's weighted sum of the outputs of its experts in `module`, [T, D].

    Args:
        queue: Takes over the computation of the weight gradients.
        postponed: In an activation recomputation, the result is valid only after `postponed.compute()`.
    """
    # Autograd does not see a weight whose gradient is delayed, so another input must make it run the backward pass.
    up_name = "gate_up_proj" if module.has_gate else "up_proj"
    up = Projection.of(module, up_name, queue if hidden_TD.requires_grad else None)
    down = Projection.of(module, "down_proj", queue if hidden_TD.requires_grad or up.trained else None)
    # Assembling full-size weight gradients from chunks would cost more than the chunks save.
    is_chunked = hidden_TD.is_cpu and queue is None and "weight" not in up.trained + down.trained
    chunk_rows = max(1, CPU_CHUNK_ELEMENTS // hidden_TD.shape[1]) if is_chunked else None
    mlp = _Mlp(up, _activation(module), down, chunk_rows)
    outputs = postponed or PostponedOutputs()
    output_TD = _GroupedMlp.apply(mlp, pairs, outputs, hidden_TD, weights_TK, *mlp.trained_stacks())
    if postponed is None:
        outputs.compute()
    return output_TD


def _activation(module: Any) -> Callable[[torch.Tensor], torch.Tensor]:
    """Return the function between the two projections, in a form that runs no module hooks.

    ZeRO-3 requires all ranks to call the same modules, but the number of calls depends on a rank's tokens.
    """
    view: Any = object.__new__(type(module))  # `copy.copy` fails after `fully_shard(module)`
    # The function lives until backward, and must not keep weights alive that were fetched from other clusters.
    vars(view).update(
        (name, value) for name, value in vars(module).items() if getattr(value, "grad_fn", None) is None
    )
    if isinstance(activation := getattr(module, "act_fn", None), torch.nn.Module):
        vars(view)["act_fn"] = activation.forward
    return view._apply_gate if module.has_gate else view.act_fn


class _Saved(NamedTuple):
    """The activations of one chunk."""

    up_PH: torch.Tensor
    low_rank_PR: torch.Tensor | None


@dataclass(frozen=True)
class _Mlp:
    """The stages of the computation for one chunk of pairs."""

    up: Projection
    activation: Callable[[torch.Tensor], torch.Tensor]
    down: Projection
    chunk_rows: int | None

    def trained_stacks(self) -> list[torch.Tensor]:
        return self.up.trained_stacks() + self.down.trained_stacks()

    def with_trained_stacks(self, stacks: Sequence[torch.Tensor | None]) -> _Mlp:
        split = len(self.up.trained)
        up = self.up.with_trained_stacks(stacks[:split])
        down = self.down.with_trained_stacks(stacks[split:])
        return replace(self, up=up, down=down)

    def up_forward(self, hidden_TD: torch.Tensor, chunk: Chunk) -> _Saved:
        x_PD = hidden_TD.index_select(0, chunk.pairs.token_P)
        low_rank_PR = self.up.low_rank(x_PD, chunk)
        return _Saved(self.up.forward(x_PD, low_rank_PR, chunk), low_rank_PR)

    def down_forward(self, saved: _Saved, weights_TK: torch.Tensor, chunk: Chunk) -> torch.Tensor:
        weights_P1 = _weights_of(weights_TK, chunk)
        if not is_compiling_regions():
            inner_PI = self.activation(saved.up_PH)
            return self.down.forward(inner_PI, self.down.low_rank(inner_PI, chunk), chunk).mul_(weights_P1)
        # A fused kernel applies the routing weights for free, which saves a pass over the outputs.
        inner_PI = _weighted_activation(self.activation, saved.up_PH, weights_P1, chunk.pairs.is_padding_P1)
        return self.down.forward(
            inner_PI, self.down.low_rank(inner_PI, chunk), chunk, bias_weights_P1=weights_P1
        )

    def down_backward(
        self, grad_TD: torch.Tensor, saved: _Saved, weights_TK: torch.Tensor, chunk: Chunk
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the gradients of the up projection's output [P, H] and of the routing weights [P, 1].

        The output `w * (down(a) + bias)` is differentiated as `down(w * a) + w * bias`.
        """
        weights_P1 = _weights_of(weights_TK, chunk)
        up_PH = saved.up_PH.detach().requires_grad_()
        if is_compiling_regions():
            return self._fused_down_backward(grad_TD, up_PH, weights_P1, chunk)
        with torch.enable_grad():
            inner_PI = self.activation(up_PH)
        inner_edge = get_gradient_edge(inner_PI)
        grad_PD = grad_TD.index_select(0, chunk.pairs.token_P)
        grad_PI = self._weighted_input_gradient(grad_PD, inner_PI.detach(), weights_P1, chunk)
        grad_weights_P1 = (grad_PI * inner_PI).sum(1, keepdim=True, dtype=weights_P1.dtype)
        if (through_bias_P1 := self._bias_backward(grad_PD, weights_P1, chunk)) is not None:
            grad_weights_P1 += through_bias_P1
        del inner_PI, grad_PD  # This lowers the peak memory.
        (grad_PH,) = torch.autograd.grad([inner_edge], [up_PH], [grad_PI.mul_(weights_P1)])
        return grad_PH, zero_padding(grad_weights_P1, chunk.pairs)

    def _fused_down_backward(
        self, grad_TD: torch.Tensor, up_PH: torch.Tensor, weights_P1: torch.Tensor, chunk: Chunk
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Compute `down_backward` with one region, which is differentiated for both of its inputs."""
        inputs = (up_PH, weights_P1.detach().requires_grad_())
        with torch.enable_grad():
            inner_PI = _weighted_activation(self.activation, *inputs, chunk.pairs.is_padding_P1)
        inner_edge = get_gradient_edge(inner_PI)
        grad_PD = grad_TD.index_select(0, chunk.pairs.token_P)
        grad_PI = self.down.backward(
            grad_PD, inner_PI.detach, self.down.low_rank(inner_PI.detach(), chunk), chunk
        )
        through_bias_P1 = self._bias_backward(grad_PD, weights_P1, chunk)
        del inner_PI, grad_PD
        grad_PH, grad_weights_P1 = torch.autograd.grad([inner_edge], inputs, [grad_PI])
        if through_bias_P1 is not None:
            grad_weights_P1 += zero_padding(through_bias_P1, chunk.pairs)
        return grad_PH, grad_weights_P1

    def _bias_backward(
        self, grad_PD: torch.Tensor, weights_P1: torch.Tensor, chunk: Chunk
    ) -> torch.Tensor | None:
        """Record the gradient of the down projection's bias, and return its part of the routing weights' gradient."""
        if (bias_PD := self.down.bias(chunk)) is None:
            return None
        if "bias" in self.down.trained:
            self.down.bias_backward(grad_PD * weights_P1, chunk)
        return (grad_PD * bias_PD).sum(1, keepdim=True, dtype=weights_P1.dtype)

    def _weighted_input_gradient(
        self, grad_PD: torch.Tensor, inner_PI: torch.Tensor, weights_P1: torch.Tensor, chunk: Chunk
    ) -> torch.Tensor:
        if self.down.is_frozen:
            return self.down.input_gradient(grad_PD, chunk)
        weighted_PI = torch.mul(inner_PI, weights_P1, out=torch.empty_like(inner_PI))
        return self.down.backward(grad_PD, lambda: weighted_PI, self.down.low_rank(weighted_PI, chunk), chunk)

    def up_backward(
        self, grad_PH: torch.Tensor, saved: _Saved, hidden_TD: torch.Tensor, chunk: Chunk
    ) -> torch.Tensor:
        if "bias" in self.up.trained:
            self.up.bias_backward(grad_PH, chunk)
        return self.up.backward(
            grad_PH, lambda: hidden_TD.index_select(0, chunk.pairs.token_P), saved.low_rank_PR, chunk
        )


@region("expert activation", up_PH=[0], weights_P1=[0], is_padding_P1=[0])
def _weighted_activation(
    activation: Callable[[torch.Tensor], torch.Tensor],
    up_PH: torch.Tensor,
    weights_P1: torch.Tensor,
    is_padding_P1: torch.Tensor | None,
) -> torch.Tensor:
    """Return the experts' activations times their routing weights. Padding gets zeros, and zero gradients."""
    if is_padding_P1 is not None:
        up_PH = up_PH.masked_fill(is_padding_P1, 0)
        weights_P1 = weights_P1.masked_fill(is_padding_P1, 0)
    return (activation(up_PH) * weights_P1).to(up_PH.dtype)


def _weights_of(weights_TK: torch.Tensor, chunk: Chunk) -> torch.Tensor:
    return weights_TK.flatten().index_select(0, chunk.pairs.position_P).unsqueeze(1)


class _GroupedMlp(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any,
        mlp: _Mlp,
        pairs: Pairs,
        postponed: PostponedOutputs,
        hidden_TD: torch.Tensor,
        weights_TK: torch.Tensor,
        *stacks: torch.Tensor,
    ) -> torch.Tensor:
        chunks = split_pairs(pairs, mlp.chunk_rows)
        activations = [mlp.up_forward(hidden_TD, chunk) for chunk in chunks]
        # Frozen parameters stay attributes, because activation checkpointing compares the shapes of saved tensors,
        # and ZeRO-3 empties a parameter after use. Trained stacks may be temporaries, which checkpointing must free.
        ctx.mlp = mlp.with_trained_stacks([None] * len(stacks))
        ctx.num_stacks = len(stacks)
        ctx.save_for_backward(hidden_TD, weights_TK, *pairs, *stacks, *chain.from_iterable(activations))

        def output() -> torch.Tensor:
            results = (
                (chunk, mlp.down_forward(saved, weights_TK, chunk))
                for chunk, saved in zip(chunks, activations, strict=True)
            )
            return sum_chunks(results, hidden_TD)

        return postponed.add(hidden_TD, output) if in_recompute() else output()

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, grad_TD: torch.Tensor) -> Any:
        tensors = iter(ctx.saved_tensors)
        hidden_TD, weights_TK = islice(tensors, 2)
        pairs = Pairs(*islice(tensors, len(Pairs._fields)))
        mlp: _Mlp = ctx.mlp.with_trained_stacks(list(islice(tensors, ctx.num_stacks)))
        grad_weights_TK = weights_TK.new_zeros(weights_TK.shape)

        def input_gradients() -> Iterator[tuple[Chunk, torch.Tensor]]:
            for chunk in split_pairs(pairs, mlp.chunk_rows):
                saved = _Saved(*islice(tensors, len(_Saved._fields)))
                grad_PH, grad_weights_P1 = mlp.down_backward(grad_TD, saved, weights_TK, chunk)
                grad_weights_TK.view(-1).scatter_(0, chunk.pairs.position_P, grad_weights_P1.view(-1))
                yield chunk, mlp.up_backward(grad_PH, saved, hidden_TD, chunk)

        grad_hidden_TD = sum_chunks(input_gradients(), hidden_TD)
        return None, None, None, grad_hidden_TD, grad_weights_TK, *mlp.up.gradients(), *mlp.down.gradients()
