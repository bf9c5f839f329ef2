"""Random weights that a rank draws where it keeps them, and that are still those of a model built in one piece.

transformers gives a new model its weights one module after the other, out of one stream of random numbers. `Drawing`
lets it do so while large tensors have no memory: a draw only moves the stream on, and notes where in it that was.
Whoever wants a tensor later, or some rows of it, draws them from there. What is known only by doing it, such as the
logarithm of a tensor, is done for real.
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

LEAST_ELEMENTS = 2**14
"""Of a tensor that does without memory; what is smaller is not worth the trouble."""
CHUNK_ELEMENTS = 2**22
"""Drawn at a time. A generator's state, 5 kB, is noted for each chunk."""
_BLOCK = 16
"""Normal numbers are made in blocks of so many, and those of an incomplete last block anew with the 15 before them."""

_aten = torch.ops.aten
_DRAWS = (_aten.normal_.default, _aten.uniform_.default)
_SETS = (_aten.zero_.default, _aten.fill_.Scalar)


@dataclass(frozen=True)
class _Place:
    """Which elements of a storage a tensor has."""

    size: tuple[int, ...]
    stride: tuple[int, ...]
    offset: int
    whole: bool

    @staticmethod
    def of(tensor: torch.Tensor, elements: int) -> _Place:
        whole = tensor.is_contiguous() and tensor.numel() == elements
        return _Place(tuple(tensor.shape), tensor.stride(), int(tensor.storage_offset()), whole)

    def view(self, flat: torch.Tensor) -> torch.Tensor:
        return flat.as_strided(self.size, self.stride, self.offset)


@dataclass(frozen=True)
class _Step:
    """Something that was done to a tensor in place."""

    act: Any
    arguments: tuple[Any, ...]
    options: dict[str, Any]
    place: _Place
    states: tuple[torch.Tensor, ...] = ()
    """Of the random stream: before each chunk, if it is `in_chunks`, or before all. None where nothing is drawn."""
    in_chunks: bool = False

    @property
    def in_parts(self) -> bool:
        """Whether any part of the result can be had without the others."""
        return self.in_chunks or (self.place.whole and self.act in _SETS)

    def run(self, tensor: torch.Tensor, state: int = 0) -> None:
        """Do it to a tensor with memory."""
        options = self.options
        if self.states:
            generator = torch.Generator()
            generator.set_state(self.states[state])
            options = {**options, "generator": generator}
        self.act(tensor, *self.arguments, **options)

    def run_parts(self, parts: Sequence[tuple[int, torch.Tensor]], elements: int) -> None:
        """Do it to flat tensors, each of which has the elements from a number on; each chunk is drawn once."""
        if not self.in_chunks:
            for _, part in parts:
                self.run(part)
            return
        for index, (first, last) in enumerate(_chunks(elements)):
            wanted = [(low, part) for low, part in parts if low < last and low + len(part) > first]
            if not wanted:
                continue
            low, part = wanted[0]
            if len(wanted) == 1 and low <= first and last <= low + len(part):
                self.run(part[first - low : last - low], index)
                continue
            chunk = torch.empty(last - first, dtype=part.dtype)
            self.run(chunk, index)
            for low, part in wanted:
                begin, end = max(first, low), min(last, low + len(part))
                part[begin - low : end - low] = chunk[begin - first : end - first]


def _chunks(elements: int) -> list[tuple[int, int]]:
    """Bounds of what is drawn at a time; the last chunk has a whole block at least."""
    starts = range(0, elements - _BLOCK + 1, CHUNK_ELEMENTS)
    return list(zip(starts, [*starts[1:], elements], strict=True))


@dataclass
class _Making:
    """How a storage without memory comes to what would be in it."""

    held: torch.Tensor
    """Keeps the storage's identity from being another's."""
    steps: list[_Step] = field(default_factory=list)

    @property
    def elements(self) -> int:
        return self.held.numel()

    def add(self, step: _Step) -> None:
        if step.place.whole and step.act in (*_DRAWS, *_SETS, _aten.copy_.default):
            self.steps.clear()  # nothing is left of them
        self.steps.append(step)

    def fill(self, parts: Sequence[tuple[int, torch.Tensor]]) -> None:
        """Give flat tensors the elements from a number on."""
        if all(step.in_parts for step in self.steps):
            for step in self.steps:
                step.run_parts(parts, self.elements)
            return
        out = torch.empty(self.elements, dtype=self.held.dtype)
        for step in self.steps:
            if step.in_parts:
                step.run_parts([(0, out)], self.elements)
            else:
                step.run(step.place.view(out))
        for low, part in parts:
            part.copy_(out[low : low + len(part)])


class Drawing(TorchDispatchMode):
    """While a model is built inside, large tensors of it are on the meta device; `read` gives what would be in them.

    Args:
        least: elements of what counts as large.
        draws: False for large tensors that nobody will ever ask for: they leave the random stream alone.
    """

    def __init__(self, least: int = LEAST_ELEMENTS, *, draws: bool = True) -> None:
        super().__init__()
        self._least = least
        self._draws = draws
        self._makings: dict[int, _Making] = {}
        self._passed = torch.empty(0)
        """Numbers that nobody wants. One buffer for all: notes would settle in the room of one that was freed."""

    def read(self, tensor: torch.Tensor, rows: Sequence[int] | None = None) -> torch.Tensor:
        """What would be in a tensor that was made inside, or only these of its rows; drawn anew each time."""
        making = self._makings[_storage(tensor)]
        place = _Place.of(tensor, making.elements)
        if rows is None or not place.whole:
            flat = torch.empty(making.elements, dtype=tensor.dtype)
            making.fill([(0, flat)])
            return place.view(flat) if rows is None else place.view(flat)[list(rows)]
        found = torch.empty(len(rows), *tensor.shape[1:], dtype=tensor.dtype)
        size = math.prod(tensor.shape[1:])
        making.fill([(row * size, slot.view(-1)) for row, slot in zip(rows, found, strict=True)])
        return found

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if self._asks_for_much(func, args, kwargs):
            made = func(*args, **{**kwargs, "device": "meta"})
            self._makings[_storage(made)] = _Making(made)
            return made
        if args and self._is_ours(args[0]):
            if func.is_view:
                return func(*args, **kwargs)
            if torch.Tag.inplace in func.tags:
                self._note(func, args[0], self._real(args[1:]), self._real(kwargs))
                return args[0]
        return func(*self._real(args), **self._real(kwargs))

    def _asks_for_much(self, func: Any, arguments: Any, options: dict[str, Any]) -> bool:
        device = options.get("device")
        if func is _aten.empty.memory_format:
            size = arguments[0]
        elif func is _aten.empty_like.default:
            size = arguments[0].shape
            device = device or (None if self._is_ours(arguments[0]) else arguments[0].device)
        else:
            return False
        return math.prod(size) >= self._least and device in (None, torch.device("cpu"))

    def _is_ours(self, value: Any) -> bool:
        return isinstance(value, torch.Tensor) and value.is_meta and _storage(value) in self._makings

    def _real(self, values: Any) -> Any:
        return tree_map_only(
            torch.Tensor, lambda value: self.read(value) if self._is_ours(value) else value, values
        )

    def _note(self, act: Any, tensor: torch.Tensor, arguments: tuple[Any, ...], options: Any) -> None:
        making = self._makings[_storage(tensor)]
        place = _Place.of(tensor, making.elements)
        if torch.Tag.nondeterministic_seeded not in act.tags:
            making.add(_Step(act, arguments, options, place))
        elif self._draws:
            in_chunks = place.whole and act in _DRAWS and tensor.dtype == torch.float32
            in_chunks = in_chunks and tensor.numel() >= _BLOCK
            states = self._pass_by(act, making.elements) if in_chunks else (torch.get_rng_state(),)
            making.add(_Step(act, arguments, options, place, states, in_chunks))
            if not in_chunks:  # who knows how far that moves the stream
                act(place.view(torch.empty(making.elements, dtype=tensor.dtype)), *arguments, **options)

    def _pass_by(self, act: Any, elements: int) -> tuple[torch.Tensor, ...]:
        """Move the random stream on as `act` would by so many elements; its states before each chunk.

        Uniform numbers are what normal ones are made of, and take less than half of the time.
        """
        states = []
        for low, high in _chunks(elements):
            states.append(torch.get_rng_state())
            count = high - low
            if act is _aten.normal_.default and count % _BLOCK:
                count += _BLOCK
            if len(self._passed) < count:
                self._passed = torch.empty(count)
            self._passed[:count].uniform_()
        return tuple(states)


class DrawnWeights:
    """The weights of a model that was built inside a `Drawing`, by name; see `filling.Weights`."""

    def __init__(self, model: nn.Module, drawing: Drawing) -> None:
        self._drawing = drawing
        held = [*model.named_parameters(remove_duplicate=False), *model.named_buffers(remove_duplicate=False)]
        self._tensors = {name: tensor.detach() for name, tensor in held if tensor.is_meta}

    def read(self, name: str, rows: Sequence[int] | None = None) -> torch.Tensor | None:
        """A parameter or buffer, or of a stack these experts; None of a small one, which the model has itself."""
        tensor = self._tensors.get(name)
        return None if tensor is None else self._drawing.read(tensor, rows)


def _storage(tensor: torch.Tensor) -> int:
    return int(tensor.untyped_storage()._cdata)
