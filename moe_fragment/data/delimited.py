"""Read CSV and TSV files: skip title lines, detect the header and separator, and yield rows with line numbers."""

from __future__ import annotations

import csv
import itertools
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from moe_fragment.data.plain_text import NotText, TextFile

_SEPARATORS = ",;\t|"
_HEADER_WITHIN_LINES = 30
_STREAM_TRIAL_ROWS = 1000
_COLUMN_NAME = re.compile(r"[^\W\d][\w.-]*")


@dataclass(frozen=True)
class Header:
    """A possible header line of a CSV or TSV file, split into column names."""

    line: int
    separator: str
    names: list[str]
    is_spaced: bool
    """Whether a space follows the separator."""

    @property
    def filled(self) -> int:
        """Number of cells that are not empty."""
        return sum(map(bool, self.names))


def find_header(file: TextFile, is_wanted: Callable[[Sequence[str]], bool]) -> Header | None:
    """Find the header line of a CSV or TSV file, or return None if the file is empty.

    `is_wanted` receives the column names of each possible header, and the first match is returned. Without a match, the
    result is the line that looks most like a header.
    """
    csv.field_size_limit(sys.maxsize)  # documents exceed the default limit
    usual = "," if file.ending == ".csv" else "\t"
    separators = sorted(_SEPARATORS, key=lambda separator: separator != usual)
    candidates: list[Header] = []
    widest = previous = 0
    with file.open_text() as stream:
        lines = ((number, line) for number, line in enumerate(stream, start=1) if line.strip())
        for number, line in itertools.islice(lines, _HEADER_WITHIN_LINES):
            splits = [_split(number, line, separator) for separator in separators]
            header = max(splits, key=lambda split: (is_wanted(split.names), len(split.names)))
            is_comment = line.lower().startswith(("sep=", "# ")) and not is_wanted(header.names)
            if is_comment or not header.filled:
                continue
            # A title is narrower than the table, or set off from it. Other lines are data, whatever they contain.
            if header.filled > widest or widest == 1 or number > previous + 1:
                if is_wanted(header.names):
                    return header
                candidates.append(header)
            widest, previous = max(widest, header.filled), number
    named = (header for header in candidates if all(map(_COLUMN_NAME.fullmatch, header.names)))
    return max(named, key=lambda header: header.filled, default=next(iter(candidates), None))


def read_cells(
    file: TextFile, header: Header, *, skip_spaces: bool = False
) -> Iterator[tuple[int, list[str]]]:
    """Yield the line number and cells of each row.

    By default, spaces after a separator belong to the cell (RFC 4180). `skip_spaces` drops them. They are also dropped
    if the file cannot be parsed otherwise, as with the row `1, "a, b"`.

    Raises:
        NotText: a row does not match the header, or a quote is not closed.
    """
    if not skip_spaces:
        try:
            rows = _parse(file, header, skip_spaces=False)
            for _ in itertools.islice(rows, _STREAM_TRIAL_ROWS if file.is_streamed else None):
                pass
        except NotText:
            skip_spaces = True
    return _parse(file, header, skip_spaces=skip_spaces)


def _split(number: int, line: str, separator: str) -> Header:
    names = [name.strip() for name in next(csv.reader([line], delimiter=separator, skipinitialspace=True))]
    return Header(number, separator, names, f"{separator} " in line)


def _parse(file: TextFile, header: Header, *, skip_spaces: bool) -> Iterator[tuple[int, list[str]]]:
    width = len(header.names)
    separator = header.separator if width > 1 else "\x1f"  # in a single column, commas are text
    with file.open_text() as stream:
        lines = itertools.islice(stream, header.line - 1, None)
        rows = csv.reader(lines, delimiter=separator, strict=True, skipinitialspace=skip_spaces)
        line = header.line
        try:
            next(rows)
            line = header.line + rows.line_num
            for cells in rows:
                row = [] if width > 1 and cells == ["```"] else cells  # the end of a Markdown code block
                if (len(row) < width and "".join(row).strip()) or any(row[width:]):
                    raise NotText(
                        f"line {line}: {len(row)} cells where the header has {width}; "
                        f"text with {separator!r} or a line break in it needs quotes around it"
                    )
                if row:
                    yield line, row
                line = header.line + rows.line_num
        except csv.Error as error:
            raise NotText(f"line {line}: quotes do not match ({error})") from None
