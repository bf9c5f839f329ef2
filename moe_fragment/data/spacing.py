"""Choose evenly spaced items of a sequence."""

from __future__ import annotations

from collections.abc import Sequence

_GOLDEN_RATIO = 0.6180339887498949


def spread[T](items: Sequence[T], count: int) -> list[T]:
    """Return one item from each of `count` equal parts of `items`, or all items if there are fewer.

    The position within a part varies, because a fixed stride would see only one kind of row in interleaved data.
    """
    if len(items) <= count:
        return list(items)
    chosen = []
    for part in range(count):
        start = part * len(items) // count
        stop = (part + 1) * len(items) // count
        chosen.append(items[start + int(part * _GOLDEN_RATIO % 1 * (stop - start))])
    return chosen
