"""Converts LoRA factors to a server's layout without changing their product.

SGLang and llama.cpp ignore peft's rank patterns, alpha patterns and rsLoRA. All factors are therefore padded with zeros
to one rank, and the scaling is folded into B.

Shape symbols in this module: E experts, I input features, O output features, R rank.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import torch
from torch.nn.functional import pad

from moe_fragment.export.finetuned import FineTunedModel
from moe_fragment.export.model_files import layer_of
from moe_fragment.export.serving.layouts import Layout

_FUSED = (
    ("q_proj", "k_proj", "v_proj"),
    ("q_a_proj", "kv_a_proj_with_mqa"),
    ("in_proj_qkv", "in_proj_z"),
    ("gate_proj", "up_proj"),
    ("gate_up_proj", "down_proj"),
)
"""Weights that servers compute in one layer. If one has an adapter, the others need factors too, which are zero."""

Factors = tuple[str, torch.Tensor, torch.Tensor]
"""A module's name in the adapter file, with its A and B."""


class ServerFactors:
    """The LoRA factors of a model, all with the same rank and a scaling of 1."""

    def __init__(self, model: FineTunedModel) -> None:
        assert model.adapters is not None
        self._model = model
        self._adapters = model.adapters.by_weight
        self._keys = {name: group.keys[0] for group in model.weights.groups for name in group.names}
        self.rank: int = max(model.saved[adapter.a].shape[-2] for adapter in self._adapters.values())
        fused = {sibling for name in self._adapters for sibling in _fused_with(name)}
        self._weights = sorted(self._adapters.keys() | (fused & self._keys.keys()))

    def outlines(self, layout: Layout) -> Iterator[Factors]:
        """Yield the same as `read`, as meta tensors."""
        return self._convert(layout, self._model.saved.__getitem__, "meta")

    def read(self, layout: Layout) -> Iterator[Factors]:
        """Yield the factors of every module, reading one weight's adapter at a time."""
        return self._convert(layout, self._model.read_saved, "cpu")

    def _convert(self, layout: Layout, read: Callable[[str], torch.Tensor], device: str) -> Iterator[Factors]:
        for name in self._weights:
            if adapter := self._adapters.get(name):
                a = read(adapter.a)
                b = read(adapter.b) * adapter.scaling
            else:
                a, b = self._empty_factors(name, device)
            missing = self.rank - a.shape[-2]
            a = pad(a, (0, 0, 0, missing))
            b = pad(b, (0, missing))
            if a.ndim == 3:
                yield from self._pack_experts(name, a, b, layout)
            else:
                yield self._keys[name].removesuffix(".weight"), a, b

    def _empty_factors(self, name: str, device: str) -> tuple[torch.Tensor, torch.Tensor]:
        """Return factors of rank 0 for a weight without an adapter."""
        weight = self._model.weights.model.get_parameter(name)
        if getattr(self._module_of(name), "is_transposed", False):
            weight = weight.mT
        *experts, outputs, inputs = weight.shape
        a = torch.zeros(*experts, 0, inputs, device=device)
        b = torch.zeros(*experts, outputs, 0, device=device)
        return a, b

    def _pack_experts(
        self, name: str, a_ERI: torch.Tensor, b_EOR: torch.Tensor, layout: Layout
    ) -> Iterator[Factors]:
        path = f"{layer_of(self._keys[name])}.{layout.experts}"
        is_down = name.endswith(".down_proj")
        if layout.packing == "peft":
            module = path if is_down else f"{path}.base_layer"
            yield module, a_ERI.flatten(0, 1), b_EOR.permute(1, 2, 0).flatten(1)
            return
        gate, up, down = layout.projections
        if is_down:
            parts = {down: b_EOR}
        elif self._module_of(name).is_concatenated:
            parts = dict(zip((gate, up), b_EOR.chunk(2, dim=1), strict=True))
        else:
            parts = {gate: b_EOR[:, 0::2], up: b_EOR[:, 1::2]}
        for projection, part_EOR in parts.items():
            if layout.packing == "stacked":
                yield f"{path}.{projection}", a_ERI, part_EOR
                continue
            for expert, (a_RI, b_OR) in enumerate(zip(a_ERI, part_EOR, strict=True)):
                yield f"{path}.{expert}.{projection}", a_RI, b_OR

    def _module_of(self, name: str) -> torch.nn.Module:
        module: torch.nn.Module = self._model.weights.model.get_submodule(name.rpartition(".")[0])
        return module


def _fused_with(name: str) -> list[str]:
    """Return the names of the weights that a server may fuse with this one. The model need not have them."""
    suffix = ".weight" if name.endswith(".weight") else ""
    parent, _, leaf = name.removesuffix(suffix).rpartition(".")
    return [f"{parent}.{sibling}{suffix}" for group in _FUSED if leaf in group for sibling in group]
