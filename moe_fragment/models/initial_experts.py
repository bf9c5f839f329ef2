"""Access to the weights that the routed experts had before training.

A cluster can use these weights later to build read-only copies of other clusters' experts.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from typing import Any

import torch

from moe_fragment.models.materialize import Weights
from moe_fragment.models.moe_layers import expert_layers
from moe_fragment.models.peft_support import unwrap_peft
from moe_fragment.models.pretrained.loading import Pretrained
from moe_fragment.schema import ConfigError

_SAMPLE = 64
"""The number of values per expert parameter that identify a script's pretrained weights."""


class InitialExperts:
    """Reads the weights that any expert had before training.

    Create this reader while `model` still has all experts. Later, `moe_fragment.fragment()` removes the experts that
    belong to other clusters.

    Args:
        weights: where to read expert weights that are not kept in memory.
        is_pretrained: whether the weights come from a trained model rather than from random initialization.
        keep: whether to hold the model's expert weights in CPU memory until `release()` is called. Parameters on the
            meta device are skipped.
    """

    def __init__(
        self, model: Any, weights: Weights | None, *, is_pretrained: bool, keep: bool = True
    ) -> None:
        self._weights, self._is_pretrained = weights, is_pretrained
        self._tensors = {
            name: stack.cpu() for name, stack in _stacks(model).items() if keep and not stack.is_meta
        }

    @staticmethod
    def of_loaded(model: Any, *, keep: bool) -> InitialExperts:
        """Create an `InitialExperts` reader for a model that is already loaded.

        If the model came from pretrained files, expert weights are reread from those files on demand. If `keep` is
        True, the reader also holds the expert weights in CPU memory.
        """
        weights = _ReopenedWeights(model) if model.config.name_or_path else None
        return InitialExperts(model, weights, is_pretrained=weights is not None, keep=keep)

    @property
    def is_pretrained(self) -> bool:
        """Whether the initial expert weights come from the readable files of a trained model."""
        return self._is_pretrained and self._can_load

    @property
    def _can_load(self) -> bool:
        return (
            self._weights.is_readable()
            if isinstance(self._weights, _ReopenedWeights)
            else self._weights is not None
        )

    @property
    def is_available(self) -> bool:
        """Whether the initial expert weights are in memory or can be loaded."""
        return bool(self._tensors) or self._can_load

    def read(self, name: str, experts: Sequence[int]) -> torch.Tensor:
        """Return the initial values of the parameter `name` for the expert ids in `experts`.

        The result has one expert per index of dimension 0. A quantized projection is returned as the uint8 payloads
        that its owner holds. Raise `ConfigError` if the values cannot be read.
        """
        if name in self._tensors:
            return self._tensors[name][list(experts)]
        values = None if self._weights is None else self._weights.read(name, experts)
        if values is None:
            raise ConfigError(
                f"cannot reload the initial values of expert parameter {name}: no copy is in memory, and the "
                "model was not loaded from files"
            )
        return values

    def release(self) -> None:
        """Free the parameters that were kept in memory."""
        self._tensors = {}


class _ReopenedWeights:
    """Rereads expert weights from the files that `from_pretrained` loaded the model from.

    The constructor saves the first few values of each expert. Every read is compared with those values, to detect files
    that do not match the model.
    """

    def __init__(self, model: Any) -> None:
        self._name, self._revision = model.config.name_or_path, getattr(model.config, "_commit_hash", None)
        self._samples = {name: _sample(stack) for name, stack in _stacks(model).items() if not stack.is_meta}

    @cached_property
    def _files(self) -> Weights:
        base = Pretrained(self._name, revision=self._revision)
        if base.source.needs_download:
            raise ConfigError(f"the weights of {self._name} are not in this machine's Hugging Face cache")
        return base.open_weights()

    def is_readable(self) -> bool:
        """Return whether the pretrained files can be read and match the model's initial expert weights.

        They do not match if the model was randomly initialized from a pretrained model's configuration.
        """
        try:
            return any(self.read(name, [0]) is not None for name in self._samples)
        except ConfigError:
            return False

    def read(self, name: str, rows: Sequence[int] | None = None) -> torch.Tensor | None:
        values, sample = self._files.read(name, rows), self._samples.get(name)
        if values is None or sample is None or not torch.equal(_sample(values), sample[list(rows or ())]):
            raise ConfigError(
                f"cannot reload the initial values of {name}: the weight files of {self._name} do not match "
                "the model that the training script loaded"
            )
        return values


def _stacks(model: Any) -> dict[str, torch.Tensor]:
    layers = expert_layers(unwrap_peft(model))
    return {f"{layer.name}.{name}": stack.detach() for layer in layers for name, stack in layer.stacked()}


def _sample(stack: torch.Tensor) -> torch.Tensor:
    return stack.flatten(1)[:, :_SAMPLE].to("cpu", torch.bfloat16, copy=True)
