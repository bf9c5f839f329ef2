"""Maps the tensors in a pretrained model's checkpoint files to the model's parameters, and back.

Most checkpoints store one tensor per expert and projection. The transformers library stacks and fuses these tensors
when it loads a model. This module applies the same conversions, but to one parameter at a time and only to the
requested experts. Missing tensors are detected from the file headers.

In this module, a *key* identifies a tensor in the files. A *name* identifies a parameter or buffer of the model.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from copy import copy
from dataclasses import dataclass
from typing import Any

import torch
from transformers import AutoModelForCausalLM
from transformers.core_model_loading import (
    Concatenate,
    Interleave,
    MergeModulelist,
    Transpose,
    dot_natural_key,
    revert_weight_conversion,
)
from transformers.utils import logging

from moe_fragment.codecs.weight_quantization import quantize
from moe_fragment.models.meta_init import DeferredInit
from moe_fragment.models.pretrained.checkpoint_layout import fuse_experts, stacked_shapes
from moe_fragment.models.pretrained.conversions import Conversions
from moe_fragment.models.pretrained.expert_tensors import EXPERT, FusedExperts, by_expert
from moe_fragment.models.pretrained.progress_bars import progress_bar_options
from moe_fragment.models.pretrained.published_experts import PublishedExperts, find_published_experts
from moe_fragment.models.pretrained.tensors import ByteReader, FileTensor, LazyTensor
from moe_fragment.models.pretrained.vocabulary import as_stored
from moe_fragment.wire_formats.blocks import BlockFormat, ScaledFormat, WeightFormat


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
        has_key_per_expert = len(self.names) == 1 and all(map(EXPERT.search, self.keys))
        return self.is_verbatim or self.is_converted_stack or has_key_per_expert


class StoredWeights:
    """Reads a pretrained model's weights from its checkpoint files on demand.

    Attributes:
        model: the model on the meta device. Only buffers that are absent from the files hold data.
        tensors: the checkpoint's tensors by key, in which experts that transformers cannot stack are fused.
        loading_info: the report of missing and unexpected keys from `from_pretrained`.
        groups: the sets of checkpoint tensors that are converted together, such as the experts of one layer.
            Unused tensors, such as those of a vision tower, are left out.

    Args:
        tensors: the checkpoint's tensors by key.
        multimodal: whether the model is the text model of a multimodal checkpoint.
        tie_copies: keep weights tied if the files have equal copies under both names.
        always_fuse: fuse separately stored experts even if the text model could stack them.

    Raises:
        TensorMismatchError: the experts of a layer are incomplete or differ in shape.
    """

    def __init__(
        self,
        tensors: Mapping[str, LazyTensor],
        configuration: Any,
        *,
        attention: str,
        multimodal: bool,
        tie_copies: bool,
        always_fuse: bool = False,
    ) -> None:
        self._published: dict[str, PublishedExperts | None] = {}
        with torch.device("meta"):
            meta = AutoModelForCausalLM.from_config(configuration)
        conversions = Conversions(meta, multimodal=multimodal)
        self.tensors = fuse_experts(tensors, conversions, always=always_fuse)
        self._transposed = _transposed_stacks(self.tensors, conversions) if multimodal else set()
        headers = self._headers(conversions, tie_copies)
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
        self._conversions = Conversions(self.model, multimodal=multimodal)
        self._state = self._conversions.state
        self.groups = list(self._find_groups())
        # Saving reverts the rules that loading has used, and `from_pretrained` has not seen the separate experts.
        self.model._weight_conversions = self._conversions.used_rules()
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
            return self._conversions.convert(group.target, keys, self._tensor)[name].contiguous()
        if group.is_verbatim or not len(rows):
            stack = torch.empty(len(rows), *meta.shape[1:], dtype=meta.dtype)
            for position, expert in enumerate(rows):
                stack[position] = self._tensor(keys[0], meta.dtype, expert)
            return stack
        if group.is_converted_stack:

            def read_rows(key: str, dtype: torch.dtype) -> torch.Tensor:
                return torch.stack([self._tensor(key, dtype, expert) for expert in rows])

            return self._conversions.convert(group.target, keys, read_rows)[name]
        held: Sequence[int] = range(len(meta))
        experts = {key: int(match[1]) for key in keys if (match := EXPERT.search(key))}
        if len(experts) == len(keys):  # one tensor per expert
            held = sorted(rows)
            keys = [key for key in keys if experts[key] in held]
        values = self._conversions.convert(group.target, keys, self._tensor)[name]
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
        weights.tensors = {key: tensor.through(reader) for key, tensor in self.tensors.items()}
        weights._published = {}
        return weights

    def to_stored(self, group: TensorGroup, values: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        """Convert model parameters to the keys and layout of the weight files. This is the inverse of `read`.

        `group` identifies the tensors that are converted together, and `values` holds its parameters by name.
        """
        if group.is_verbatim:
            stored = {group.keys[0]: values[group.target]}
        else:
            # The keys may lack the prefix of the base model, as those of DeepSeek-V4 do.
            prefix = f"{self.model.base_model_prefix}."
            keys = {self._conversions.text_key(key).removeprefix(prefix): key for key in group.keys}
            stored = {
                keys.get(key.removeprefix(prefix), key): value
                for key, value in revert_weight_conversion(self.model, values).items()
            }
        return {key: self._orient(key, value) for key, value in stored.items()}

    def _headers(self, conversions: Conversions, tie_copies: bool) -> dict[str, _Header]:
        """Return the state dict for `from_pretrained`."""
        shapes, stacked = stacked_shapes(self.tensors, conversions)
        keys = {conversions.text_key(key): key for key in self.tensors if key not in stacked}
        for name, source in conversions.model.all_tied_weights_keys.items():
            # Transformers cannot compare meta tensors, and would untie the two.
            if tie_copies and {name, source} <= keys.keys():
                first = as_stored(self.tensors[keys[name]])
                if _are_copies(first, as_stored(self.tensors[keys[source]])):
                    del keys[name]
        # Transformers copies the result of some conversions to the CPU, which fails for a meta tensor. It therefore
        # gets their results, such as the n-gram table of Qwen3.8, whose shards are concatenated.
        converted: dict[str, list[str]] = defaultdict(list)
        for name, key in keys.items():
            if conversions.runs_on_cpu(key):
                converted[conversions.target(key).name].append(key)
            else:
                shapes[name] = self._meta_tensor(key).shape
        for target, parts in converted.items():
            results = conversions.convert(target, parts, self._meta_tensor)
            shapes |= {name: result.shape for name, result in results.items()}
        return {name: _Header(shape) for name, shape in shapes.items()}

    def _published_experts(self, name: str) -> PublishedExperts | None:
        if name not in self._published:
            projections, operations = self._projections(self._sources[name][1])
            shape = self._state[name].shape[1:]
            self._published[name] = find_published_experts(name, shape, projections, operations)
        return self._published[name]

    def _projections(self, group: TensorGroup) -> tuple[Sequence[Mapping[str, LazyTensor]], list[Any]]:
        """Return the tensors of each projection in a group of expert weights, and the operations that fuse them."""
        first = self.tensors[group.keys[0]]
        if isinstance(first, FusedExperts):
            return first.projections, [MergeModulelist(dim=0), Concatenate(dim=1)]
        by_pattern: dict[str | None, dict[str, LazyTensor]] = defaultdict(dict)
        for key in group.keys:
            by_pattern[self._conversions.target(key).pattern][key] = self.tensors[key]
        operations = [Transpose(1, 2)] if group.keys[0] in self._transposed else []
        patterns = list(by_pattern)
        if not group.is_verbatim:
            converter = self._conversions.converter(patterns[0])
            operations += converter.operations
            patterns.sort(key=converter.source_patterns.index)
        return [by_pattern[pattern] for pattern in patterns], operations

    def _find_groups(self) -> Iterator[TensorGroup]:
        by_target: dict[str, list[str]] = defaultdict(list)
        for key in self.tensors:
            by_target[self._conversions.target(key).name].append(key)
        for keys in by_target.values():
            keys.sort(key=by_expert if self._conversions.stack_of(keys[0]) else dot_natural_key)
        for target, keys in sorted(by_target.items(), key=lambda item: dot_natural_key(item[1][0])):
            if target not in self._state:
                continue
            pattern = self._conversions.target(keys[0]).pattern
            if pattern is None or self._conversions.stack_of(keys[0]):
                yield TensorGroup(target, keys, [target], is_verbatim=pattern is None)
                continue
            names = list(self._conversions.convert(target, keys, self._meta_tensor))
            operations = self._conversions.converter(pattern).operations
            is_converted_stack = len(keys) == 1 and all(map(_keeps_experts_apart, operations))
            yield TensorGroup(target, keys, names, is_verbatim=False, is_converted_stack=is_converted_stack)

    def _orient(self, key: str, tensor: torch.Tensor) -> torch.Tensor:
        return tensor.mT if key in self._transposed else tensor

    def _tensor(self, key: str, dtype: torch.dtype, index: int | None = None) -> torch.Tensor:
        return self._orient(key, self.tensors[key].read(index)).to(dtype)

    def _meta_tensor(self, key: str, dtype: torch.dtype | None = None) -> torch.Tensor:
        return self._orient(key, torch.empty(self.tensors[key].shape, dtype=dtype, device="meta"))


def _transposed_stacks(tensors: Mapping[str, LazyTensor], conversions: Conversions) -> set[str]:
    """Return the keys of the stacks of experts that are stored transposed, as those of Qwen3-VL-MoE are."""
    flipped = {
        name: value.mT.shape for name, value in conversions.model.named_parameters() if value.ndim == 3
    }
    return {
        key
        for key, tensor in tensors.items()
        if len(tensor.shape) == 3
        and not isinstance(tensor, FusedExperts)
        and flipped.get(conversions.text_key(key)) == tensor.shape
        and tensor.shape[1] != tensor.shape[2]
    }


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
