"""Converts the positions in a corpus to sequences of another length.

A lane's tokens do not depend on that length. A new sequence is unread only if all of its tokens are, so nothing is
repeated, and each stretch of unread text loses less than one sequence at either end.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from dataclasses import replace
from fractions import Fraction

from moe_fragment.data.lane_pool import Lane, LaneKey, SourceLanes
from moe_fragment.data.sample_pool import Interval


class Resizing:
    """Maps the samples of the `saved` source to those of the `configured` one, which has the same lanes."""

    def __init__(self, saved: SourceLanes, configured: SourceLanes) -> None:
        self._saved = saved
        self._configured = configured
        self._ratio = Fraction(saved.width or configured.initial_width, configured.width)

    def source(self) -> SourceLanes:
        """Return the saved source with converted positions."""
        configured = self._configured
        lanes = [self._lane(index) for index in range(len(self._saved.lanes))]
        return replace(
            self._saved, lanes=lanes, width=configured.width, initial_width=configured.initial_width
        )

    def samples(self, interval: Interval) -> list[Interval]:
        """Return the new samples that lie inside an interval of the saved source's sample indices."""
        key = LaneKey.of(interval[0])
        first = key.first_sample
        inside = self._inside(key.lane, [[index - first for index in interval]])
        return [[first + start, first + end] for start, end in inside]

    def _lane(self, index: int) -> Lane:
        saved = self._saved.lanes[index]
        if self._ratio == 1:
            return saved
        frontier = self._position(index, saved.frontier, math.ceil)
        lane = replace(saved, length=self._length(index), frontier=frontier, returned=[])
        lane.put(self._inside(index, saved.returned))
        return lane

    def _inside(self, index: int, intervals: Iterable[Interval]) -> list[Interval]:
        converted = (
            [self._position(index, start, math.ceil), self._position(index, end, math.floor)]
            for start, end in intervals
        )
        return [[start, end] for start, end in converted if start < end]

    def _position(self, index: int, position: int, rounded: Callable[[Fraction], int]) -> int:
        saved = self._saved.lanes[index]
        if not saved.is_exact or not saved.length:
            return rounded(position * self._ratio)
        epoch, place = divmod(position, saved.length)
        length = self._length(index)
        return epoch * length + min(length, rounded(place * self._ratio))

    def _length(self, index: int) -> int:
        """The last saved sequence was padded, so a lane that was not counted again may end with empty samples."""
        saved = self._saved.lanes[index]
        configured = self._configured.lanes[index]
        if saved.is_exact and configured.is_exact:
            return configured.length
        return math.ceil(saved.length * self._ratio)
