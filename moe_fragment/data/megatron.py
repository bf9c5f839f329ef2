"""Read the `.bin` and `.idx` file pairs that Megatron-LM's `tools/preprocess_data.py` writes.

The format is defined in `megatron/core/datasets/indexed_dataset.py`. The `.bin` file holds the token ids of all
sequences back to back. The `.idx` file has a header and three arrays: each sequence's length (int32), each sequence's
byte offset (int64), and the sequence numbers at which documents start and end (int64).

Opening a pair reads a fixed number of samples, whatever its size. The fingerprint covers the sizes and those samples.
The result is cached, so only one rank of a host reads the samples, and only once.
"""

from __future__ import annotations

import hashlib
import itertools
import logging
import re
import struct
from collections.abc import Sequence
from pathlib import Path

import numpy as np
from pydantic import BaseModel

from moe_fragment.data.corpus import stable_hash
from moe_fragment.data.plain_text import HEAD_BYTES, NotText, text_files
from moe_fragment.data.shared_cache import file_state, get_or_create
from moe_fragment.data.token_files import StoredArray, TokenFiles, read_tokens
from moe_fragment.schema import ConfigError

log = logging.getLogger(__name__)

_CHECKS_VERSION = 2
_PARTITION = re.compile(r"_\d+(?=_.+_(?:document|sentence)\.bin$)")
_MAGIC = b"MMIDIDX\0\0"
_HEADER = struct.Struct("<9sQBQQ")  # magic, version, dtype code, sequences, document boundaries
HEADER_BYTES = _HEADER.size
_DTYPES = {1: "u1", 2: "i1", 3: "<i2", 4: "<i4", 5: "<i8", 8: "<u2"}  # 6 and 7 are floating-point types
_SAMPLES, _SAMPLE_TOKENS = 16, 1024  # Changing either changes the fingerprints in checkpoints.


def find_indexes(files: Sequence[Path]) -> list[Path]:
    """Return the `.idx` path of each Megatron dataset that has a file among `files`, in name order.

    Text files that merely end in `.bin` or `.idx` give an empty list.
    """
    candidates = [file for file in files if file.suffix in (".bin", ".idx") and not file.is_dir()]
    indexes = sorted({file.with_suffix(".idx") for file in candidates})
    return [] if all(map(_is_text, itertools.chain(filter(Path.exists, indexes), candidates))) else indexes


class _Summary(BaseModel):
    """What sampling found in a list of Megatron datasets."""

    fingerprint: str
    arrays: list[tuple[str, int]]
    """The token type and the number of tokens of each dataset."""
    unterminated: list[int]
    """The numbers of the datasets in which no sampled document ends with EOS."""


def open_megatron(
    indexes: Sequence[Path], vocabulary: int, eos: int, where: str, cache: Path, *, packing: bool
) -> TokenFiles:
    """Validate Megatron datasets, given by their `.idx` files, and return their concatenated tokens.

    Args:
        vocabulary: the number of valid token ids.
        eos: the token id that should end each document. It is required with `packing`.
        where: the recipe field to name in a `ConfigError`.
        cache: the directory that keeps the result of the validation until a file changes.
    """
    paths = [index.with_suffix(".bin") for index in indexes]
    try:
        states = [*map(file_state, [*indexes, *paths])]
    except FileNotFoundError as error:
        raise ConfigError(
            f"{where}: {error.filename} is missing; Megatron data needs both its .bin and its .idx file"
        ) from None

    def write(temporary: Path) -> None:
        temporary.write_text(_summarize(indexes, vocabulary, eos, where).model_dump_json())

    stored = cache / f"megatron-{stable_hash(_CHECKS_VERSION, states, vocabulary, eos)}.json"
    summary = get_or_create(stored, write, lambda path: _Summary.model_validate_json(path.read_bytes()))
    if summary.unterminated:
        path = paths[summary.unterminated[0]]
        problem = f"{where}: the documents in {path} do not end with the tokenizer's EOS (id {eos})"
        advice = "check data.tokenizer, or preprocess the data with --append-eod"
        if packing:
            raise ConfigError(f"{problem}, so data.packing cannot separate them; {advice}")
        log.warning("%s; %s", problem, advice)
    files = [
        StoredArray(path, np.dtype(dtype), 0, length)
        for path, (dtype, length) in zip(paths, summary.arrays, strict=True)
    ]
    return TokenFiles(files, vocabulary, where, summary.fingerprint)


def sequence_lengths(index: Path) -> StoredArray:
    """Return the location of the sequences' token counts in an `.idx` file. Raise `ValueError` if it is damaged."""
    _, sequences = _read_header(index)
    return StoredArray(index, np.dtype("<i4"), _HEADER.size, sequences)


def _summarize(indexes: Sequence[Path], vocabulary: int, eos: int, where: str) -> _Summary:
    arrays, unterminated, digest = [], [], hashlib.sha256()
    files = []
    for number, index in enumerate(indexes):
        try:
            file, last_tokens = _read_index(index)
        except ValueError as error:
            raise ConfigError(f"{where}: {error}") from None
        files.append(file)
        arrays.append((file.dtype.str, file.length))
        digest.update(struct.pack("<Q", file.length))
        for start in _spaced(max(1, file.length - _SAMPLE_TOKENS + 1)):
            digest.update(read_tokens(file, start, start + _SAMPLE_TOKENS, vocabulary, where).tobytes())
        if last_tokens and eos not in last_tokens:
            unterminated.append(number)
    _refuse_merged_parts(files, where)
    return _Summary(fingerprint=digest.hexdigest()[:32], arrays=arrays, unterminated=unterminated)


def _refuse_merged_parts(files: Sequence[StoredArray], where: str) -> None:
    """Raise `ConfigError` if a file repeats the beginning or the end of a file that it may have been merged into."""
    by_path = {file.path: file for file in files}
    largest = max(files, key=lambda file: file.length)
    for part in files:
        name = part.path.name
        paths = [
            part.path.with_name(name[: at.start()] + name[at.end() :]) for at in _PARTITION.finditer(name)
        ]
        candidates = [by_path[path] for path in paths if path in by_path]
        if part.length >= _SAMPLE_TOKENS:  # A shorter file could match by chance.
            candidates.append(largest)
        for merged in candidates:
            offsets = (0, merged.length - part.length) if 0 < part.length < merged.length else ()
            if any(_repeats(part, merged, offset) for offset in offsets):
                raise ConfigError(
                    f"{where}: {merged.path} already contains {part.path}, as after preprocess_data.py --partitions, "
                    "so the corpus would be read twice and its held-out end would be trained on; name only "
                    f"{merged.path.with_suffix('')}, or move its parts elsewhere"
                )


def _repeats(part: StoredArray, merged: StoredArray, offset: int) -> bool:
    size = min(part.length, _SAMPLE_TOKENS)
    return all(
        np.array_equal(part.read(start, start + size), merged.read(offset + start, offset + start + size))
        for start in _spaced(part.length - size + 1)
    )


def _read_index(index: Path) -> tuple[StoredArray, set[int]]:
    """Check an index against its `.bin` file. Return the tokens' location, and the last token of sampled sequences."""
    dtype, sequences = _read_header(index)
    lengths = StoredArray(index, np.dtype("<i4"), _HEADER.size, sequences)
    offsets = StoredArray(index, np.dtype("<i8"), _HEADER.size + 4 * sequences, sequences)
    ends_bytes = []
    for number in _spaced(sequences):
        start, *following = offsets.read(number, number + 2).tolist()
        end = start + int(lengths.read(number, number + 1)[0]) * dtype.itemsize
        if not 0 <= start <= end or following not in ([], [end]) or (number == 0 and start):
            raise ValueError(
                f"{index} is damaged: the offset and length of sequence {number:,} disagree; copy or create it again"
            )
        ends_bytes.append(end)
    path, expected_bytes = index.with_suffix(".bin"), max(ends_bytes, default=0)
    if (size_bytes := path.stat().st_size) != expected_bytes:
        cause = "is truncated or belongs" if size_bytes < expected_bytes else "belongs"
        raise ValueError(
            f"{path} {cause} to another index: it has {size_bytes:,} bytes, but {index.name} describes "
            f"{expected_bytes:,}; copy both files again"
        )
    file = StoredArray(path, dtype, 0, size_bytes // dtype.itemsize)
    ends = (end // dtype.itemsize for end in ends_bytes)
    return file, {int(file.read(end - 1, end)[0]) for end in ends if end}


def _read_header(index: Path) -> tuple[np.dtype[np.integer], int]:
    """Return the token type and the number of sequences that an index declares."""
    with index.open("rb") as file:
        return parse_header(file.read(HEADER_BYTES), index.stat().st_size, str(index))


def parse_header(header: bytes, size_bytes: int, index: str) -> tuple[np.dtype[np.integer], int]:
    """Like `_read_header`, given the first `HEADER_BYTES` and the size of the file called `index`."""
    if not _MAGIC.startswith(header[: len(_MAGIC)]):
        raise ValueError(
            f"{index} is not a Megatron index, which starts with MMIDIDX; create it with a current preprocess_data.py"
        )
    if len(header) < _HEADER.size:
        raise ValueError(f"{index} is truncated: it has only {size_bytes} bytes; copy it again")
    _, version, code, sequences, boundaries = _HEADER.unpack(header)
    if version != 1 or code not in _DTYPES:
        raise ValueError(
            f"{index} has format version {version} and dtype code {code}; only version 1 with integer tokens is "
            "supported, as Megatron-LM's preprocess_data.py writes it"
        )
    expected_bytes = _HEADER.size + 12 * sequences + 8 * boundaries
    if sequences and size_bytes == expected_bytes + sequences:  # one mode byte per sequence
        raise ValueError(f"{index} describes a multimodal dataset; only text is supported")
    if size_bytes != expected_bytes:
        problem = "truncated" if size_bytes < expected_bytes else "too long"
        raise ValueError(
            f"{index} is {problem}: {size_bytes:,} bytes instead of {expected_bytes:,}; copy it again"
        )
    return np.dtype(_DTYPES[code]), sequences


def _spaced(size: int) -> list[int]:
    """Return evenly spaced indices below `size`, including the first and the last."""
    return sorted({number * (size - 1) // (_SAMPLES - 1) for number in range(_SAMPLES)}) if size else []


def _is_text(path: Path) -> bool:
    try:
        for file in text_files(path):
            with file.open_text() as text:
                text.read(HEAD_BYTES)
    except NotText:
        return False
    return True
