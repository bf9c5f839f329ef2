"""Recognizes the format of a corpus file by its content."""

from __future__ import annotations

import io
import json
import re
import struct
from dataclasses import dataclass
from typing import Any

import numpy as np

from moe_fragment.data.corpora import windows
from moe_fragment.data.corpora.documents import PROSE_ENDINGS, WIKITEXT_TITLE, DocumentFile, find_text_column
from moe_fragment.data.corpora.storage import StorageError, StoredFile, list_files, open_file, read_range
from moe_fragment.data.corpora.tables import ParquetFile, SequentialFile
from moe_fragment.data.formats import JSON_ENDINGS, TABLE_ENDINGS, json_kind
from moe_fragment.data.megatron import HEADER_BYTES, parse_header
from moe_fragment.data.plain_text import (
    HEAD_BYTES,
    NotText,
    TextFile,
    check_ending,
    file_ending,
    find_encoding,
    is_compressed,
)

_LLMC_HEADER = struct.Struct("<iii")  # magic number, version, tokens
_LLMC_HEADER_BYTES = 1024
_LLMC_DTYPES = {20240520: "<u2", 20240801: "<u4"}
_FIRST_ROW_BYTES = 1 << 26
_DECOMPRESSOR_BYTES = {b"BZh": 1 << 22, b"\xfd7z": 1 << 23}


@dataclass(frozen=True)
class ReadingOptions:
    """What the recipe and the tokenizer contribute to reading a file."""

    text_column: str | None = None
    """None selects a usual column."""
    end_token: int = -1


def open_documents(file: StoredFile, options: ReadingOptions) -> DocumentFile:
    """Return the reader for a file's format.

    Raises:
        NotText: the file holds neither text nor tokens.
        StorageError: the file cannot be read.
    """
    stored_head = read_range(file, 0, HEAD_BYTES)
    if stored_head.startswith(b"PAR1"):
        return ParquetFile(file, options.text_column)
    if tokens := _open_tokens(file, stored_head, options.end_token):
        return tokens
    reader = _open_text(file, stored_head, options.text_column)
    reader.state_bytes += _DECOMPRESSOR_BYTES.get(stored_head[:3], _zstd_window_bytes(stored_head))
    return reader


def _open_text(file: StoredFile, stored_head: bytes, column: str | None) -> DocumentFile:
    ending = file_ending(file.name)
    compressed = is_compressed(stored_head)
    source = TextFile(file.label, lambda: open_file(file, stop=0))
    head = stored_head
    if compressed:
        with source.open_bytes() as stream:
            head = stream.read(HEAD_BYTES)
    is_table = ending in TABLE_ENDINGS and ending not in JSON_ENDINGS
    if is_table or stored_head.startswith(b"PK\x03\x04"):
        return SequentialFile(file, column)
    check_ending(ending)
    if not find_encoding(head).startswith("utf-8"):
        return SequentialFile(file, column)
    text = head.decode("utf-8-sig", "ignore")
    if text.lstrip().startswith("<mediawiki"):
        raise NotText(
            "is a MediaWiki dump, whose markup would be trained on: extract its text with WikiExtractor"
        )
    if ending in JSON_ENDINGS or (ending in PROSE_ENDINGS and text.startswith('{"')):
        row = None if text.lstrip().startswith("[") else _first_row(source)
        if isinstance(row, dict) and not (ending == ".json" and _wraps_rows(row, column)):
            kinds = {name: json_kind(value) for name, value in row.items()}
            return windows.JsonLinesFile(file, find_text_column(kinds, column), is_compressed=compressed)
        if ending in JSON_ENDINGS:
            return SequentialFile(file, column)
    return windows.PlainTextFile(file, _find_separator(ending, text), is_compressed=compressed)


def _first_row(source: TextFile) -> Any:
    """Return the first line as a JSON value, or None if it is not one."""
    with source.open_bytes() as stream:
        while line := stream.readline(_FIRST_ROW_BYTES).decode("utf-8-sig", "replace"):
            if not windows.is_skipped_line(line):
                try:
                    return json.loads(line)
                except json.JSONDecodeError:
                    return None
    return None


def _wraps_rows(row: dict[str, Any], column: str | None) -> bool:
    """Return whether an object is like `{"data": [{...}, ...]}`."""
    lists = [value for value in row.values() if isinstance(value, list)]
    if len(lists) != 1 or not lists[0] or not isinstance(lists[0][0], dict):
        return False
    try:
        find_text_column({name: json_kind(value) for name, value in row.items()}, column)
    except NotText as error:
        return type(error) is NotText
    return False


def _find_separator(ending: str, head: str) -> windows.Separator | None:
    if head.startswith("<doc id="):
        return windows.WIKI_EXTRACTOR
    if WIKITEXT_TITLE.match(head.removeprefix(" \n")):
        return windows.WIKITEXT
    return windows.END_OF_TEXT if ending in PROSE_ENDINGS else None


def _open_tokens(file: StoredFile, head: bytes, end_token: int) -> DocumentFile | None:
    if len(head) >= _LLMC_HEADER_BYTES and (fields := _LLMC_HEADER.unpack_from(head))[0] in _LLMC_DTYPES:
        dtype = np.dtype(_LLMC_DTYPES[fields[0]])
        _check_size(file, _LLMC_HEADER_BYTES + fields[2] * dtype.itemsize)
        return windows.TokenFile(file, "llm.c's tokens", dtype, _LLMC_HEADER_BYTES, end_token)
    if head.startswith(b"\x93NUMPY"):
        return _open_array(file, head, end_token)
    if file.name.endswith(".bin") and (index := _find_index(file)):
        return _open_megatron(file, index, end_token)
    if file.name.endswith(".bin") and b"\0" in head:
        raise NotText("is binary, but has neither llm.c's header nor Megatron's .idx file beside it")
    return None


def _open_array(file: StoredFile, head: bytes, end_token: int) -> DocumentFile:
    stream = io.BytesIO(head)
    try:
        np.lib.format.read_magic(stream)
        shape, _, dtype = np.lib.format.read_array_header_1_0(stream)
    except ValueError:
        raise NotText("has a damaged NumPy header") from None
    if len(shape) != 1 or dtype.kind not in "iu":
        raise NotText(f"holds an array of {dtype} with shape {shape}, not a list of token ids")
    _check_size(file, stream.tell() + shape[0] * dtype.itemsize)
    return windows.TokenFile(file, "tokens", dtype, stream.tell(), end_token)


def _find_index(file: StoredFile) -> StoredFile | None:
    url = re.sub(r"([*?\[])", r"[\1]", file.url.removesuffix(".bin")) + ".idx"
    try:
        return next(iter(list_files(url)), None)
    except StorageError as error:
        if isinstance(error.__cause__, FileNotFoundError):
            return None
        raise


def _open_megatron(file: StoredFile, index: StoredFile, end_token: int) -> DocumentFile:
    try:
        dtype, count = parse_header(read_range(index, 0, HEADER_BYTES), index.size_bytes, index.label)
    except ValueError as error:
        raise NotText(f"cannot be used: {error}") from None
    if count:
        last_length = HEADER_BYTES + 4 * (count - 1)
        last_offset = HEADER_BYTES + 4 * count + 8 * (count - 1)
        (length,) = struct.unpack("<i", read_range(index, last_length, last_length + 4))
        (offset,) = struct.unpack("<q", read_range(index, last_offset, last_offset + 8))
        _check_size(file, offset + length * dtype.itemsize)
    return windows.TokenFile(file, "Megatron's tokens", dtype, 0, end_token)


def _check_size(file: StoredFile, expected_bytes: int) -> None:
    if file.size_bytes != expected_bytes:
        problem = "truncated" if file.size_bytes < expected_bytes else "too long"
        raise NotText(
            f"is {problem}: it has {file.size_bytes:,} bytes instead of {expected_bytes:,}; copy it again"
        )


def _zstd_window_bytes(head: bytes) -> int:
    """Return the window of the first zstd frame (RFC 8878, section 3.1.1.1), or 0 for another format."""
    if re.match(rb"[\x50-\x5f]\x2a\x4d\x18", head):  # a skippable frame
        head = head[8 + int.from_bytes(head[4:8], "little") :]
    if len(head) < 14 or not head.startswith(b"\x28\xb5\x2f\xfd"):
        return 0
    flags = head[4]
    if not flags & 0x20:
        return 1 << 10 + (head[5] >> 3)
    start = 5 + (0, 1, 2, 4)[flags & 3]  # The window of a single segment is its content.
    return int.from_bytes(head[start : start + (1 << (flags >> 6))], "little")
