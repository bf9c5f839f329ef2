"""The canonical vector: all parameters flattened to fp32 and concatenated in name order.

Clusters of different sizes and ZeRO stages shard the same parameters differently. Each rank maps its flat buffers to
ranges (`FlatRun`) of this vector, and transfers between clusters refer only to those ranges.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass


@dataclass(frozen=True)
class FlatRun:
    """A contiguous range of parameter elements stored on this rank.

    It maps a slice of a local buffer to a slice of the full parameter vector. That vector is the concatenation of all
    parameters in name order.
    """

    start: int
    """Offset of the range in the canonical vector."""
    size: int
    flat: int
    """Index of the flat buffer that holds the range."""
    position: int
    """Offset of the range in that flat buffer."""

    def part(self, start: int, end: int) -> FlatRun:
        """Return the part of this range that covers [start, end) of the full parameter vector."""
        return FlatRun(start, end - start, self.flat, self.position + start - self.start)


class CanonicalVector:
    """The offset of each parameter when the parameters in `sizes` are concatenated in name order."""

    def __init__(self, sizes: Mapping[str, int]) -> None:
        self.starts: dict[str, int] = {}
        self.sizes = dict(sorted(sizes.items()))
        self.size = 0
        for name, size in self.sizes.items():
            self.starts[name] = self.size
            self.size += size


def merge(runs: Iterable[FlatRun]) -> list[FlatRun]:
    """Sort ranges of parameter elements and merge adjacent ranges.

    Each range has an offset in the concatenation of all parameters and an offset in a local buffer. Two ranges are
    merged only if they are adjacent in both places.
    """
    merged: list[FlatRun] = []
    for run in sorted(runs, key=lambda run: run.start):
        last = merged[-1] if merged else None
        if (
            last is not None
            and last.flat == run.flat
            and last.start + last.size == run.start
            and last.position + last.size == run.position
        ):
            merged[-1] = FlatRun(last.start, last.size + run.size, run.flat, last.position)
        else:
            merged.append(run)
    return merged


def clip(runs: Iterable[FlatRun], start: int, size: int) -> list[FlatRun]:
    """Trim ranges of parameter elements to the window [start, start + size).

    The window and the ranges in `runs` refer to the concatenation of all flattened parameters. Ranges outside the
    window are dropped. The start of each returned range is relative to the start of the window.
    """
    clipped = []
    for run in runs:
        first, end = max(run.start, start), min(run.start + run.size, start + size)
        if first < end:
            clipped.append(FlatRun(first - start, end - first, run.flat, run.position + first - run.start))
    return clipped


def interval(total: int, part: int, parts: int) -> tuple[int, int]:
    """Return the bounds [low, high) of part `part` when `total` elements are split evenly into `parts`."""
    return total * part // parts, total * (part + 1) // parts
