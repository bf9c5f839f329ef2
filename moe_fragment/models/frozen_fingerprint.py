"""Identifies the weights that a training script keeps frozen, which its checkpoints omit."""

from __future__ import annotations

import hashlib

import torch
from torch import nn

from moe_fragment.models.materialize import Weights

_SAMPLE = 1024
"""The number of evenly spaced values that stand for a parameter."""


class FrozenFingerprint:
    """Samples the parameters of `model` while it still has all experts, so that all clusters get the same result.

    Parameters on the meta device are read from `weights`, one at a time.
    """

    def __init__(self, model: nn.Module, weights: Weights | None = None) -> None:
        self._samples: list[tuple[nn.Module, str, bytes]] = []
        full_names = {parameter: name for name, parameter in model.named_parameters()}
        for module in model.modules():
            for name, parameter in module.named_parameters(recurse=False):
                values: torch.Tensor | None = parameter
                if parameter.is_meta:
                    values = None if weights is None else weights.read(full_names[parameter])
                if values is not None:
                    self._samples.append((module, name, _hash_sample(values)))

    def compute(self) -> str:
        """Return `Identity.base` for the parameters that are frozen by now, or an empty string if none is."""
        frozen = [
            digest
            for module, name, digest in self._samples
            if not getattr(getattr(module, name, None), "requires_grad", True)
        ]
        return f"frozen:{hashlib.blake2b(b''.join(frozen), digest_size=8).hexdigest()}" if frozen else ""


def _hash_sample(parameter: torch.Tensor) -> bytes:
    values = parameter.detach().reshape(-1)
    stride = (len(values) // _SAMPLE) | 1  # an odd stride does not stay in one column
    # Rounding makes a model that is loaded in fp32 equal to the same model in bf16.
    sample = values[::stride].to("cpu", torch.bfloat16).contiguous()
    return hashlib.blake2b(sample.view(torch.int16).numpy().tobytes(), digest_size=8).digest()
