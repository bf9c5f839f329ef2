"""Replaces a model's projections with AutoTP's layers, and adapts the norms, adapters and dropout around them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
import torch.nn.functional as F
from deepspeed.module_inject import layers as autotp
from torch import nn

from moe_fragment.backends.deepspeed.tensor_parallel.plan import COLUMN, split_dimensions
from moe_fragment.experts.tensor_parallel import TensorParallel
from moe_fragment.models.materialize import Weights, materialize, share_reads

Slices = dict[str, tuple[nn.Parameter, int]]
"""This rank's slice of each split parameter, with the dimension along which it is split, by parameter name."""


@dataclass(frozen=True)
class _SubmoduleWeights:
    weights: Weights
    path: str

    def read(self, name: str, rows: Sequence[int] | None = None) -> torch.Tensor | None:
        return self.weights.read(f"{self.path}.{name}", rows)


def split_model(
    model: Any,
    weights: Weights | None,
    size: int,
    *,
    overlap: bool,
    device: torch.device,
    dtype: torch.dtype,
    skip_trainable: bool,
) -> Slices:
    """Load the projections of a model from `fragment()`, and split them over groups of `size` consecutive ranks.

    The slices become unregistered attributes, so that ZeRO does not treat them as replicas. `overlap` is AutoTP's
    `tp_overlap_comm`, and the other options are those of `materialize`. Collective over the cluster.
    """
    parallel = TensorParallel(dist.get_rank() % size, size, dist.new_subgroups(size)[0])
    autotp.set_autotp_mode(training=True)
    autotp.TensorParallel_Layer.tp_overlap_comm = overlap
    slices: Slices = {}
    unsplit, weights = {}, share_reads(weights, device)
    for path, dimension in split_dimensions(model).items():
        linear = model.get_submodule(path)
        if hasattr(linear, "base_layer"):
            _split_adapter(linear, dimension, parallel)
            linear, path = linear.base_layer, f"{path}.base_layer"
        source = None if weights is None else _SubmoduleWeights(weights, path)
        materialize(linear, source, device=device, dtype=dtype, skip_trainable=skip_trainable)
        shapes = {attribute: whole.shape for attribute, whole in linear.named_parameters()}
        layer = (autotp.LinearLayer if dimension == COLUMN else autotp.LinearAllreduce)(
            linear, parallel.group
        )
        model.set_submodule(path, layer)
        for attribute in shapes if dimension == COLUMN else ["weight"]:  # a row-parallel bias stays whole
            name = f"{path}.{attribute}"
            held = vars(layer)[attribute] = layer._parameters.pop(attribute)
            slices[name] = held, dimension
            unsplit[name] = torch.empty(shapes[attribute], device="meta", requires_grad=held.requires_grad)
    for module in model.modules():
        if getattr(module, "attention_dropout", 0):
            _separate_dropout(module, parallel.rank, device)
    for experts in model.fragmented.layers:
        experts.module.dispatcher.tensor_parallel = parallel
    model.fragmented = replace(model.fragmented, tensor_parallel=parallel, unsplit=unsplit)
    return slices


def _split_adapter(wrapper: Any, dimension: int, parallel: TensorParallel) -> None:
    """Make a peft LoRA layer compute only this rank's features. Its small factors stay whole."""
    (dropout,), (a,), (b,) = wrapper.lora_dropout.values(), wrapper.lora_A.values(), wrapper.lora_B.values()

    def project(factor: nn.Linear, inputs: torch.Tensor) -> torch.Tensor:
        return F.linear(inputs, factor.weight.chunk(parallel.size, dimension)[parallel.rank])

    if dimension == COLUMN:
        dropout.register_forward_pre_hook(
            lambda _, inputs: autotp.ColumnParallel.apply(parallel.group, *inputs)
        )
        b.forward = partial(project, b)
    else:
        a.forward = lambda inputs: autotp.RowParallel.apply(parallel.group, project(a, inputs), False)


def scale_partial_gradients(model: nn.Module, size: int) -> None:
    """Multiply by `size` the gradients of unsplit parameters that see only this rank's features.

    These are the query and key norms and most LoRA factors. Each rank of a tensor-parallel group backpropagates
    1/`size` of the loss, which is right only for gradients that all ranks compute in full.
    """
    modules = [module for path, module in model.named_modules() if path.endswith((".q_norm", ".k_norm"))]
    for path, dimension in split_dimensions(model).items():
        layer: Any = model.get_submodule(path)
        if hasattr(layer, "base_layer"):
            modules += [layer.lora_A, layer.lora_B] if dimension == COLUMN else [layer.lora_A]
    for parameter in nn.ModuleList(modules).parameters():
        if parameter.requires_grad:
            parameter.register_hook(lambda gradient: gradient * size)


def _separate_dropout(attention: Any, rank: int, device: torch.device) -> None:
    """Give each rank its own attention dropout masks, because the ranks hold different heads."""
    attend = attention.forward

    def forward(*inputs: Any, **options: Any) -> Any:
        with _seeded(int(_draw_seed()) + rank, device) if attention.training else nullcontext():
            return attend(*inputs, **options)

    attention.forward = forward


@contextmanager
def shared_randomness(parallel: TensorParallel, device: torch.device) -> Iterator[None]:
    """Make the ranks of a tensor-parallel group draw the same random numbers. Collective over the group.

    Router jitter would otherwise make their hidden states differ. Each rank keeps its own generator state outside
    the context, so checkpoints stay valid for any layout.
    """
    seed = _draw_seed().to(device)
    dist.broadcast(seed, group=parallel.group, group_src=0)
    with _seeded(int(seed), device):
        yield


def _draw_seed() -> torch.Tensor:
    return torch.randint(2**62, (1,))


@contextmanager
def _seeded(seed: int, device: torch.device) -> Iterator[None]:
    devices = [] if device.type == "cpu" else [device]
    with torch.random.fork_rng(devices, device_type=device.type):
        torch.default_generator.manual_seed(seed)
        if devices:
            torch.get_device_module(device).manual_seed(seed)
        yield
