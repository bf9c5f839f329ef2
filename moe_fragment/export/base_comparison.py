"""Compares the frozen weights with which a script trained against the files of its base model.

A script may merge an earlier adapter, edit or resize embeddings, load a state dict or cast its model. None of that
changes `_name_or_path`, so an export that trusted the name would write a model that was never trained.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from math import prod
from pathlib import Path
from typing import Any

import torch

from moe_fragment.checkpoint.format import BaseRecord
from moe_fragment.checkpoint.frozen_record import CHECKSUM_MODULUS, FrozenRecord, FrozenTensor, value_checksum
from moe_fragment.export.base import open_script_base
from moe_fragment.models.lora import base_name
from moe_fragment.models.pretrained.adapter import ADAPTER_CONFIG, BASE_PRESERVING_INITS
from moe_fragment.models.pretrained.loading import Pretrained
from moe_fragment.models.pretrained.multimodal import text_key
from moe_fragment.models.pretrained.tensors import open_safetensors
from moe_fragment.models.pretrained.weight_mapping import StoredWeights
from moe_fragment.schema import ConfigError

ADAPTER_WEIGHTS = "adapter_model.safetensors"


@dataclass
class BaseDifference:
    """How the frozen weights of a trained model differ from its base."""

    changed: list[str] = field(default_factory=list)
    """The tensors that have other values or another shape, by their names in the trained model."""
    casts: dict[str, torch.dtype] = field(default_factory=dict)
    """The dtype to which each merely rounded parameter was cast, by its name in the base model."""
    warnings: list[str] = field(default_factory=list)
    """Differences that no export can reproduce."""

    def describe_changed(self) -> str:
        """Say how many tensors differ. At least one must."""
        return f"{len(self.changed)} frozen tensor(s) differ from the base model, such as {_base_key(self.changed[0])}"


class BaseComparison:
    """Compares records with one base model. The first comparison of a tensor reads it whole; results are cached."""

    def __init__(self, base: Pretrained) -> None:
        self.base = base
        self._matches: dict[tuple[str, int, tuple[int, ...]], torch.dtype | None] = {}

    @cached_property
    def _weights(self) -> StoredWeights:
        return self.base.open_weights()

    def compare(self, records: Collection[FrozenRecord]) -> BaseDifference:
        """Compare the records of several clusters. Tensors that the base model does not have are skipped."""
        difference = BaseDifference()
        model = self._weights.model
        state = model.state_dict()
        for name, tensor in (item for record in records for item in record.tensors.items()):
            key = _base_key(name)
            if key not in state:
                continue
            identity = (key, tensor.checksum, tuple(tensor.experts))
            if identity not in self._matches:
                self._matches[identity] = self._match(key, tensor, state[key].shape)
            dtype = self._matches[identity]
            if dtype is None:
                difference.changed.append(name)
            elif dtype != torch.float32:
                difference.casts |= dict.fromkeys(self._weights.tied.get(key, [key]), dtype)
        difference.changed = sorted(set(difference.changed))
        if quantized := sorted({name for record in records for name in record.quantized}):
            difference.warnings.append(
                f"the script trained on quantized weights, such as {_base_key(quantized[0])}, which were not compared "
                "with the base model; only an adapter on a base that is quantized alike gives the trained model"
            )
        exact = {name for name, buffer in model.named_buffers() if buffer.dtype == torch.float32}
        if rounded := sorted(
            exact & {_base_key(name) for record in records for name in record.rounded_buffers}
        ):
            difference.warnings.append(
                f"the script's cast also rounded {rounded[0]}, which from_pretrained computes in fp32; cast the "
                "loaded model in the same way, or train a model from from_pretrained(dtype=...) without a cast"
            )
        return difference

    def _match(self, key: str, tensor: FrozenTensor, shape: torch.Size) -> torch.dtype | None:
        """Return the dtype to which the base's values must be rounded to give `tensor`, or None if there is none."""
        if list(shape[bool(tensor.experts) :]) != tensor.shape:
            return None
        for dtype in (torch.float32, torch.bfloat16, torch.float16):
            total = sum(
                value_checksum(values.to(dtype), offset) for offset, values in self._read(key, tensor)
            )
            if total % CHECKSUM_MODULUS == tensor.checksum:
                return dtype
        return None

    def _read(self, key: str, tensor: FrozenTensor) -> Iterator[tuple[int, torch.Tensor]]:
        if tensor.experts:
            offsets = (expert * prod(tensor.shape) for expert in tensor.experts)
            yield from zip(offsets, self._weights.read_matrices(key, tensor.experts), strict=True)
        elif (values := self._weights.read(key)) is not None:
            yield 0, values


class LiveBase:
    """The base model of a running script, which is opened on first use and never downloaded.

    Args:
        config: the trained model's configuration.
        record: identifies the base of a model from `FleetManager.build`.
    """

    def __init__(self, config: Mapping[str, Any], record: BaseRecord | None = None) -> None:
        self._config = config
        self._record = record
        self._comparison: BaseComparison | None = None

    def compare(self, records: Sequence[FrozenRecord]) -> BaseDifference | None:
        """Compare the frozen weights with the base model. Return None if no such model can be read."""
        try:
            if self._comparison is None:
                base = self._open(records[0].revision)
                if base is None or base.source.needs_download:
                    return None
                self._comparison = BaseComparison(base)
            return self._comparison.compare(records)
        except ConfigError, OSError:
            return None

    def _open(self, revision: str | None) -> Pretrained | None:
        if record := self._record:
            return Pretrained(
                record.name, record.overrides, revision=record.revision, legacy_layout=record.legacy_layout
            )
        name = self._config.get("_name_or_path")
        return open_script_base(name, self._config, revision) if name else None

    def describe_unreadable(self) -> BaseDifference:
        """Return what to tell the user of an adapter if `compare` has returned None."""
        if not self._config.get("_name_or_path"):
            return BaseDifference()
        warning = (
            "the frozen weights were not compared with the base model, which is unreadable or has other shapes; "
            "the adapter gives the trained model only on the weights that the script used"
        )
        return BaseDifference(warnings=[warning])


def _base_key(name: str) -> str:
    """Return the name that a tensor has in the text model of the base.

    The copy that `modules_to_save` leaves unused keeps its `original_module`, and thus matches nothing.
    """
    return text_key(base_name(name).replace(".token_adapter", ""))


def mark_adapter(directory: Path, difference: BaseDifference) -> list[str]:
    """Return warnings about the base of the adapter in `directory`, and remove the name of a wrong base.

    `AutoPeftModel` then fails, instead of applying the adapter to other weights.
    """
    warnings = []
    if difference.casts:
        dtype = next(iter(difference.casts.values()))
        warnings.append(
            f"the adapter was trained on the base model rounded to {dtype}; load the base in that dtype"
        )
    paths = sorted(directory.glob(ADAPTER_CONFIG)) or sorted(directory.glob(f"*/{ADAPTER_CONFIG}"))
    included = {_base_key(key.removeprefix("base_model.model.")) for key in _adapter_keys(paths)}
    missing = BaseDifference([name for name in difference.changed if _base_key(name) not in included])
    if not missing.changed:
        return warnings
    configs = {path: json.loads(path.read_bytes()) for path in paths}
    inits = [config.get("init_lora_weights", True) for config in configs.values()]
    if repeated := [init for init in inits if init not in BASE_PRESERVING_INITS]:
        consequence = (
            f"peft repeats init_lora_weights={repeated[0]!r} when it loads the adapter, which restores them only if "
            "that method is deterministic and nothing else changed them"
        )
    else:
        consequence = (
            f"the adapter gives the trained model only on those weights, so {ADAPTER_CONFIG} names no base"
        )
        for path, config in configs.items():
            config |= {"base_model_name_or_path": None, "revision": None}
            path.write_text(json.dumps(config, indent=2, sort_keys=True) + "\n", encoding="utf-8")
    remedy = "For the whole model, call fleet.save_model(directory, merge=True)"
    return [f"{missing.describe_changed()}; {consequence}. {remedy}", *warnings]


def _adapter_keys(configs: Iterable[Path]) -> list[str]:
    """Return the keys in the adapters' weight files. peft includes an embedding that was resized."""
    files = [path.with_name(ADAPTER_WEIGHTS) for path in configs]
    return [key for path in files if path.exists() for key in open_safetensors(path)]
