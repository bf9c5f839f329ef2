"""Opens a pretrained model: its configuration with the recipe's overrides, and its weights."""

from __future__ import annotations

import gc
import math
import re
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from copy import deepcopy
from functools import cached_property
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM
from transformers.utils import cached_file

import moe_fragment.models.register  # noqa: F401 (registers the model type)
from moe_fragment.models.attention.decoder import attention_implementation
from moe_fragment.models.build_failure import describe_missing_field
from moe_fragment.models.materialize import materialize
from moe_fragment.models.pretrained.adapter import StoredAdapter
from moe_fragment.models.pretrained.completeness import check_complete
from moe_fragment.models.pretrained.config import Json, apply_overrides, parse_config, text_section
from moe_fragment.models.pretrained.conversions import reads_separate_experts
from moe_fragment.models.pretrained.multimodal import text_config, text_key
from moe_fragment.models.pretrained.quantized import dequantize
from moe_fragment.models.pretrained.source import HeadersUnavailableError, Source
from moe_fragment.models.pretrained.tensors import (
    FileTensor,
    LazyTensor,
    TensorMismatchError,
    fingerprint,
    open_tensors,
    unread_tensors,
)
from moe_fragment.models.pretrained.vocabulary import can_grow, grow_vocabulary
from moe_fragment.models.pretrained.weight_mapping import StoredWeights
from moe_fragment.schema import ConfigError
from moe_fragment.settings.model import LoraLayout
from moe_fragment.wire_formats.quantization_config import check_quantization, take_quantization

GENERATION = "generation_config.json"


class _MissingFieldError(Exception):
    """A configuration leaves a field unset that its model needs."""


class Pretrained:
    """A pretrained model. Construction reads only `config.json` and `hf_quant_config.json`.

    Args:
        name: a local directory or a Hugging Face Hub model ID.
        overrides: changes to `config.json`, from the recipe's `model.config`. A larger `vocab_size` adds rows to the
            embedding and the LM head.
        revision: the Hub commit. Defaults to the latest.
        legacy_layout: build the model as moe_fragment 0.1 did, to resume runs of that release. All parts of a
            multimodal model are then trained. Tied weights stay untied if the checkpoint stores them as two tensors.

    Raises:
        ConfigError: the model cannot be read or an override is invalid. Any method can raise this error.
    """

    def __init__(
        self,
        name: str,
        overrides: Mapping[str, Any] | None = None,
        *,
        revision: str | None = None,
        legacy_layout: bool = False,
    ) -> None:
        self.name, self.overrides, self.legacy_layout = name, dict(overrides or {}), legacy_layout
        self.lora_layout = LoraLayout()
        """The layout of the LoRA parameters that a run adds to this model."""
        self.adapter: StoredAdapter | None = None
        """The adapter that a run continues on this model."""
        with self._loading():
            self.source = Source.locate(name, revision)
            content = self.source.read_config()
            self.quantization: Json = take_quantization(content) or self.source.read_modelopt_declaration()
            if self.quantization:
                check_quantization(self.quantization)
            self.is_multimodal = not legacy_layout and text_section(content) is not content
            self._original = self._parse(content)
        try:
            self.config_json = apply_overrides(content, self.overrides)
            """The whole `config.json`, with overrides and without quantization."""
            self.config = self._parse(self.config_json)
            """The transformers configuration of the model that is trained."""
            if self.overrides:
                self._check_shapes_are_kept(content)
        except ConfigError:
            raise
        except Exception as error:  # each family validates its fields in its own way
            raise ConfigError(f"model.config: {' '.join(str(error).split())}") from None

    @property
    def vocab_size(self) -> int:
        """The number of rows in the embedding, including added ones."""
        return int(self.config.get_text_config(decoder=True).vocab_size)

    @property
    def new_token_ids(self) -> range:
        """The tokens for which the checkpoint has no rows."""
        return range(self._original.get_text_config(decoder=True).vocab_size, self.vocab_size)

    @cached_property
    def tensors(self) -> dict[str, LazyTensor]:
        """All tensors of the checkpoint by key, dequantized and with rows for `new_token_ids`."""
        return self._decode(self._stored)

    @cached_property
    def dtype(self) -> torch.dtype:
        """The dtype of most unquantized weights; `config.json` often omits or misstates it."""
        return _common_dtype(self._stored)

    @cached_property
    def fingerprint(self) -> str:
        """A hash that identifies the weights independently of their path and sharding."""
        with self._loading():
            return fingerprint(self._stored)

    def is_cut(self, key: str) -> bool:
        """Return whether an override of `num_hidden_layers` removes this tensor."""
        kept = self.overrides.get("num_hidden_layers")
        if kept is None or kept == self._original.get_text_config(decoder=True).num_hidden_layers:
            return False
        layer = re.match(r"(?:\w+\.)?layers\.(\d+)\.", text_key(key))
        return bool(re.match(r"(model\.)?mtp", key) or (layer and int(layer[1]) >= kept))

    def open_weights(self, attention: str = "eager") -> StoredWeights:
        """Build the model on the meta device, and check that the pretrained checkpoint has every model tensor."""
        return self._map_to_model(self.tensors, attention)

    def check_weights(self) -> StoredWeights:
        """Do all that `open_weights` does without downloading weights. The result cannot read those on the Hub.

        Raises:
            HeadersUnavailableError: the files are not here, and their headers cannot be read from the Hub.
        """
        with self._loading():
            if not self.source.needs_download:
                return self.open_weights()
            with _paused_collector():
                stored = unread_tensors(self.source.read_hub_headers())
        return self._map_to_model(self._decode(stored), "eager")

    def _decode(self, stored: Mapping[str, LazyTensor]) -> dict[str, LazyTensor]:
        with self._loading(), _paused_collector():
            tensors = dequantize(stored, self.quantization, _common_dtype(stored))
            return grow_vocabulary(tensors, self.new_token_ids)

    def _map_to_model(self, tensors: Mapping[str, LazyTensor], attention: str) -> StoredWeights:
        with self._loading(), _paused_collector():
            weights = StoredWeights(
                {key: tensor for key, tensor in tensors.items() if not self.is_cut(key)},
                deepcopy(self.config),
                attention=attention_implementation(self.config, attention),
                multimodal=self.is_multimodal,
                tie_copies=not self.legacy_layout,
                always_fuse=self._needs_fused_experts(),
            )
            check_complete(weights)
        weights.model.config.name_or_path = self.name
        return weights

    def _needs_fused_experts(self) -> bool:
        """Return whether transformers loads the whole multimodal model, and thus an export, only with fused experts."""
        if not self.is_multimodal:
            return False
        whole = parse_config(self.config_json)
        return not reads_separate_experts([whole.model_type, whole.text_config.model_type])

    @cached_property
    def _stored(self) -> dict[str, FileTensor]:
        with self._loading():
            files = self.source.weight_files()
            with _paused_collector():
                return open_tensors(files)

    def _parse(self, content: Json) -> Any:
        config = parse_config(content)
        config = text_config(config) if self.is_multimodal else config
        config.name_or_path = self.name
        return config

    def _check_shapes_are_kept(self, content: Json) -> None:
        after = _shapes(self.config)
        try:
            before = _shapes(self._original)
        except _MissingFieldError:
            # The overrides supply the field. Only the weight files can show that its value is wrong.
            supplied = {
                field: value
                for field, value in self.overrides.items()
                if getattr(self._original, field, None) is None
            }
            self._original = self._parse(apply_overrides(content, supplied))
            before = _shapes(self._original)
        if self.new_token_ids:
            before = self._grow_shapes(before)
        for name in before | after:
            if before.get(name) != after.get(name) and not self.is_cut(name):
                raise ConfigError(
                    f"model.config: overriding {', '.join(self.overrides)} changes the shape of {name} from "
                    f"{before.get(name, 'absent')} to {after.get(name, 'absent')}; with model.pretrained, remove "
                    "the fields that change tensor shapes"
                )

    def _grow_shapes(self, shapes: dict[str, list[int]]) -> dict[str, list[int]]:
        """Return the stored `shapes` with rows for the new tokens, or raise `ConfigError` if the model cannot grow."""
        new = self.new_token_ids
        resized = deepcopy(self._original)
        text = resized.get_text_config(decoder=True)
        text.vocab_size = new.stop
        grown = _shapes(resized)
        obstacles = [
            name
            for name, shape in shapes.items()
            if shape != grown[name] and not can_grow(name, shape, new.start)
        ]
        obstacles += [name for name in shapes if "embed_tokens_per_layer" in name]
        if getattr(text, "unpadded_vocab_size", None):
            obstacles.append("unpadded_vocab_size")
        if obstacles:
            raise self._error(
                f"cannot grow from {new.start} to {new.stop} tokens, because {obstacles[0]} also depends on the "
                "vocabulary; rename reserved tokens in data.tokenizer instead of adding tokens"
            )
        return grown

    def _error(self, problem: str) -> ConfigError:
        return ConfigError(f"model.pretrained: {self.name!r} {problem}")

    @contextmanager
    def _loading(self) -> Iterator[None]:
        try:
            yield
        except ConfigError, HeadersUnavailableError:
            raise
        except TensorMismatchError as error:
            raise self._error(str(error)) from None
        except Exception as error:  # the readers raise many exception types for a damaged file
            reason = (str(error).strip() or type(error).__name__).splitlines()[0]
            raise self._error(f"cannot be loaded ({reason})") from None


@contextmanager
def _paused_collector() -> Iterator[None]:
    """Suspend garbage collection, which would take a third of the time for describing 200,000 tensors."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


def _common_dtype(stored: Mapping[str, LazyTensor]) -> torch.dtype:
    elements = Counter({torch.bfloat16: 0})
    for key, tensor in stored.items():
        is_scale = "_scale" in key or key.endswith(".scale")
        if not is_scale and tensor.dtype.is_floating_point and tensor.dtype.itemsize > 1:
            elements[tensor.dtype] += math.prod(tensor.shape)
    return elements.most_common(1)[0][0]


def _shapes(config: Any) -> dict[str, list[int]]:
    try:
        with torch.device("meta"):
            model = AutoModelForCausalLM.from_config(deepcopy(config), attn_implementation="eager")
    except TypeError as error:
        if problem := describe_missing_field(config, error):
            raise _MissingFieldError(problem) from None
        raise
    return {name: list(tensor.shape) for name, tensor in model.state_dict().items()}


def load_weights(pretrained: str, *, attention: str, overrides: Mapping[str, Any] | None = None) -> Any:
    """Load a complete pretrained model in fp32 on the CPU."""
    weights = Pretrained(pretrained, overrides).open_weights(attention)
    materialize(weights.model, weights, device=torch.device("cpu"), dtype=torch.float32)
    return weights.model


def generation_settings(pretrained: str | None, revision: str | None = None) -> bytes | None:
    """Return a pretrained model's unmodified `generation_config.json`, or None if it has none."""
    if pretrained is None:
        return None
    path = cached_file(
        pretrained,
        GENERATION,
        revision=revision,
        _raise_exceptions_for_missing_entries=False,
        _raise_exceptions_for_connection_errors=False,
    )
    return Path(path).read_bytes() if path else None
