"""Loads the frozen routed experts of a pretrained model in a quantized format (QLoRA, arXiv:2305.14314).

A quantized projection is a plain attribute of its experts module, neither a parameter nor a buffer. DeepSpeed, DDP and
FSDP therefore never cast, broadcast or shard it, and state dicts omit it. Biases and LoRA factors remain parameters.

Every copy of an expert is read from the pretrained files and quantized on the CPU. Its bytes are thus the same for its
owner, for a replica and after a restart, whatever the accelerator and the precision of training.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import nn

from moe_fragment.experts.frozen import PROJECTIONS
from moe_fragment.experts.quantized_weight import QuantizedWeight
from moe_fragment.models.moe_layers import ExpertLayer, expert_layers
from moe_fragment.models.pretrained.tensors import ByteReader
from moe_fragment.models.pretrained.weight_mapping import StoredWeights
from moe_fragment.schema import ConfigError
from moe_fragment.settings.model import ExpertQuantization
from moe_fragment.settings.replica_formats import BLOCK_FORMATS
from moe_fragment.wire_formats.blocks import WeightFormat


@dataclass(frozen=True)
class QuantizedExperts:
    """The weights of a pretrained model whose routed experts stay quantized."""

    stored: StoredWeights
    formats: Mapping[str, WeightFormat]
    """The format of each quantized projection, by parameter name."""

    @staticmethod
    def of(stored: StoredWeights, quantization: ExpertQuantization) -> QuantizedExperts:
        """Choose the formats, without reading any weights. `native` skips the experts that were published unquantized.

        Raises:
            ConfigError: `quantization` is `native`, but the checkpoint has no quantized experts that can be kept.
        """
        names = [name for name, _, _ in _projections(stored.model)]
        if quantization != "native":
            return QuantizedExperts(stored, dict.fromkeys(names, BLOCK_FORMATS[quantization]))
        formats = {name: layout for name in names if (layout := stored.published_format(name)) is not None}
        if not formats:
            raise not_quantized_error(stored.model.config.name_or_path)
        return QuantizedExperts(stored, formats)

    def read(self, name: str, rows: Sequence[int] | None = None) -> torch.Tensor | None:
        """Return the experts `rows` of a quantized projection as uint8 payloads, and any other tensor as values."""
        if name not in self.formats:
            return self.stored.read(name, rows)
        assert rows is not None, f"{name} must be read by expert"
        return self.stored.read_payloads(name, rows, self.formats[name])

    def through(self, reader: ByteReader) -> QuantizedExperts:
        """Return the same weights, with all file reads made through `reader`."""
        return replace(self, stored=self.stored.through(reader))

    def load(self, model: Any, device: torch.device) -> None:
        """Replace the projections of the experts that `model` holds by quantized weights, unless that was done."""
        fragmented = getattr(model, "fragmented", None)
        for name, layer, parameter in _projections(model):
            if name not in self.formats:
                continue
            experts = range(len(parameter)) if fragmented is None else fragmented.held(layer)
            layout = self.formats[name]
            payloads = self.stored.read_payloads(name, experts, layout).to(device)
            attribute = name.rpartition(".")[2]
            delattr(layer.module, attribute)
            setattr(layer.module, attribute, QuantizedWeight(payloads, layout, parameter.shape[1:]))


def check_frozen_experts(model: Any) -> None:
    """Raise `ConfigError` if a projection of the routed experts is trainable, and thus cannot be quantized."""
    for name, _, parameter in _projections(model):
        if parameter.requires_grad:
            raise ConfigError(
                f"model.expert_quantization: quantized experts cannot be trained, but model.freeze does not cover "
                f"{name}; add `experts` to model.freeze"
            )


def not_quantized_error(pretrained: str) -> ConfigError:
    """Return the error for `expert_quantization: native` with a checkpoint that has nothing to keep."""
    return ConfigError(
        f"model.expert_quantization: native keeps a checkpoint's own quantization, but the routed experts of "
        f"{pretrained!r} are not quantized; use int8 or int4"
    )


def _projections(model: Any) -> Iterator[tuple[str, ExpertLayer, nn.Parameter]]:
    """Yield the name, layer and value of each weight matrix of the routed experts that is still a parameter."""
    for layer in expert_layers(model, may_have_none=True):
        for attribute, parameter in layer.stacked():
            if attribute in PROJECTIONS:
                yield f"{layer.name}.{attribute}", layer, parameter
