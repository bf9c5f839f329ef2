"""Opens the files of a LoRA adapter in peft's format, and refuses the variants that are not plain LoRA."""

from __future__ import annotations

import hashlib
import json
import math
import re
import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from typing import Annotated, Any

from pydantic import BaseModel, Field, ValidationError
from safetensors import safe_open

from moe_fragment.models.pretrained.source import MissingDirectoryError, Source
from moe_fragment.models.pretrained.tensors import FileTensor, fingerprint, open_tensors
from moe_fragment.schema import ConfigError, explain
from moe_fragment.wire_formats.weight_files import read_json

ADAPTER_CONFIG = "adapter_config.json"
ADAPTER_WEIGHTS = ("adapter_model.safetensors", "adapter_model.bin")
MERGE_ADVICE = (
    "merge it into its base model in fp32 with peft's merge_and_unload(), and start from that model"
)
BASE_PRESERVING_INITS = (True, False, "gaussian", "orthogonal", "eva")
"""LoRA initializations that leave the base weights unchanged, unlike PiSSA, OLoRA or LoftQ."""
_VARIANTS = (
    "use_dora",
    "use_qalora",
    "use_bdlora",
    "lora_bias",
    "layer_replication",
    "alora_invocation_tokens",
    "arrow_config",
    "kasa_config",
    "monteclora_config",
)
"""Fields of `peft.LoraConfig` with which a layer computes something other than `W + scaling * B @ A`."""

_Alpha = Annotated[float, Field(gt=0, allow_inf_nan=False)]


class AdapterConfig(BaseModel):
    """The fields of `adapter_config.json` that decide what a plain LoRA adapter computes, with peft's defaults."""

    base_model_name_or_path: str | None = None
    revision: str | None = None
    peft_version: str | None = None
    r: int = 8
    lora_alpha: _Alpha = 8
    use_rslora: bool = False
    rank_pattern: dict[re.Pattern[str], int] | None = None
    alpha_pattern: dict[re.Pattern[str], _Alpha] | None = None
    target_parameters: list[str] | None = None
    trainable_token_indices: list[int] | dict[str, list[int]] | None = None


class TrainingRecord(BaseModel):
    """What this package's exports record about the model that an adapter was trained on."""

    base_fingerprint: str | None = None
    config: dict[str, Any] = {}
    expert_quantization: str | None = None


class StoredAdapter:
    """A LoRA adapter in a directory or on the Hugging Face Hub. Only the headers of its weights are read.

    Raises:
        ConfigError: the adapter cannot be read, or is not plain LoRA.
    """

    def __init__(self, name: str, revision: str | None = None) -> None:
        self.name = name
        with self._loading():
            self.source = Source.locate(name, revision, marker=ADAPTER_CONFIG)
            fields = read_json(self.source.directory / ADAPTER_CONFIG)
            self._check_plain_lora(fields)
            self.config = AdapterConfig.model_validate(fields)

    @cached_property
    def tensors(self) -> dict[str, FileTensor]:
        """The tensors by key, without peft's prefix and without the adapter's name."""
        with self._loading():
            stored = open_tensors([self._weight_file])
        return {
            re.sub(r"^base_model\.model\.|(?<=\.lora_[AB])\.[^.]+(?=\.weight$)", "", key): tensor
            for key, tensor in stored.items()
        }

    @cached_property
    def record(self) -> TrainingRecord:
        """How the adapter was trained. The record is empty for the adapters of other tools."""
        with self._loading():
            if self._weight_file.suffix != ".safetensors":
                return TrainingRecord()
            with safe_open(self._weight_file, framework="pt") as file:
                return TrainingRecord.model_validate_json((file.metadata() or {}).get("moe_fragment", "{}"))

    @cached_property
    def fingerprint(self) -> str:
        """A hash that identifies the weights and their scaling, independently of their path."""
        scaling = self.config.model_dump(
            mode="json", include={"r", "lora_alpha", "use_rslora", "alpha_pattern", "trainable_token_indices"}
        )
        with self._loading():
            content = json.dumps([fingerprint(self.tensors), scaling], sort_keys=True)
        return hashlib.sha256(content.encode()).hexdigest()[:32]

    @property
    def token_ids(self) -> set[int]:
        """The tokens whose rows of the embedding or the LM head the adapter holds."""
        indices = self.config.trainable_token_indices or []
        return (
            {index for ids in indices.values() for index in ids}
            if isinstance(indices, dict)
            else set(indices)
        )

    def scaling(self, module: str, rank: int) -> float:
        """Return the number by which peft multiplies the output of the adapter of `module`, which has `rank`."""
        config = self.config
        expected = _by_pattern(config.rank_pattern, module, config.r)
        if rank != expected:
            raise self.error(f"has the rank {rank} in {module}, but its {ADAPTER_CONFIG} says {expected}")
        alpha = _by_pattern(config.alpha_pattern, module, config.lora_alpha)
        return alpha / (math.sqrt(rank) if config.use_rslora else rank)

    def error(self, problem: str) -> ConfigError:
        """Return the error for a `problem`, which continues a sentence whose subject is the adapter."""
        return ConfigError(f"model.adapter: {self.name!r} {problem}")

    @cached_property
    def _weight_file(self) -> Path:
        path = next(filter(None, map(self.source.find, ADAPTER_WEIGHTS)), None)
        if path is None:
            raise self.error(f"has no {ADAPTER_WEIGHTS[0]}")
        return path

    def _check_plain_lora(self, fields: dict[str, Any]) -> None:
        if (method := fields.get("peft_type")) != "LORA":
            raise self.error(f"has peft_type {method!r}, but only LoRA can be continued; {MERGE_ADVICE}")
        if variant := next(filter(fields.get, _VARIANTS), None):
            raise self.error(f"uses {variant}, but only plain LoRA can be continued; {MERGE_ADVICE}")
        if (initialization := fields.get("init_lora_weights", True)) not in BASE_PRESERVING_INITS:
            raise self.error(
                f"uses init_lora_weights={initialization!r}, which changes the base weights; {MERGE_ADVICE}"
            )

    @contextmanager
    def _loading(self) -> Iterator[None]:
        try:
            yield
        except ConfigError:
            raise
        except ValidationError as error:
            raise self.error(f"has an invalid configuration: {explain(error, '')}") from None
        except MissingDirectoryError:
            raise self.error(
                "is not a directory. If it held an earlier run's adapter, write that again with `moe-fragment export "
                f"RUN --step STEP --adapter --out {shlex.quote(self.name)}`"
            ) from None
        except Exception as error:  # the readers and the hub client raise many exception types
            reason = (str(error).strip() or type(error).__name__).splitlines()[0]
            raise self.error(f"cannot be loaded ({reason})") from None


def _by_pattern(patterns: dict[re.Pattern[str], Any] | None, module: str, default: float) -> float:
    """Return the value of the first pattern that matches the last components of `module`, as peft does."""
    values = (
        value
        for pattern, value in (patterns or {}).items()
        if re.match(rf"(.*\.)?({pattern.pattern})$", module)
    )
    return float(next(values, default))
