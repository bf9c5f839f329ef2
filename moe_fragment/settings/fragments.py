"""Partitions parameters into the fragments that Streaming DiLoCo syncs one at a time (arXiv 2501.18512, section 2.3).

Each of P fragments takes every P-th layer, so that it holds both shallow and deep layers. Parameters outside the layers
(embeddings, final norm, head) are assigned in order of decreasing size, each to the currently smallest fragment.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Mapping

from moe_fragment.schema import ConfigError

_LAYER = re.compile(r"\.(\d+)\.")


class FragmentCountError(ConfigError):
    """`sync.fragments` asks for more fragments than this rank's parameters can be split into."""

    is_rank_specific = True  # pipeline stages hold different numbers of layers


def split(sizes: Mapping[str, int], count: int) -> list[dict[str, int]]:
    """Partition parameters, given as element counts by name, into `count` fragments of whole parameters.

    The result does not depend on the order of `sizes`.

    Raises:
        FragmentCountError: `count` exceeds `max_fragments(sizes)`.
    """
    layers: dict[int, list[str]] = defaultdict(list)
    outside = []
    for name in sorted(sizes):
        number = _LAYER.search(name)
        if number:
            layers[int(number.group(1))].append(name)
        else:
            outside.append(name)
    if max_fragments(sizes) < count:
        raise FragmentCountError(
            f"sync.fragments: expected at most {max_fragments(sizes)} fragments (one per layer, plus one per "
            f"parameter outside the layers), got {count}"
        )
    fragments: list[dict[str, int]] = [{} for _ in range(count)]
    for position, layer in enumerate(sorted(layers)):
        fragments[position % count].update({name: sizes[name] for name in layers[layer]})
    for name in sorted(outside, key=lambda name: (-sizes[name], name)):
        smallest = min(range(count), key=lambda index: (sum(fragments[index].values()), index))
        fragments[smallest][name] = sizes[name]
    return fragments


def check_overlap(overlap: int, every: int, fragments: int) -> None:
    """Raise `ConfigError` if a fragment would still be in transfer when the next one is due.

    Each of the `fragments` is sent once in `every` steps, and stays in transfer for `overlap` steps.
    """
    if overlap and overlap * fragments >= every:
        raise ConfigError(
            f"sync.overlap: expected an overlap below sync.every / sync.fragments = {every / fragments:g} steps, "
            f"got {overlap}. The model is split into {fragments} fragment(s), and each must finish syncing before "
            "the next starts. Lower sync.overlap or raise sync.every"
        )


def max_fragments(sizes: Mapping[str, int]) -> int:
    """Return the maximum number of Streaming DiLoCo fragments for a model.

    `sizes` is keyed by parameter name. Each layer can form one fragment. So can each parameter outside the layers, such
    as an embedding.
    """
    numbers = [_LAYER.search(name) for name in sizes]
    return len({number.group(1) for number in numbers if number}) + numbers.count(None)
