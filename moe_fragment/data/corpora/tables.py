"""Reads Parquet files by row group, and other tables from their beginning."""

from __future__ import annotations

import itertools
import re
from bisect import bisect_left
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from typing import IO

import pyarrow as pa
import pyarrow.parquet as pq

from moe_fragment.data.corpora.documents import (
    PROSE_ENDINGS,
    UNIT_BYTES,
    WIKITEXT_TITLE,
    Document,
    DocumentFile,
    Unit,
    Units,
    find_text_column,
)
from moe_fragment.data.corpora.storage import RangeReader, StoredFile, open_file
from moe_fragment.data.corpora.windows import END_OF_TEXT
from moe_fragment.data.formats import arrow_kinds, read_columns, read_texts
from moe_fragment.data.plain_text import NotText, TextFile, file_ending, unpacked

_BUFFER_BYTES = 1 << 18
_MAX_BATCH_ROWS = 1024
_SNIFFED_ROWS = 8


@contextmanager
def _parsing() -> Iterator[None]:
    try:
        yield
    except (pa.ArrowException, OSError, UnicodeDecodeError) as error:
        raise NotText(f"cannot be read as Parquet ({str(error).strip().partition(chr(10))[0]})") from None


class ParquetFile(DocumentFile):
    """One document per row. A row's offset is its share of the file's rows, and `position` is the next row."""

    def __init__(self, file: StoredFile, column: str | None) -> None:
        super().__init__(file)
        with _parsing():
            self._table = pq.ParquetFile(RangeReader(file), buffer_size=_BUFFER_BYTES, pre_buffer=False)
            schema = self._table.schema_arrow
            self._column = find_text_column(arrow_kinds(schema), column)
            if schema.names.count(self._column) > 1:
                raise NotText(f"has several columns called {self._column!r}; give them distinct names")
            metadata = self._table.metadata
            self._groups = [metadata.row_group(group) for group in range(metadata.num_row_groups)]
            self._first_rows = [0, *itertools.accumulate(group.num_rows for group in self._groups)]
            self._has_lines = schema.names == ["text"] and self._begins_like_wikitext()
        starts = {0, file.size_bytes, *(() if self._has_lines else map(self._offset_of, self._first_rows))}
        self._starts = sorted(starts)
        self.description = "WikiText's articles" if self._has_lines else f"Parquet, column {self._column!r}"

    def cuts(self, offsets: Sequence[int]) -> list[int]:
        return [self._starts[bisect_left(self._starts, offset)] for offset in offsets]

    def range_around(self, start: int, stop: int) -> tuple[int, int]:
        first = bisect_left(self._starts, start)
        last = bisect_left(self._starts, min(stop, self.file.size_bytes))
        return self._starts[first if first < last else first - 1], self._starts[last]

    def units(self, start: int, stop: int, position: int = 0) -> Units:
        with _parsing():
            batches = self._batches(start, stop, position)
            if self._has_lines:
                yield from self._articles(batches, position)
                return
            for end, texts in batches:
                if end > position:
                    yield Unit([Document(text) for text in texts if text], end, self._offset_of(end))

    def _offset_of(self, row: int) -> int:
        return self.file.size_bytes * row // max(1, self._first_rows[-1])

    def _batches(self, start: int, stop: int, position: int) -> Iterator[tuple[int, list[str | None]]]:
        """Yield the texts of the row groups in a range, in batches, each with the number of the row after it."""
        for number, group in enumerate(self._groups):
            row = self._first_rows[number]
            if not start <= self._offset_of(row) < stop or row + group.num_rows <= position:
                continue
            size = min(max(1, UNIT_BYTES * group.num_rows // max(1, group.total_byte_size)), _MAX_BATCH_ROWS)
            for batch in self._table.iter_batches(size, [number], [self._column], use_threads=False):
                row += len(batch)
                if row > position:
                    yield row, batch.column(0).to_pylist()

    def _begins_like_wikitext(self) -> bool:
        """Return whether the rows are the lines of articles, with titles such as ` = Title = `."""
        statistics = self._groups[0].column(0).statistics if self._groups else None
        if statistics is not None and statistics.has_min_max and statistics.min_raw:
            return False  # WikiText has empty rows. This saves fetching a row group.
        rows = (text for _, texts in self._batches(0, self.file.size_bytes, 0) for text in texts)
        texts = [*filter(None, itertools.islice(rows, _SNIFFED_ROWS))]
        return any(map(WIKITEXT_TITLE.fullmatch, texts)) and all(text.endswith("\n") for text in texts)

    def _articles(self, batches: Iterable[tuple[int, list[str | None]]], position: int) -> Units:
        """Join the rows from `position` on. An article starts at a title between two empty rows."""
        lines: list[str] = []
        row = position
        for end, texts in batches:
            for text in texts[len(texts) - (end - row) :]:
                lines.append(text or "")
                row += 1
                if len(lines) > 3 and not lines[-3] and not text and WIKITEXT_TITLE.fullmatch(lines[-2]):
                    yield Unit([Document("".join(lines[:-2]))], row - 2, self._offset_of(row))
                    del lines[:-2]
        if text := "".join(lines):
            yield Unit([Document(text)], row, self.file.size_bytes)


class SequentialFile(DocumentFile):
    """A table, a zip archive or a text in UTF-16, for the readers of `formats`. `position` counts documents."""

    state_bytes = 1 << 25  # These readers work in large batches.

    def __init__(self, file: StoredFile, column: str | None) -> None:
        super().__init__(file)
        self._given_column = column
        self.description = file_ending(file.name).lstrip(".").upper() or "text"
        with closing(self._texts()) as texts:
            next(texts, None)  # checks the columns

    def units(self, start: int, stop: int, position: int = 0) -> Units:
        documents = []
        characters = 0
        count = 0
        with closing(self._texts()) as texts:
            for count, (text, offset_bytes) in enumerate(texts, start=1):
                if count <= position:
                    continue
                documents.append(Document(text))
                characters += len(text)
                if characters >= UNIT_BYTES:
                    yield Unit(documents, count, offset_bytes)
                    documents = []
                    characters = 0
        if documents:
            yield Unit(documents, count, self.file.size_bytes)

    def _texts(self) -> Generator[tuple[str, float]]:
        """Yield each text with the offset of its end in the stored file, which is interpolated within a batch."""
        opened: list[IO[bytes]] = []

        def opener() -> IO[bytes]:
            opened[:] = [open_file(self.file)]
            return opened[0]

        offset_bytes = 0.0
        for member in unpacked(TextFile(self.file.label, opener, is_streamed=True)):
            names = read_columns(member, self._given_column or "text")
            column = find_text_column(dict.fromkeys(names, "text"), self._given_column) if names else "text"
            for batch in read_texts(member, column):
                texts = [*filter(None, batch.to_pylist())]
                if member.ending in PROSE_ENDINGS:
                    texts = [
                        part for text in texts for part in re.split(END_OF_TEXT.pattern, text) if part.strip()
                    ]
                reached = self.file.size_bytes if opened[0].closed else opened[0].tell()
                per_character = max(0.0, reached - offset_bytes) / max(1, sum(map(len, texts)))
                for text in texts:
                    offset_bytes += per_character * len(text)
                    yield text, offset_bytes
