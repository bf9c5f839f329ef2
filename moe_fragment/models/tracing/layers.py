"""Traces one decoder layer of each type, forward and backward, on the meta device.

The model's own decoder prepares the arguments of its layers, so no family needs special code. Recurrent layers take
their PyTorch path on this device, which needs more memory than their fused kernels.

A trace has so many rows that tensors of a fixed size, such as weight gradients, vanish from its figures per token.

Shape suffixes: T tokens, K experts per token, D the width that the experts receive.
"""

from __future__ import annotations

import logging
import math
import re
import warnings
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves, tree_map_only

from moe_fragment.experts.grouped_matmul import MatmulKernel
from moe_fragment.experts.kernels import GroupedKernel, run_experts
from moe_fragment.models.fp32_router import use_routers_in_fp32
from moe_fragment.models.moe_layers import ExpertLayer
from moe_fragment.models.regions import recompute_regions
from moe_fragment.models.tracing.attention import FusedAttention, select_attention
from moe_fragment.models.tracing.meter import OperatorMeter, TooManyOperatorsError
from moe_fragment.planning.traces import ExpertTrace, LayerTrace, ModelTrace, PerToken

LENGTHS = (2048, 4096)
"""The traced sequence lengths. Figures for other lengths lie on the line through these two."""
_SHORT_LENGTHS = (64, 128)
"""The lengths for a model that loops over its tokens in Python, as Mamba-1 does."""
_MAX_FORWARD_OPERATORS = 4000
"""A layer with more operators at `LENGTHS` is taken to have such a loop."""
_ROWS = 2**16
_NUMBERED = re.compile(r"\D+\.\d+")


class Dispatch(NamedTuple):
    """What a layer hands to its routed experts."""

    top_k: int
    width: int
    weights_dtype: torch.dtype


def trace_model(
    model: Any, experts: Sequence[ExpertLayer], attention: str, dtype: torch.dtype
) -> tuple[ModelTrace, Dispatch | None]:
    """Trace a causal LM on the meta device, which is of no use afterwards.

    Args:
        experts: the model's MoE layers. The second result is None if there are none.
        attention: the setting `model.attention`.
        dtype: the compute dtype.
    """
    model.to(device="meta", dtype=dtype).train()
    use_routers_in_fp32(model, experts)
    is_eager = select_attention(model, attention)
    numbered = (module for name, module in model.named_modules() if _NUMBERED.fullmatch(name))
    layers = [module for module in numbered if list(module.parameters())]
    types = defaultdict(list)
    for index, layer in enumerate(layers):
        types[layer_type(layer, index, model.config, len(layers))].append(index)
    groups = list(types.values())
    with _without_side_effects():
        run = partial(_run_decoder, model, layers, groups, experts)
        try:
            short, long = (run(length, _MAX_FORWARD_OPERATORS) for length in LENGTHS)
        except TooManyOperatorsError:
            short, long = (run(length, math.inf) for length in _SHORT_LENGTHS)
        for first, *_ in groups:
            recompute_regions(layers[first])
        selective = run(short[0].length, math.inf)
        dispatches = {index: first.dispatch for (index, *_), first in zip(groups, short, strict=True)}
        routed = [(layer, dispatches[layer.index]) for layer in experts if layer.index in dispatches]
        expert_traces = [_trace_experts(layer.module, dispatch, dtype) for layer, dispatch in routed]
    trace = ModelTrace(
        layer_types=tuple(map(_fit, groups, short, long, selective, strict=True)),
        experts=max(expert_traces, default=None),
        itemsize=dtype.itemsize,
        is_eager=is_eager,
    )
    return trace, max((dispatch for _, dispatch in routed), key=lambda found: found.top_k, default=None)


def layer_type(layer: nn.Module, index: int, configuration: Any, num_layers: int) -> tuple[object, ...]:
    """Return a key that is equal for decoder layers with the same computation."""
    modules = tuple((type(module), getattr(module, "sliding_window", None)) for module in layer.modules())
    parameters = tuple(
        (name, weight.shape, weight.requires_grad) for name, weight in layer.named_parameters()
    )
    per_layer_settings = tuple(
        repr(value[index])
        for value in vars(configuration).values()
        if isinstance(value, list | tuple) and len(value) == num_layers
    )
    return modules, parameters, per_layer_settings


@contextmanager
def _without_side_effects() -> Iterator[None]:
    """Keep the random state, and hide messages about kernels that the meta device lacks."""
    logger = logging.getLogger("transformers")
    level = logger.level
    logger.setLevel(logging.ERROR)
    try:
        with torch.random.fork_rng(devices=[]), warnings.catch_warnings(action="ignore"):
            yield
    finally:
        logger.setLevel(level)


@dataclass
class _Pass:
    """Runs one layer forward and backward, and holds the figures for all its tokens."""

    length: int
    max_forward_operators: float
    meter: OperatorMeter
    attention: FusedAttention = field(default_factory=FusedAttention)
    output: Any = None
    dispatch: Any = None
    input_bytes: int = 0
    saved_bytes: int = 0
    peak_bytes: int = 0
    peak_between_experts_bytes: int = 0
    peak_during_experts_bytes: int = 0
    mixing_flops: int = 0

    def run(self, layer: nn.Module, hidden: Tensor, *args: Any, **kwargs: Any) -> Any:
        """Take the place of `layer.forward`. Later calls, by other layers of the type, only repeat the output."""
        if self.output is not None:
            return self.output
        self.input_bytes = hidden.nbytes
        source = hidden.detach().requires_grad_()
        with torch.enable_grad(), self.meter:
            # With activation checkpointing, the gradient of the output exists during the forward pass too.
            gradients = [torch.empty_like(hidden)]
            self.meter.operators_left = self.max_forward_operators
            with self.attention:
                output = type(layer).forward(layer, source.clone(), *args, **kwargs)
            self.meter.operators_left = math.inf
            loss = _Loss.apply(tree_leaves(output)[0], gradients)
            layouts = tree_map_only(Tensor, _Layout.of, output)
            del output
            self.saved_bytes = self.meter.live_bytes - hidden.nbytes
            self.mixing_flops = self.meter.mixing_flops
            _backward(loss, [source], layer)
        self.peak_bytes = max(self.peak_bytes, self.meter.take_peak_bytes())
        self.output = tree_map_only(_Layout, _Layout.allocate, layouts)
        return self.output

    def run_experts(self, *args: Tensor, **kwargs: Tensor) -> Tensor:
        """Take the place of the routed experts' `forward`."""
        hidden_TD, ids_TK, weights_TK = (*args, *kwargs.values())
        self.dispatch = Dispatch(ids_TK.shape[-1], hidden_TD.shape[-1], weights_TK.dtype)
        self.peak_bytes = self.meter.take_peak_bytes()
        self.peak_during_experts_bytes = self.meter.live_bytes
        output_TD: Tensor = _Experts.apply(hidden_TD, weights_TK, self._enter_experts_backward)
        return output_TD

    def _enter_experts_backward(self) -> None:
        self.peak_between_experts_bytes = self.meter.take_peak_bytes()
        self.peak_during_experts_bytes = max(self.peak_during_experts_bytes, self.meter.live_bytes)


@dataclass(frozen=True)
class _Layout:
    """Describes a tensor without keeping its storage alive."""

    shape: torch.Size
    dtype: torch.dtype

    @staticmethod
    def of(tensor: Tensor) -> _Layout:
        return _Layout(tensor.shape, tensor.dtype)

    def allocate(self) -> Tensor:
        return torch.empty(self.shape, dtype=self.dtype, device="meta")


class _Loss(torch.autograd.Function):
    """Ends a graph without keeping its output. Backward gives away the gradient, which is freed after its use."""

    @staticmethod
    def forward(ctx: Any, output: Tensor, gradients: list[Tensor]) -> Tensor:
        ctx.gradients = gradients
        return output.new_empty(())

    @staticmethod
    def backward(ctx: Any, _grad: Tensor) -> Any:
        return ctx.gradients.pop(), None


class _Experts(torch.autograd.Function):
    """Saves the inputs of the routed experts, whose own memory `_trace_experts` finds."""

    @staticmethod
    def forward(ctx: Any, hidden_TD: Tensor, weights_TK: Tensor, on_backward: Callable[[], None]) -> Tensor:
        ctx.save_for_backward(hidden_TD, weights_TK)
        ctx.on_backward = on_backward
        return torch.empty_like(hidden_TD)

    @staticmethod
    def backward(ctx: Any, _grad_TD: Tensor) -> Any:
        ctx.on_backward()
        return *(torch.empty_like(tensor) for tensor in ctx.saved_tensors), None


def _backward(loss: Tensor, inputs: Sequence[Tensor], module: nn.Module) -> None:
    trained = [weight for weight in module.parameters() if weight.requires_grad]
    torch.autograd.grad(loss, [*inputs, *trained], allow_unused=True)


def _run_decoder(
    model: Any,
    layers: Sequence[nn.Module],
    groups: Sequence[Sequence[int]],
    experts: Sequence[ExpertLayer],
    length: int,
    max_forward_operators: float,
) -> list[_Pass]:
    """Run the first layer of each group on sequences of `length` tokens."""
    passes = [
        _Pass(length, max_forward_operators, OperatorMeter(layers[group[0]].parameters())) for group in groups
    ]
    pass_of = {index: first for group, first in zip(groups, passes, strict=True) for index in group}
    for index, layer in enumerate(layers):
        layer.forward = partial(pass_of[index].run, layer)
    for moe_layer in experts:
        moe_layer.module.forward = pass_of[moe_layer.index].run_experts
    input_ids = torch.empty(_ROWS, length, dtype=torch.long, device="meta")
    with torch.no_grad(), OperatorMeter():
        model.base_model(input_ids=input_ids, use_cache=False)
    return passes


def _trace_experts(module: Any, dispatch: Dispatch, dtype: torch.dtype) -> ExpertTrace:
    """Run this package's implementation of the routed experts."""
    matmul = MatmulKernel(
        matmul=lambda rows, weights, _ends: rows @ weights[0],
        weight_gradient=lambda left, right, ends, _total: (left.T @ right).repeat(len(ends), 1, 1),
    )
    module.expert_kernel = GroupedKernel(matmul)
    tokens = _ROWS * LENGTHS[0]
    with torch.device("meta"):
        hidden_TD = torch.empty(tokens, dispatch.width, dtype=dtype, requires_grad=True)
        ids_TK = torch.empty(tokens, dispatch.top_k, dtype=torch.long)
        weights_TK = torch.empty(tokens, dispatch.top_k, dtype=dispatch.weights_dtype, requires_grad=True)
    gradients = [torch.empty_like(hidden_TD)]
    with torch.enable_grad(), OperatorMeter() as meter:
        loss = _Loss.apply(run_experts(module, hidden_TD, ids_TK, weights_TK, ids_TK.numel()), gradients)
        saved_bytes = meter.live_bytes
        _backward(loss, [hidden_TD, weights_TK], module)
    return ExpertTrace(round(saved_bytes / ids_TK.numel()), round(meter.take_peak_bytes() / ids_TK.numel()))


def _fit(layers: Sequence[int], short: _Pass, long: _Pass, selective: _Pass) -> LayerTrace:
    """Combine the passes at two lengths, and a short one with selective checkpointing, into figures per token."""

    def per_token(name: str) -> PerToken:
        first = round(getattr(short, name) / (_ROWS * short.length))
        second = round(getattr(long, name) / (_ROWS * long.length))
        slope = max(0.0, (second - first) / (long.length - short.length))
        return PerToken(first - slope * short.length, slope)

    return LayerTrace(
        layers=tuple(layers),
        input_bytes=per_token("input_bytes").base,
        saved_bytes=per_token("saved_bytes"),
        peak_bytes=per_token("peak_bytes"),
        peak_between_experts_bytes=per_token("peak_between_experts_bytes"),
        peak_during_experts_bytes=per_token("peak_during_experts_bytes"),
        mixing_flops=per_token("mixing_flops"),
        attention_width=short.attention.width,
        window=short.attention.window,
        recomputable_bytes=max(
            0, round((short.saved_bytes - selective.saved_bytes) / (_ROWS * short.length))
        ),
    )
