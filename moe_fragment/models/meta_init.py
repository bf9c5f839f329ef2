"""Deferred initialization, which lets each rank allocate only the weights that it holds.

The values are bit-identical to those of a normally built model. Transformers initializes all modules in order from one
RNG, so skipping a tensor would change every later tensor.

Under `DeferredInit`, large tensors stay on the meta device. An operation such as `normal_` only saves the RNG state and
jumps past the numbers that it would draw. The tensor, or a slice of it, is computed later from the saved state.
Out-of-place operations, such as `log`, materialize their inputs immediately.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_map_only

from moe_fragment.models.rng_jump import advance

MIN_ELEMENTS = 2**14
"""Minimum number of elements for which a tensor's initialization is deferred."""
CHUNK_ELEMENTS = 2**20
"""Number of random elements generated at a time."""
_BLOCK = 16
"""Block size of torch's normal sampler. For an incomplete last block, it resamples the last 16 elements."""

_aten = torch.ops.aten
_RANDOM_FILLS = (_aten.normal_.default, _aten.uniform_.default)
_CONSTANT_FILLS = (_aten.zero_.default, _aten.fill_.Scalar)


@dataclass(frozen=True)
class _View:
    """The size, stride and offset of a tensor within its storage."""

    size: tuple[int, ...]
    stride: tuple[int, ...]
    offset: int
    is_contiguous: bool
    is_full: bool

    @staticmethod
    def of(tensor: torch.Tensor, elements: int) -> _View:
        is_full = tensor.is_contiguous() and tensor.numel() == elements
        return _View(
            tuple(tensor.shape),
            tensor.stride(),
            int(tensor.storage_offset()),
            tensor.is_contiguous(),
            is_full,
        )

    def view(self, flat: torch.Tensor) -> torch.Tensor:
        return flat.as_strided(self.size, self.stride, self.offset)


@dataclass(frozen=True)
class _Operation:
    """An in-place operation on a meta tensor, recorded so that it can be replayed on a real tensor."""

    op: Any
    arguments: tuple[Any, ...]
    options: dict[str, Any]
    layout: _View
    state: torch.Tensor | None = None
    """The RNG state before the operation, if it draws random numbers."""
    in_chunks: bool = False

    @property
    def is_sliceable(self) -> bool:
        """Whether the operation can be replayed on a slice of the tensor without materializing the whole tensor."""
        return self.in_chunks or (self.layout.is_contiguous and self.op in _CONSTANT_FILLS)

    def run(self, tensor: torch.Tensor, generator: torch.Generator | None = None) -> None:
        """Apply the recorded operation to `tensor` in place.

        A random operation draws from `generator`, or by default from the saved RNG state.
        """
        options = self.options
        if self.state is not None:
            options = {**options, "generator": generator or torch.Generator().set_state(self.state)}
        self.op(tensor, *self.arguments, **options)

    def run_parts(self, parts: Sequence[tuple[int, torch.Tensor]], elements: int) -> None:
        """Replay the operation on selected slices of a flattened tensor of length `elements`.

        Each item of `parts` holds a slice's start offset and a 1-D tensor to update in place. Random numbers are
        generated in chunks. Each chunk is generated only once, even if several slices need it.
        """
        if self.state is None:
            first, last = self.layout.offset, self.layout.offset + math.prod(self.layout.size)
            for low, part in parts:
                self.run(part[max(0, first - low) : max(0, last - low)])
            return
        generator, position = torch.Generator().set_state(self.state), 0
        for first, last in _chunks(elements):
            wanted = [(low, part) for low, part in parts if low < last and low + len(part) > first]
            if not wanted:
                continue
            advance(generator, first - position)
            position = last
            low, part = wanted[0]
            if len(wanted) == 1 and low <= first and last <= low + len(part):
                self.run(part[first - low : last - low], generator)
                continue
            chunk = torch.empty(last - first, dtype=part.dtype)
            self.run(chunk, generator)
            for low, part in wanted:
                begin, end = max(first, low), min(last, low + len(part))
                part[begin - low : end - low] = chunk[begin - first : end - first]


def _chunks(elements: int) -> list[tuple[int, int]]:
    """Split a tensor of length `elements` into (start, end) ranges for generating random numbers.

    Torch samples normal values in blocks of `_BLOCK` elements, and uses a different algorithm for shorter tensors. A
    remainder shorter than `_BLOCK` is therefore merged into the previous range.
    """
    starts = range(0, elements - _BLOCK + 1, CHUNK_ELEMENTS)
    return list(zip(starts, [*starts[1:], elements], strict=True))


@dataclass
class _History:
    """The in-place operations recorded for one meta tensor and its views.

    Replaying the operations produces the tensor's initial values.
    """

    held: torch.Tensor
    """Keeps the storage alive, so that its address is not reused for another storage."""
    operations: list[_Operation] = field(default_factory=list)

    @property
    def elements(self) -> int:
        return self.held.numel()

    def add(self, operation: _Operation) -> None:
        if operation.layout.is_full and operation.op in (
            *_RANDOM_FILLS,
            *_CONSTANT_FILLS,
            _aten.copy_.default,
        ):
            self.operations.clear()  # This operation overwrites all earlier results.
        self.operations.append(operation)

    def fill(self, parts: Sequence[tuple[int, torch.Tensor]]) -> None:
        """Compute slices of the meta storage by replaying its recorded operations.

        Each of `parts` is an element offset into the storage and a 1-D tensor that receives the values from there on.
        """
        if all(operation.is_sliceable for operation in self.operations):
            for operation in self.operations:
                operation.run_parts(parts, self.elements)
            return
        out = torch.empty(self.elements, dtype=self.held.dtype)
        for operation in self.operations:
            if operation.is_sliceable:
                operation.run_parts([(0, out)], self.elements)
            else:
                operation.run(operation.layout.view(out))
        for low, part in parts:
            part.copy_(out[low : low + len(part)])


class DeferredInit(TorchDispatchMode):
    """A context manager that defers the allocation and initialization of large tensors.

    Tensors with at least `min_elements` elements are created on the meta device. Their initialization is recorded, so
    that `read` can compute the values later.

    Pass `draws=False` if the values will never be read. Random initialization of these tensors is then skipped, and the
    RNG state does not advance.
    """

    def __init__(self, min_elements: int = MIN_ELEMENTS, *, draws: bool = True) -> None:
        super().__init__()
        self._min_elements = min_elements
        self._draws = draws
        self._histories: dict[int, _History] = {}

    def read(self, tensor: torch.Tensor, rows: Sequence[int] | None = None) -> torch.Tensor:
        """Compute the initial values of a meta tensor that was created in this context.

        `rows` selects indices along the first dimension. The result is not cached.
        """
        history = self._histories[_storage(tensor)]
        layout = _View.of(tensor, history.elements)
        if rows is None or not layout.is_full:
            flat = torch.empty(history.elements, dtype=tensor.dtype)
            history.fill([(0, flat)])
            return layout.view(flat) if rows is None else layout.view(flat)[list(rows)]
        shape = (len(rows), *tensor.shape[1:])
        return self.read_range(tensor, rows, 0, math.prod(shape)).view(shape)

    def read_range(
        self, tensor: torch.Tensor, rows: Sequence[int] | None, low: int, high: int
    ) -> torch.Tensor:
        """Compute only elements [low, high) of the flattened result of `read`."""
        history = self._histories[_storage(tensor)]
        if not _View.of(tensor, history.elements).is_full:
            return self.read(tensor, rows).flatten()[low:high]
        size = tensor.numel() if rows is None else math.prod(tensor.shape[1:])
        values, parts = torch.empty(high - low, dtype=tensor.dtype), []
        for slot, row in enumerate([0] if rows is None else rows):
            first, last = max(low, slot * size), min(high, (slot + 1) * size)
            if first < last:
                parts.append((first + (row - slot) * size, values[first - low : last - low]))
        history.fill(parts)
        return values

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if self._is_large_allocation(func, args, kwargs):
            tensor = func(*args, **{**kwargs, "device": "meta"})
            self._histories[_storage(tensor)] = _History(tensor)
            return tensor
        if args and self._is_deferred(args[0]):
            if func.is_view:
                return func(*args, **kwargs)
            if _is_in_place(func):
                self._record(func, args[0], self._materialize(args[1:]), self._materialize(kwargs))
                return args[0]
        return func(*self._materialize(args), **self._materialize(kwargs))

    def _is_large_allocation(self, func: Any, arguments: Any, options: dict[str, Any]) -> bool:
        device = options.get("device")
        if func is _aten.empty.memory_format:
            size = arguments[0]
        elif func is _aten.empty_like.default:
            size = arguments[0].shape
            device = device or (None if self._is_deferred(arguments[0]) else arguments[0].device)
        else:
            return False
        return math.prod(size) >= self._min_elements and device in (None, torch.device("cpu"))

    def _is_deferred(self, value: Any) -> bool:
        return isinstance(value, torch.Tensor) and value.is_meta and _storage(value) in self._histories

    def _materialize(self, values: Any) -> Any:
        return tree_map_only(
            torch.Tensor, lambda value: self.read(value) if self._is_deferred(value) else value, values
        )

    def _record(self, op: Any, tensor: torch.Tensor, arguments: tuple[Any, ...], options: Any) -> None:
        history = self._histories[_storage(tensor)]
        layout = _View.of(tensor, history.elements)
        if torch.Tag.nondeterministic_seeded not in op.tags:
            history.add(_Operation(op, arguments, options, layout))
        elif self._draws:
            in_chunks = layout.is_full and op in _RANDOM_FILLS and tensor.dtype == torch.float32
            in_chunks = in_chunks and tensor.numel() >= _BLOCK
            history.add(_Operation(op, arguments, options, layout, torch.get_rng_state(), in_chunks))
            if in_chunks:
                resamples = op is _aten.normal_.default and history.elements % _BLOCK > 0
                advance(torch.default_generator, history.elements + _BLOCK * resamples)
            else:  # The only way to advance the generator correctly is to run the operation.
                op(layout.view(torch.empty(history.elements, dtype=tensor.dtype)), *arguments, **options)


class DeferredWeights:
    """Materializes, by name, the weights of a model that was built under `DeferredInit`."""

    def __init__(self, model: nn.Module, deferred: DeferredInit) -> None:
        self._deferred = deferred
        held = [*model.named_parameters(remove_duplicate=False), *model.named_buffers(remove_duplicate=False)]
        self._tensors = {name: tensor.detach() for name, tensor in held if tensor.is_meta}

    def read(self, name: str, rows: Sequence[int] | None = None) -> torch.Tensor | None:
        """Compute the initial values of the parameter or buffer `name`.

        `rows` selects indices along the first dimension, such as experts in a stacked weight. Returns None if the
        tensor was initialized normally instead of on the meta device.
        """
        tensor = self._tensors.get(name)
        return None if tensor is None else self._deferred.read(tensor, rows)

    def read_range(self, name: str, rows: Sequence[int] | None, low: int, high: int) -> torch.Tensor:
        """Compute only elements [low, high) of the flattened result of `read`. `name` must be on the meta device."""
        return self._deferred.read_range(self._tensors[name], rows, low, high)


def _is_in_place(op: Any) -> bool:
    """Return whether an operator modifies its first argument. torch 2.11 has no tag for this."""
    first = op._schema.arguments[0]
    return op._schema.name.endswith("_") and first.alias_info is not None and first.alias_info.is_write


def _storage(tensor: torch.Tensor) -> int:
    return int(tensor.untyped_storage()._cdata)
