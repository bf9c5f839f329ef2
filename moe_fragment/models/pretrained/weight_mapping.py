"""Maps the tensors in a pretrained model's checkpoint files to the model's parameters, and back.

Most checkpoints store one tensor per expert and projection. The transformers library stacks and fuses these tensors
when it loads a model. This module applies the same conversions, but to one parameter at a time and only to the
requested experts. Missing tensors are detected from the file headers.

In this module, a *key* identifies a tensor in the files. A *name* identifies a parameter or buffer of the model.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from copy import copy, deepcopy
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from transformers import AutoModelForCausalLM
from transformers.conversion_mapping import get_model_conversion_mapping
from transformers.core_model_loading import (
    Interleave,
    Transpose,
    WeightConverter,
    WeightRenaming,
    dot_natural_key,
    rename_source_key,
    revert_weight_conversion,
)
from transformers.utils import logging

from moe_fragment.codecs.weight_quantization import quantize
from moe_fragment.models.meta_init import DeferredInit
from moe_fragment.models.pretrained.multimodal import text_key
from moe_fragment.models.pretrained.progress_bars import progress_bar_options
from moe_fragment.models.pretrained.published_experts import PublishedExperts, find_published_experts
from moe_fragment.models.pretrained.tensors import ByteReader, FileTensor, LazyTensor
from moe_fragment.models.pretrained.vocabulary import as_stored
from moe_fragment.wire_formats.blocks import BlockFormat, ScaledFormat, WeightFormat

_EXPERT = re.compile(r"\.experts\.(\d+)\.")


class _Header:
    """A placeholder that has the shape of a checkpoint tensor but none of its data.

    It lets `from_pretrained` build the model on the meta device without reading any weights.
    """

    def __init__(self, shape: Sequence[int]) -> None:
        self.shape = tuple(shape)

    def __getitem__(self, _: Any) -> _Header:
        return self

    def to(self, *, device: Any = None, dtype: torch.dtype | None = None) -> torch.Tensor:
        """Return a meta tensor of this shape."""
        return torch.empty(self.shape, dtype=dtype, device="meta")


@dataclass(frozen=True)
class TensorGroup:
    """Checkpoint tensors that are converted together (e.g. stacked), and the model parameters that they become."""

    target: str
    """Name of the first parameter that this group's tensors load into, which identifies the group in transformers."""
    keys: list[str]
    names: list[str]
    is_verbatim: bool
    """Whether the group is a single checkpoint tensor that loads unchanged into a single parameter."""
    is_converted_stack: bool = False
    """Whether the group is a single stack of matrices that are converted independently, such as Inkling's experts."""

    @property
    def is_separable(self) -> bool:
        """For a group of expert weights, whether each expert can be converted without the others."""
        has_key_per_expert = len(self.names) == 1 and all(map(_EXPERT.search, self.keys))
        return self.is_verbatim or self.is_converted_stack or has_key_per_expert


class StoredWeights:
    """Reads a pretrained model's weights from its checkpoint files on demand.

    Attributes:
        model: the model on the meta device. Only buffers that are absent from the files hold data.
        loading_info: the report of missing and unexpected keys from `from_pretrained`.
        groups: the sets of checkpoint tensors that are converted together, such as the experts of one layer.
            Unused tensors, such as those of a vision tower, are left out.

    Args:
        tensors: the checkpoint's tensors by key.
        multimodal: whether the model is the text model of a multimodal checkpoint.
        tie_copies: keep weights tied if the files have equal copies under both names.

    Raises:
        RuntimeError: the experts of a layer cannot be stacked.
    """

    def __init__(
        self,
        tensors: Mapping[str, LazyTensor],
        configuration: Any,
        *,
        attention: str,
        multimodal: bool,
        tie_copies: bool,
    ) -> None:
        self._tensors = tensors
        self._published: dict[str, PublishedExperts | None] = {}
        self._text_keys = {key: text_key(key) if multimodal else key for key in tensors}
        with torch.device("meta"):
            meta = AutoModelForCausalLM.from_config(configuration)
        # Qwen3-VL-MoE stores its stacks of experts transposed.
        flipped = {name: value.mT.shape for name, value in meta.named_parameters() if value.ndim == 3}
        self._transposed = {
            key
            for key, tensor in tensors.items()
            if multimodal
            and flipped.get(self._text_keys[key]) == tensor.shape
            and tensor.shape[1] != tensor.shape[2]
        }
        headers = {self._text_keys[key]: _Header(self._meta_tensor(key).shape) for key in tensors}
        by_name = {self._text_keys[key]: as_stored(tensor) for key, tensor in tensors.items()}
        for name, source in meta.all_tied_weights_keys.items():
            # Transformers cannot compare meta tensors, and would untie the two.
            if (
                tie_copies
                and {name, source} <= by_name.keys()
                and _are_copies(by_name[name], by_name[source])
            ):
                del headers[name]
        with (
            DeferredInit(draws=False),
            _silence_transformers(),
        ):  # missing tensors are reported, not initialized
            self.model, self.loading_info = type(meta).from_pretrained(
                None,
                config=configuration,
                state_dict=headers,
                dtype=torch.float32,
                attn_implementation=attention,
                ignore_mismatched_sizes=True,
                use_kernels=False,  # kernels are chosen for a device, and this model is on none
                output_loading_info=True,
            )
        self._state: Mapping[str, torch.Tensor] = self.model.state_dict()
        conversions = get_model_conversion_mapping(self.model)
        self._renamings = [rule for rule in conversions if isinstance(rule, WeightRenaming)]
        self._converters = [rule for rule in conversions if isinstance(rule, WeightConverter)]
        self.groups = list(self._find_groups())
        self._sources = {name: (name, group) for group in self.groups for name in group.names}
        tied: dict[int, list[str]] = defaultdict(list)
        for name, parameter in self.model.named_parameters(remove_duplicate=False):
            tied[id(parameter)].append(name)
        self.tied = {name: names for names in tied.values() if len(names) > 1 for name in names}
        """All names of each tied parameter; the files may use any of them."""
        for name, names in self.tied.items():
            for other in filter(self._sources.__contains__, names):
                self._sources.setdefault(name, self._sources[other])

    def read(self, name: str, rows: Sequence[int] | None = None) -> torch.Tensor | None:
        """Read the parameter or buffer `name` from the checkpoint, converted to the model's layout.

        For a parameter that stacks a layer's experts, `rows` selects the experts to read. Returns None if the
        checkpoint does not contain `name`.
        """
        if name not in self._sources:
            return None
        name, group = self._sources[name]
        keys, meta = group.keys, self._state[name]
        if rows is None:
            return self._convert(group.target, keys, self._tensor)[name].contiguous()
        if group.is_verbatim or not len(rows):
            stack = torch.empty(len(rows), *meta.shape[1:], dtype=meta.dtype)
            for position, expert in enumerate(rows):
                stack[position] = self._tensor(keys[0], meta.dtype, expert)
            return stack
        if group.is_converted_stack:

            def read_rows(key: str, dtype: torch.dtype) -> torch.Tensor:
                return torch.stack([self._tensor(key, dtype, expert) for expert in rows])

            return self._convert(group.target, keys, read_rows)[name]
        held: Sequence[int] = range(len(meta))
        experts = {key: int(match[1]) for key in keys if (match := _EXPERT.search(key))}
        if len(experts) == len(keys):  # one tensor per expert
            held = sorted(rows)
            keys = [key for key in keys if experts[key] in held]
        values = self._convert(group.target, keys, self._tensor)[name]
        return values if list(held) == list(rows) else values[[held.index(row) for row in rows]]

    def read_matrices(self, name: str, rows: Sequence[int]) -> Iterator[torch.Tensor]:
        """Yield the matrices of the experts `rows`. They are read one by one, unless a conversion needs the stack."""
        _, group = self._sources[name]
        batches: list[Sequence[int]] = [[expert] for expert in rows] if group.is_separable else [rows]
        for batch in batches:
            matrices = self.read(name, batch)
            assert matrices is not None
            yield from matrices

    def published_format(self, name: str) -> ScaledFormat | None:
        """Return the format of the expert parameter `name` in the checkpoint, or None if it is not quantized there.

        The format may differ between layers and projections. No weights are read.

        Raises:
            ConfigError: the parameter is quantized in a way that cannot be kept.
        """
        published = self._published_experts(name)
        return None if published is None else published.layout

    def read_payloads(self, name: str, rows: Sequence[int], layout: WeightFormat) -> torch.Tensor:
        """Read the experts `rows` of the parameter `name` as uint8 payloads [experts, bytes] on the CPU.

        With `published_format(name)` as `layout`, codes and scales are copied. With a `BlockFormat`, the stored values
        are quantized, so the bytes depend on neither the device nor the precision of a run.
        """
        size_bytes = layout.payload_bytes(self._state[name].shape[1:].numel())
        payloads = torch.empty(len(rows), size_bytes, dtype=torch.uint8, device="cpu")
        if isinstance(layout, BlockFormat):
            for position, matrix in enumerate(self.read_matrices(name, rows)):
                payloads[position] = quantize(matrix, layout)
            return payloads
        published = self._published_experts(name)
        assert published is not None, name
        assert published.layout == layout, name
        for position, expert in enumerate(rows):
            payloads[position] = published.read_payload(expert)
        return payloads

    def through(self, reader: ByteReader) -> StoredWeights:
        """Return the same weights, with all file reads made through `reader`."""
        weights = copy(self)
        weights._tensors = {key: tensor.through(reader) for key, tensor in self._tensors.items()}
        weights._published = {}
        return weights

    def to_stored(self, group: TensorGroup, values: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        """Convert model parameters to the keys and layout of the weight files. This is the inverse of `read`.

        `group` identifies the tensors that are converted together, and `values` holds its parameters by name.
        """
        if group.is_verbatim:
            stored = {group.keys[0]: values[group.target]}
        else:
            keys = {self._text_keys[key]: key for key in group.keys}
            stored = {
                keys.get(key, key): value
                for key, value in revert_weight_conversion(self.model, values).items()
            }
        return {key: self._orient(key, value) for key, value in stored.items()}

    def _published_experts(self, name: str) -> PublishedExperts | None:
        if name in self._published:
            return self._published[name]
        _, group = self._sources[name]
        by_pattern: dict[str | None, dict[str, LazyTensor]] = defaultdict(dict)
        for key in group.keys:
            by_pattern[self._target(key)[1]][key] = self._tensors[key]
        operations = [Transpose(1, 2)] if group.keys[0] in self._transposed else []
        patterns = list(by_pattern)
        if not group.is_verbatim:
            converter = self._converter(patterns[0])
            operations += converter.operations
            patterns.sort(key=converter.source_patterns.index)
        projections = [by_pattern[pattern] for pattern in patterns]
        shape = self._state[name].shape[1:]
        self._published[name] = find_published_experts(name, shape, projections, operations)
        return self._published[name]

    def _converter(self, pattern: str | None) -> Any:
        return next(rule for rule in self._converters if pattern in rule.source_patterns)

    def _find_groups(self) -> Iterator[TensorGroup]:
        by_target: dict[str, list[str]] = defaultdict(list)
        for key in sorted(self._tensors, key=dot_natural_key):
            by_target[self._target(key)[0]].append(key)
        for target, keys in by_target.items():
            if target in self._state:
                names = list(self._convert(target, keys, self._meta_tensor))
                _, pattern = self._target(keys[0])
                is_converted_stack = (
                    len(keys) == 1 and pattern is not None and self._converts_each_matrix(pattern)
                )
                yield TensorGroup(target, keys, names, pattern is None, is_converted_stack)

    def _converts_each_matrix(self, pattern: str) -> bool:
        return all(map(_keeps_experts_apart, self._converter(pattern).operations))

    def _orient(self, key: str, tensor: torch.Tensor) -> torch.Tensor:
        return tensor.mT if key in self._transposed else tensor

    def _tensor(self, key: str, dtype: torch.dtype, index: int | None = None) -> torch.Tensor:
        return self._orient(key, self._tensors[key].read(index)).to(dtype)

    def _meta_tensor(self, key: str, dtype: torch.dtype | None = None) -> torch.Tensor:
        return self._orient(key, torch.empty(self._tensors[key].shape, dtype=dtype, device="meta"))

    def _target(self, key: str) -> tuple[str, str | None]:
        """Find the model parameter that the checkpoint tensor `key` loads into.

        Returns the parameter's name and the pattern of the transformers `WeightConverter` that matches `key`, if any.
        If the tensor is split into several parameters, the first name is returned.
        """
        key, prefix = self._text_keys[key], self.model.base_model_prefix
        target, pattern = rename_source_key(key, self._renamings, self._converters, prefix, self._state)
        if target not in self._state and key in self._state:
            return rename_source_key(key, [], [], prefix, self._state)
        return target, pattern

    def _convert(
        self, target: str, keys: Sequence[str], read: Callable[[str, torch.dtype], torch.Tensor]
    ) -> dict[str, torch.Tensor]:
        """Convert checkpoint tensors to the model's layout, and return the results by parameter name.

        `keys` names the checkpoint tensors that make up the model parameter `target`. `read(key, dtype)` loads one
        checkpoint tensor.
        """
        conversion: Any = None
        for key in keys:
            _, pattern = self._target(key)
            if conversion is None and pattern is None:
                conversion = WeightRenaming(key, target)
            elif conversion is None:
                conversion = deepcopy(self._converter(pattern))
            conversion.add_tensor(target, key, pattern or key, partial(read, key, self._state[target].dtype))
        converted = conversion.convert(target, model=self.model, config=self.model.config)
        return {name: value[0] if isinstance(value, list) else value for name, value in converted.items()}


def _keeps_experts_apart(operation: Any) -> bool:
    """Return whether a conversion of transformers can be applied to a single expert of a stack."""
    if isinstance(operation, Interleave):
        return bool(operation.dim == 1)
    # This operation passes a single tensor through. Not every supported version of transformers has the class.
    return type(operation).__name__ == "Inkling2LoopDequantizeExperts"


def _are_copies(first: LazyTensor, second: LazyTensor) -> bool:
    """Return whether two checkpoint tensors appear to be equal.

    Only a sample of rows is compared, because a whole embedding can take gigabytes.
    """
    if not (isinstance(first, FileTensor) and isinstance(second, FileTensor)) or first.shape != second.shape:
        return False
    rows = range(0, first.shape[0], max(1, first.shape[0] // 256))
    return all(torch.equal(first.read(row), second.read(row)) for row in rows)


@contextmanager
def _silence_transformers() -> Iterator[None]:
    """Temporarily hide the progress bars and warnings of transformers.

    They would be misleading when `from_pretrained` is given only tensor shapes and reads no weights.
    """
    verbosity = logging.get_verbosity()
    logging.set_verbosity_error()
    try:
        with progress_bar_options(disable=True):
            yield
    finally:
        logging.set_verbosity(verbosity)
