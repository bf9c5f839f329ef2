"""Sample a large JSON or CSV file by parsing only the rows that start in evenly spaced windows of its bytes.

Every row is equally likely to start in a window, whatever its length. The sample is therefore unbiased, even if the
file is sorted by length, and the number of rows found gives an estimate of the total.
"""

from __future__ import annotations

import csv
import io
import itertools
import json
import re
from collections.abc import Callable, Iterator
from typing import IO, Any

from moe_fragment.data.delimited import Header
from moe_fragment.data.sampling.sample import RowSample
from moe_fragment.data.spacing import spread

WINDOW_BYTES = 1 << 15
_MAX_ROW_BYTES = 1 << 22
_SKIP_BYTES = 1 << 20
_TRIAL_ROWS = 3
_QUOTES = re.compile(r'(?<=[^"])"+(?=[^"])')
_LINE_BREAK = re.compile(r"\r\n?|\n")
_OBJECT = re.compile(r'\{\s*"')

Parser = Callable[[str, int], Iterator[tuple[int, Any]]]
"""Given a text and the length of its window, yields the offset and value of each row that starts in the window."""


class _CutRowError(Exception):
    """The text ends within a row that starts in the window."""


def json_parser(is_row: Callable[[dict[str, Any]], bool]) -> Parser:
    """Return a parser for JSON Lines and JSON arrays. `is_row` distinguishes rows from the objects within them."""
    decoder = json.JSONDecoder()

    def parse(text: str, window: int) -> Iterator[tuple[int, Any]]:
        position = 0
        while (match := _OBJECT.search(text, position)) and match.start() < window:
            position = match.end()
            try:
                value, end = decoder.raw_decode(text, match.start())
            except json.JSONDecodeError as error:
                is_cut = error.msg.startswith("Unterminated") or error.pos >= len(text) - len("\\u0000")
                if is_cut and len(text) < _MAX_ROW_BYTES:
                    raise _CutRowError from None
                continue
            if is_row(value):
                position = end
                yield match.start(), value

    return parse


def csv_parser(header: Header) -> Parser:
    """Return a parser for the rows below `header`."""
    separator = header.separator if len(header.names) > 1 else "\x1f"

    def rows_from(lines: io.StringIO, start: int, size: int) -> Iterator[tuple[int, list[str]]]:
        lines.seek(start)
        try:
            for cells in csv.reader(
                lines, delimiter=separator, strict=True, skipinitialspace=header.is_spaced
            ):
                if lines.tell() == size:
                    break
                if cells:
                    yield start, cells
                start = lines.tell()
        except csv.Error:
            if lines.tell() < size:
                return
        raise _CutRowError

    def fits(row: tuple[int, list[str]]) -> bool:
        return len(row[1]) == len(header.names)

    def parse(text: str, window: int) -> Iterator[tuple[int, Any]]:
        lines = io.StringIO(text, newline="")
        for first in _row_starts(text, window, separator):
            rows = itertools.takewhile(fits, rows_from(lines, first, len(text)))
            trial = list(itertools.islice(rows, _TRIAL_ROWS))
            if len(trial) < _TRIAL_ROWS:
                continue
            for start, cells in itertools.chain(trial, rows):
                if start > window:
                    break
                if [cell.strip() for cell in cells] != header.names:
                    yield start, dict(zip(header.names, cells, strict=True))
            return

    return parse


def _row_starts(text: str, window: int, separator: str) -> Iterator[int]:
    """Yield the offsets after the line breaks in the window that seem to be outside quoted cells."""
    boundaries = f"{separator}\r\n"
    is_quoted = False  # at the start of the text
    for run in _QUOTES.finditer(text):
        may_open = text[run.start() - 1] in boundaries
        may_close = text[run.end()] in boundaries
        if len(run[0]) % 2 and may_open != may_close:
            is_quoted = may_close != bool(text.count('"', 0, run.start()) % 2)
            break
    previous = 0
    for line_break in _LINE_BREAK.finditer(text, 0, window):
        is_quoted ^= bool(text.count('"', previous, line_break.end()) % 2)
        previous = line_break.end()
        if not is_quoted:
            yield previous


def sample_windows(
    stream: IO[bytes], name: str, span_bytes: int, windows: int, parse: Parser, limit: int
) -> RowSample:
    """Sample the first `span_bytes` of the UTF-8 file `name`. The stream is only read forward."""
    rows: list[tuple[str, Any]] = []
    buffer = b""
    position = 0  # of the buffer's end
    stride_bytes = max(WINDOW_BYTES, span_bytes // windows)
    for offset in range(0, span_bytes - WINDOW_BYTES + 1, stride_bytes):
        buffer = buffer[offset - position :] if offset < position else b""
        _skip(stream, offset - position)
        wanted_bytes = 2 * WINDOW_BYTES
        while True:
            buffer += stream.read(max(0, wanted_bytes - len(buffer)))
            found, is_cut = _parse_window(buffer[:wanted_bytes], parse)
            if not is_cut or len(buffer) < wanted_bytes or wanted_bytes > 4 * _MAX_ROW_BYTES:
                break
            wanted_bytes *= 4
        position = offset + len(buffer)
        rows += [(f"{name} near byte {offset + start}", row) for start, row in found]
    return RowSample(spread(rows, limit), len(rows) * stride_bytes / WINDOW_BYTES)


def _parse_window(buffer: bytes, parse: Parser) -> tuple[list[tuple[int, Any]], bool]:
    """Return the rows that start in the window at the beginning of `buffer`, and whether one more is incomplete."""
    window = len(buffer[:WINDOW_BYTES].decode(errors="ignore"))
    found: list[tuple[int, Any]] = []
    try:
        found.extend(parse(buffer.decode(errors="ignore"), window))
    except _CutRowError:
        return found, True
    return found, False


def _skip(stream: IO[bytes], count_bytes: int) -> None:
    if count_bytes > 0 and isinstance(getattr(stream, "raw", None), io.FileIO):
        stream.seek(count_bytes, io.SEEK_CUR)
        return
    while count_bytes > 0 and (block := stream.read(min(count_bytes, _SKIP_BYTES))):
        count_bytes -= len(block)
