"""A rank's experts as one autograd node, from gathering the tokens to the weighted sum of the outputs.

Per token-expert pair, the node saves only the output of the up projection. Backward gathers the tokens and applies the
activation function again. It does not need the experts' outputs either: the down projection is linear, so the gradient
of a routing weight follows from that projection's input. Activation recomputation can therefore skip the down
projection.

With compilation, each pass is one graph, apart from the weight gradients. Where the experts cannot be traced, as with
quantized weights, only the activation is compiled.

Shape suffixes: T tokens, K experts per token, P pairs, D model width, H outputs of the up projection (gate included),
I intermediate size, R adapter rank.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain, islice
from typing import Any, NamedTuple

import torch
from torch.autograd.function import once_differentiable
from torch.autograd.graph import get_gradient_edge

from moe_fragment.compilation.region import is_compiling_regions, region
from moe_fragment.experts.activations import Activation
from moe_fragment.experts.grouped_matmul import MatmulKernel
from moe_fragment.experts.pairs import Chunk, Pairs, gather_and_sum, split_pairs, sum_chunks, zero_padding
from moe_fragment.experts.projection import Operands, Projection, Record
from moe_fragment.experts.statistics import in_recompute
from moe_fragment.experts.weight_gradients import WeightGradients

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
    activation: Activation,
    kernel: MatmulKernel,
    hidden_TD: torch.Tensor,
    weights_TK: torch.Tensor,
    pairs: Pairs,
    postponed: PostponedOutputs | None = None,
) -> torch.Tensor:
    """Return each token's weighted sum of the outputs of its experts in `module`, [T, D].

    In an activation recomputation, the result is valid only after `postponed.compute()`.
    """
    up = Projection.of(module, "gate_up_proj" if module.has_gate else "up_proj", kernel)
    down = Projection.of(module, "down_proj", kernel)
    queue = vars(module).get("wgrad_queue")
    # Autograd does not see a weight whose gradient is delayed, so another input must make it run the backward pass.
    up_gradients = WeightGradients(up, queue if hidden_TD.requires_grad else None)
    down_gradients = WeightGradients(down, queue if hidden_TD.requires_grad or up_gradients.keys else None)
    # Assembling full-size weight gradients from chunks would cost more than the chunks save.
    is_chunked = hidden_TD.is_cpu and queue is None and "weight" not in up.trained + down.trained
    chunk_rows = max(1, CPU_CHUNK_ELEMENTS // hidden_TD.shape[1]) if is_chunked else None
    call = _Call(_Mlp(up, activation, down), up_gradients, down_gradients, chunk_rows)
    outputs = postponed or PostponedOutputs()
    output_TD = _GroupedMlp.apply(call, pairs, outputs, hidden_TD, weights_TK, *call.input_stacks())
    if postponed is None:
        outputs.compute()
    return output_TD


class _Saved(NamedTuple):
    """The activations of one chunk."""

    up_PH: torch.Tensor
    low_rank_PR: torch.Tensor | None


@dataclass(frozen=True)
class _Mlp:
    """The stages of the computation for one chunk of pairs."""

    up: Projection
    activation: Activation
    down: Projection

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

    def backward(
        self,
        grad_TD: torch.Tensor,
        hidden_TD: torch.Tensor,
        weights_TK: torch.Tensor,
        saved: _Saved,
        chunk: Chunk,
        record: Record,
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the gradients of the gathered tokens [P, D] and of the routing weights [P, 1].

        The output `w * (down(a) + bias)` is differentiated as `down(w * a) + w * bias`.
        """
        down_backward = self._fused_down_backward if is_compiling_regions() else self._down_backward
        grad_PH, grad_weights_P1 = down_backward(
            grad_TD, saved.up_PH, _weights_of(weights_TK, chunk), chunk, record
        )
        if "bias" in self.up.trained:
            record(Operands(self.up.name, "bias", grad_PH, None))
        grad_PD = self.up.backward(
            grad_PH, lambda: hidden_TD.index_select(0, chunk.pairs.token_P), saved.low_rank_PR, chunk, record
        )
        return grad_PD, grad_weights_P1

    def _down_backward(
        self,
        grad_TD: torch.Tensor,
        up_PH: torch.Tensor,
        weights_P1: torch.Tensor,
        chunk: Chunk,
        record: Record,
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the gradients of the up projection's output [P, H] and of the routing weights [P, 1]."""
        inner_PI, differentiate = _vjp(self.activation, up_PH)
        grad_PD = grad_TD.index_select(0, chunk.pairs.token_P)
        grad_PI = self._weighted_input_gradient(grad_PD, inner_PI, weights_P1, chunk, record)
        grad_weights_P1 = (grad_PI * inner_PI).sum(1, keepdim=True, dtype=weights_P1.dtype)
        if (through_bias_P1 := self._bias_backward(grad_PD, weights_P1, chunk, record)) is not None:
            grad_weights_P1 += through_bias_P1
        del inner_PI, grad_PD  # This lowers the peak memory.
        (grad_PH,) = differentiate(grad_PI.mul_(weights_P1))
        return grad_PH, zero_padding(grad_weights_P1, chunk.pairs)

    def _fused_down_backward(
        self,
        grad_TD: torch.Tensor,
        up_PH: torch.Tensor,
        weights_P1: torch.Tensor,
        chunk: Chunk,
        record: Record,
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Compute `_down_backward` with one region, which is differentiated for both of its inputs."""
        inner_PI, differentiate = _vjp(
            lambda up, weights: _weighted_activation(self.activation, up, weights, chunk.pairs.is_padding_P1),
            up_PH,
            weights_P1,
        )
        grad_PD = grad_TD.index_select(0, chunk.pairs.token_P)
        grad_PI = self._down_input_gradient(grad_PD, inner_PI, chunk, record)
        through_bias_P1 = self._bias_backward(grad_PD, weights_P1, chunk, record)
        del inner_PI, grad_PD
        grad_PH, grad_weights_P1 = differentiate(grad_PI)
        if through_bias_P1 is not None:
            grad_weights_P1 = grad_weights_P1 + zero_padding(through_bias_P1, chunk.pairs)
        return grad_PH, grad_weights_P1

    def _bias_backward(
        self, grad_PD: torch.Tensor, weights_P1: torch.Tensor, chunk: Chunk, record: Record
    ) -> torch.Tensor | None:
        """Record the gradient of the down projection's bias, and return its part of the routing weights' gradient."""
        if (bias_PD := self.down.bias(chunk)) is None:
            return None
        if "bias" in self.down.trained:
            record(Operands(self.down.name, "bias", grad_PD * weights_P1, None))
        return (grad_PD * bias_PD).sum(1, keepdim=True, dtype=weights_P1.dtype)

    def _weighted_input_gradient(
        self,
        grad_PD: torch.Tensor,
        inner_PI: torch.Tensor,
        weights_P1: torch.Tensor,
        chunk: Chunk,
        record: Record,
    ) -> torch.Tensor:
        if not self.down.trained:
            return self.down.input_gradient(grad_PD, chunk)
        weighted_PI = torch.mul(inner_PI, weights_P1, out=torch.empty_like(inner_PI))
        return self._down_input_gradient(grad_PD, weighted_PI, chunk, record)

    def _down_input_gradient(
        self, grad_PD: torch.Tensor, weighted_PI: torch.Tensor, chunk: Chunk, record: Record
    ) -> torch.Tensor:
        low_rank_PR = self.down.low_rank(weighted_PI, chunk)
        return self.down.backward(grad_PD, lambda: weighted_PI, low_rank_PR, chunk, record)


def _vjp(
    function: Callable[..., torch.Tensor], *inputs: torch.Tensor
) -> tuple[torch.Tensor, Callable[[torch.Tensor], tuple[torch.Tensor, ...]]]:
    """Compute `torch.func.vjp`. In eager mode, that would keep the result alive, and could not call a graph."""
    if torch.compiler.is_dynamo_compiling():
        return torch.func.vjp(function, *inputs)[:2]
    leaves = [tensor.detach().requires_grad_() for tensor in inputs]
    with torch.enable_grad():
        output = function(*leaves)
    edge = get_gradient_edge(output)
    return output.detach(), lambda gradient: torch.autograd.grad([edge], leaves, [gradient])


@region("expert activation", up_PH=[0], weights_P1=[0], is_padding_P1=[0])
def _weighted_activation(
    activation: Activation,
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


@region("experts", hidden_TD=[0], weights_TK=[0], pairs=[0])
def _forward_pass(
    mlp: _Mlp, hidden_TD: torch.Tensor, weights_TK: torch.Tensor, pairs: Pairs
) -> tuple[torch.Tensor, _Saved]:
    chunk = Chunk(pairs)
    saved = mlp.up_forward(hidden_TD, chunk)
    rows_PD = mlp.down_forward(saved, weights_TK, chunk)
    return gather_and_sum(rows_PD, pairs, weights_TK, hidden_TD.dtype), saved


@region("experts' gradients", grad_TD=[0], hidden_TD=[0], weights_TK=[0], pairs=[0], saved=[0])
def _backward_pass(
    mlp: _Mlp,
    grad_TD: torch.Tensor,
    hidden_TD: torch.Tensor,
    weights_TK: torch.Tensor,
    pairs: Pairs,
    saved: _Saved,
) -> tuple[torch.Tensor, torch.Tensor, list[Operands]]:
    operands: list[Operands] = []
    grad_PD, grad_weights_P1 = mlp.backward(
        grad_TD, hidden_TD, weights_TK, saved, Chunk(pairs), operands.append
    )
    grad_weights = weights_TK.new_zeros(weights_TK.numel()).scatter(
        0, pairs.position_P, grad_weights_P1[:, 0]
    )
    grad_hidden_TD = gather_and_sum(grad_PD, pairs, weights_TK, hidden_TD.dtype)
    return grad_hidden_TD, grad_weights.view(weights_TK.shape), operands


@dataclass(frozen=True)
class _Call:
    """What the autograd node needs besides tensors."""

    mlp: _Mlp
    up_gradients: WeightGradients
    down_gradients: WeightGradients
    chunk_rows: int | None

    def input_stacks(self) -> list[torch.Tensor]:
        """Return the stacks that are inputs of the node."""
        up = [self.mlp.up.stacks[key] for key in self.up_gradients.keys]
        return up + [self.mlp.down.stacks[key] for key in self.down_gradients.keys]

    def with_input_stacks(self, stacks: list[Any]) -> _Call:
        split = len(self.up_gradients.keys)
        up = self.mlp.up.with_stacks(self.up_gradients.keys, stacks[:split])
        down = self.mlp.down.with_stacks(self.down_gradients.keys, stacks[split:])
        return replace(self, mlp=_Mlp(up, self.mlp.activation, down))

    def is_one_graph(self, hidden_TD: torch.Tensor, chunks: list[Chunk]) -> bool:
        if not is_compiling_regions() or len(chunks) != 1:
            return False
        pairs = chunks[0].pairs
        # Padding is uninitialized, so a graph with it could not be checked. torch specializes graphs to size 1.
        is_regular = pairs.is_padding_P1 is None and min(len(hidden_TD), len(pairs.token_P)) > 1
        return is_regular and self.mlp.up.is_traceable(hidden_TD) and self.mlp.down.is_traceable(hidden_TD)

    def record(self, chunk: Chunk, operands: Operands) -> None:
        if operands.projection == self.mlp.up.name:
            self.up_gradients.add(self.mlp.up, operands, chunk)
        else:
            self.down_gradients.add(self.mlp.down, operands, chunk)

    def take_gradients(self) -> list[torch.Tensor | None]:
        return self.up_gradients.take(self.mlp.up) + self.down_gradients.take(self.mlp.down)


class _GroupedMlp(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any,
        call: _Call,
        pairs: Pairs,
        postponed: PostponedOutputs,
        hidden_TD: torch.Tensor,
        weights_TK: torch.Tensor,
        *stacks: torch.Tensor,
    ) -> torch.Tensor:
        mlp = call.mlp
        chunks = split_pairs(pairs, call.chunk_rows)

        def output() -> torch.Tensor:
            results = (
                (chunk, mlp.down_forward(saved, weights_TK, chunk))
                for chunk, saved in zip(chunks, activations, strict=True)
            )
            return sum_chunks(results, hidden_TD)

        if call.is_one_graph(hidden_TD, chunks) and not in_recompute():
            output_TD, saved = _forward_pass(mlp, hidden_TD.detach(), weights_TK.detach(), pairs)
            activations = [saved]
        else:
            activations = [mlp.up_forward(hidden_TD, chunk) for chunk in chunks]
            output_TD = postponed.add(hidden_TD, output) if in_recompute() else output()
        # Frozen parameters stay attributes, because activation checkpointing compares the shapes of saved tensors,
        # and ZeRO-3 empties a parameter after use. Trained stacks may be temporaries, which checkpointing must free.
        ctx.call = call.with_input_stacks([None] * len(stacks))
        ctx.num_stacks = len(stacks)
        ctx.save_for_backward(hidden_TD, weights_TK, *pairs, *stacks, *chain.from_iterable(activations))
        return output_TD

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, grad_TD: torch.Tensor) -> Any:
        tensors = iter(ctx.saved_tensors)
        hidden_TD, weights_TK = (tensor.detach() for tensor in islice(tensors, 2))
        pairs = Pairs(*islice(tensors, len(Pairs._fields)))
        call: _Call = ctx.call.with_input_stacks(list(islice(tensors, ctx.num_stacks)))
        chunks = split_pairs(pairs, call.chunk_rows)
        activations = [_Saved(*islice(tensors, len(_Saved._fields))) for _ in chunks]
        if call.is_one_graph(hidden_TD, chunks):
            grad_hidden_TD, grad_weights_TK, operands = _backward_pass(
                call.mlp, grad_TD.contiguous(), hidden_TD, weights_TK, pairs, *activations
            )
            while operands:
                call.record(chunks[0], operands.pop(0))
            return None, None, None, grad_hidden_TD, grad_weights_TK, *call.take_gradients()
        grad_weights_TK = weights_TK.new_zeros(weights_TK.shape)

        def input_gradients() -> Iterator[tuple[Chunk, torch.Tensor]]:
            for chunk, saved in zip(chunks, activations, strict=True):
                grad_PD, grad_weights_P1 = call.mlp.backward(
                    grad_TD, hidden_TD, weights_TK, saved, chunk, partial(call.record, chunk)
                )
                grad_weights_TK.view(-1).scatter_(0, chunk.pairs.position_P, grad_weights_P1.view(-1))
                yield chunk, grad_PD

        grad_hidden_TD = sum_chunks(input_gradients(), hidden_TD)
        return None, None, None, grad_hidden_TD, grad_weights_TK, *call.take_gradients()
