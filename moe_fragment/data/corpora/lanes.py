"""Cuts a source into lanes: contiguous parts of about equal size. The order of stored runs depends on it."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import NamedTuple

from moe_fragment.data.corpora.source_files import SourceFiles
from moe_fragment.data.corpora.storage import StoredFile
from moe_fragment.data.lane_pool import MAX_LANES

WELL_MIXED_PLACES = 32
_MIN_LANE_SEQUENCES = 64
"""A lane's last sequence is padded, so shorter lanes would waste compute."""
_BYTES_PER_TOKEN = 4
_DECOMPRESSOR_BYTES = 1 << 31
"""The memory that the decompressors of all lanes of a source may take together."""


class Piece(NamedTuple):
    """A file, or a range of its bytes."""

    file: int
    start: int
    stop: int


def lane_bytes(pieces: Sequence[Piece]) -> int:
    """Return the stored size of a lane."""
    return sum(piece.stop - piece.start for piece in pieces)


def count_places(source: SourceFiles) -> int:
    """Return at how many places a source can be read at once, or at least `WELL_MIXED_PLACES`."""
    affordable = _affordable_lanes(source)
    if len(source.train) >= WELL_MIXED_PLACES:
        return min(affordable, len(source.train))
    return min(affordable, len(_cut_group(source, range(len(source.train)), source.size_bytes, MAX_LANES)))


def _affordable_lanes(source: SourceFiles) -> int:
    return max(1, _DECOMPRESSOR_BYTES // max(1, source.open(source.largest).state_bytes))


def cut_lanes(source: SourceFiles, width: int) -> list[list[Piece]]:
    """Return the pieces of each lane. `width` is the tokens of a sequence. Only large files are opened."""
    files = source.train
    wanted = max(1, source.size_bytes // (_MIN_LANE_SEQUENCES * _BYTES_PER_TOKEN * width))
    count = min(wanted, _affordable_lanes(source), MAX_LANES)
    groups = _group_by_folder(files, count)
    spare = count - len(groups)
    sizes = [sum(files[index].size_bytes for index in group) for group in groups]
    lanes = []
    for group, size in zip(groups, sizes, strict=True):
        lanes += _cut_group(source, group, size, 1 + spare * size // sum(sizes))
    return lanes


def _group_by_folder(files: Sequence[StoredFile], lanes: int) -> list[list[int]]:
    """Group the files by their top folders, if there are few. A small language then has lanes of its own."""
    groups = [[*range(len(files))]]
    folders = [file.name.split("/")[:-1] for file in files]
    for depth in range(1, max(map(len, folders)) + 1):
        keys = [folder[:depth] for folder in folders]
        finer = [[*group] for _, group in itertools.groupby(range(len(files)), keys.__getitem__)]
        if len(finer) > lanes // 4:
            break
        groups = finer
    return groups


def _cut_group(source: SourceFiles, group: Sequence[int], size_bytes: int, count: int) -> list[list[Piece]]:
    files = source.train
    starts = [0, *itertools.accumulate(files[index].size_bytes for index in group)]
    targets = [size_bytes * lane // count for lane in range(1, count)]

    def divide(member: int) -> list[Piece]:
        file = files[group[member]]
        offsets = [
            target - starts[member] for target in targets if starts[member] < target < starts[member + 1]
        ]
        cuts = source.open(file).cuts(offsets)
        bounds = sorted({0, *cuts, file.size_bytes})
        return [Piece(group[member], *bound) for bound in itertools.pairwise(bounds)]

    large = [member for member, index in enumerate(group) if files[index].size_bytes * count > size_bytes]
    divided = dict(zip(large, source.map(divide, large), strict=True))
    lanes: list[list[Piece]] = [[] for _ in range(count)]
    for member, index in enumerate(group):
        for piece in divided.get(member) or [Piece(index, 0, files[index].size_bytes)]:
            middle = starts[member] + (piece.start + piece.stop) // 2
            lanes[middle * count // size_bytes].append(piece)
    return [*filter(None, lanes)]
