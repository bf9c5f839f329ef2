"""Reads JSON Lines, plain text and token ids from the middle of a file.

The decompressed bytes are seen as windows of `UNIT_BYTES`. A unit begins at the first boundary in its window, such as
the end of a line. Every reader finds the same boundaries, wherever it starts, so ranges neither overlap nor leave gaps.
"""

from __future__ import annotations

import json
import re
from abc import abstractmethod
from collections.abc import Iterator, Sequence
from typing import IO, Any, NamedTuple

import numpy as np

from moe_fragment.data.corpora.documents import (
    UNIT_BYTES,
    WIKITEXT_TITLE,
    Document,
    DocumentFile,
    Unit,
    Units,
)
from moe_fragment.data.corpora.storage import StoredFile, open_file
from moe_fragment.data.formats import row_text
from moe_fragment.data.plain_text import NotText, TextFile

_READ_BYTES = UNIT_BYTES
_OVERLAP_BYTES = 1024
"""How far a boundary pattern may look beyond either end of its window."""
_MAX_LINE_BYTES = 1 << 28
_BOM = b"\xef\xbb\xbf"


class _Boundary(NamedTuple):
    offset: int
    is_clean: bool
    """Whether it lies between two documents."""


class _Buffer:
    """A forward-moving view of a stream. It always reads equal blocks, so that decompressors advance alike."""

    def __init__(self, stream: IO[bytes], start: int, *, can_seek: bool) -> None:
        self._stream = stream
        self.data = bytearray()
        self.start = stream.seek(start) if can_seek else 0
        self.is_at_end = False
        while self.end < start and not self.is_at_end:
            self.drop_before(self.end)
            self.fill(self.end + 1)

    @property
    def end(self) -> int:
        return self.start + len(self.data)

    def fill(self, end: int) -> None:
        while self.end < end and not self.is_at_end:
            block = self._stream.read(_READ_BYTES)
            self.data += block
            self.is_at_end = not block

    def drop_before(self, offset: int) -> None:
        if offset > self.start:
            del self.data[: offset - self.start]
            self.start = offset

    def read(self, start: int, end: int) -> bytes:
        return bytes(self.data[start - self.start : end - self.start])

    def search(self, pattern: re.Pattern[bytes], start: int) -> int | None:
        """Return the first end of a match that lies in the window at `start`."""
        first = max(0, start - self.start - _OVERLAP_BYTES)
        for match in pattern.finditer(self.data, first, start - self.start + UNIT_BYTES + _OVERLAP_BYTES):
            if start <= (offset := self.start + match.end()) < start + UNIT_BYTES:
                return offset
        return None


class WindowedFile(DocumentFile):
    """A file that is read in windows. Its `position` is the number of the next window."""

    _header_bytes = 0

    def __init__(self, file: StoredFile, *, is_compressed: bool) -> None:
        super().__init__(file)
        self._is_compressed = is_compressed

    def cuts(self, offsets: Sequence[int]) -> list[int]:
        return [] if self._is_compressed else [offset - offset % UNIT_BYTES for offset in offsets]

    def range_around(self, start: int, stop: int) -> tuple[int, int]:
        return (
            super().range_around(start, stop)
            if self._is_compressed
            else (start, min(stop, self.file.size_bytes))
        )

    def units(self, start: int, stop: int, position: int = 0) -> Units:
        window = position or start // UNIT_BYTES
        is_to_end = stop >= self.file.size_bytes
        opened: list[IO[bytes]] = []

        def opener() -> IO[bytes]:
            opened.append(open_file(self.file, stop=stop))
            return opened[-1]

        with TextFile(self.file.label, opener).open_bytes() if self._is_compressed else opener() as stream:
            first = max(0, window * UNIT_BYTES - _OVERLAP_BYTES)
            buffer = _Buffer(stream, first, can_seek=not self._is_compressed)
            begin = self._next_boundary(buffer, window) if window else _Boundary(self._header_bytes, True)
            while is_to_end or window * UNIT_BYTES < stop:
                window += 1
                is_empty = begin.offset >= window * UNIT_BYTES  # A long line has passed this window.
                end = begin if is_empty else self._next_boundary(buffer, window)
                documents = [] if is_empty else self._parse(buffer.read(begin.offset, end.offset), begin, end)
                buffer.drop_before(min(end.offset, (window + 1) * UNIT_BYTES - _OVERLAP_BYTES))
                begin = end
                stored = opened[-1].tell() if self._is_compressed else min(stop, window * UNIT_BYTES)
                if documents:
                    yield Unit(documents, window, stored)
                if buffer.is_at_end and end.offset >= buffer.end:
                    return

    def _next_boundary(self, buffer: _Buffer, window: int) -> _Boundary:
        """Return the first boundary in this window or a later one, or else the end of the file."""
        start = window * UNIT_BYTES
        while True:
            buffer.fill(start + UNIT_BYTES + _OVERLAP_BYTES)
            if buffer.is_at_end and start >= buffer.end:
                return _Boundary(buffer.end, True)
            if (found := self._find_boundary(buffer, start)) is not None:
                return found._replace(is_clean=True) if found.offset >= buffer.end else found
            start += UNIT_BYTES
            if len(buffer.data) > _MAX_LINE_BYTES:
                raise NotText(f"has a line of more than 256 MiB near byte {window * UNIT_BYTES:,}")

    @abstractmethod
    def _find_boundary(self, buffer: _Buffer, start: int) -> _Boundary | None:
        """Return the first boundary in the window at `start`, if it has one."""

    @abstractmethod
    def _parse(self, data: bytes, begin: _Boundary, end: _Boundary) -> list[Document]:
        """Return the documents between two boundaries."""


def _decode(data: bytes, offset: int) -> str:
    try:
        return (data if offset else data.removeprefix(_BOM)).decode()
    except UnicodeDecodeError as error:
        raise NotText(
            f"has the byte 0x{data[error.start]:02X} at offset {offset + error.start:,}, which is not UTF-8 text; if "
            "the file was written in Windows-1252 or Latin-1, 'iconv -f WINDOWS-1252 -t UTF-8' converts it"
        ) from None


def is_skipped_line(line: str) -> bool:
    """Return whether a line of a JSON Lines file is blank, a comment, or a command of a Wikipedia search dump."""
    return not line.strip() or line.lstrip().startswith(("```", "//", "#", '{"index":{"_'))


class JsonLinesFile(WindowedFile):
    """One document per line, under the key `column`."""

    def __init__(self, file: StoredFile, column: str, *, is_compressed: bool) -> None:
        super().__init__(file, is_compressed=is_compressed)
        self.description = f"JSON Lines, field {column!r}"
        self._column = column

    def _find_boundary(self, buffer: _Buffer, start: int) -> _Boundary | None:
        first = start - buffer.start - 1
        newline = buffer.data.find(b"\n", first, first + UNIT_BYTES)
        return None if newline < 0 else _Boundary(buffer.start + newline + 1, True)

    def _parse(self, data: bytes, begin: _Boundary, end: _Boundary) -> list[Document]:
        where = f"near byte {begin.offset:,}"
        texts = []
        for line in _decode(data, begin.offset).split("\n"):
            if not is_skipped_line(line):
                try:
                    texts.append(row_text(json.loads(line), self._column, where))
                except json.JSONDecodeError as error:
                    raise NotText(f"has a line {where} that is not valid JSON ({error.msg})") from None
        return [Document(text) for text in texts if text]


class Separator(NamedTuple):
    """How a text file marks its documents. A match of `pattern` is removed, and a document starts after it."""

    description: str
    pattern: str
    leading: str = ""
    """A pattern that is removed from the start of each document."""


END_OF_TEXT = Separator(
    "documents between <|endoftext|>", r"(?:\r\n?|\n)?<\|endoftext\|>(?:[ \t]{0,8}(?:\r\n?|\n))?"
)
WIKI_EXTRACTOR = Separator("WikiExtractor's documents", r"(?:\r?\n)?</doc>\r?\n", r"<doc [^\n]*>\r?\n")
WIKITEXT = Separator("WikiText's articles", rf"(?<=\n \n)(?={WIKITEXT_TITLE.pattern} \n)")
_WEAK_BOUNDARIES = tuple(
    re.compile(pattern)
    # Tokenizers join neither across the first of these nor across the third.
    for pattern in (rb"(?<=\S\n)(?=\S)", rb"\n", rb"(?<=\S)(?= \S)", rb"(?=[^\x80-\xbf\n])")
)


class PlainTextFile(WindowedFile):
    """One document, or several between separators. A long document is read in parts, which end with a line."""

    def __init__(self, file: StoredFile, separator: Separator | None, *, is_compressed: bool) -> None:
        super().__init__(file, is_compressed=is_compressed)
        self.description = "text"
        self._separator = separator
        self._pattern = separator and re.compile(separator.pattern.encode())

    def _find_boundary(self, buffer: _Buffer, start: int) -> _Boundary | None:
        if self._pattern and (offset := buffer.search(self._pattern, start)) is not None:
            return _Boundary(offset, True)
        if buffer.is_at_end and buffer.end < start + UNIT_BYTES:
            return None
        offsets = (buffer.search(pattern, start) for pattern in _WEAK_BOUNDARIES)
        return next((_Boundary(offset, False) for offset in offsets if offset is not None), None)

    def _parse(self, data: bytes, begin: _Boundary, end: _Boundary) -> list[Document]:
        parts = self._pattern.split(data) if self._pattern else [data]
        documents = []
        for index, part in enumerate(parts):
            text = _decode(part, begin.offset + (index > 0)).replace("\r\n", "\n").replace("\r", "\n")
            starts = index > 0 or begin.is_clean
            ends = index < len(parts) - 1 or end.is_clean
            if starts and self._separator and self._separator.leading:
                text = re.sub(rf"\A{self._separator.leading}", "", text)
            if text.strip() or not (starts and ends):
                documents.append(Document(text, starts, ends))
        return documents


class TokenFile(WindowedFile):
    """Token ids after a header. Each document ends with `end_token`, if the file has that token at all."""

    def __init__(
        self, file: StoredFile, description: str, dtype: np.dtype[Any], header_bytes: int, end_token: int
    ) -> None:
        super().__init__(file, is_compressed=False)
        self.description = description
        self._dtype = dtype
        self._header_bytes = header_bytes
        self._end_token = end_token

    def _find_boundary(self, buffer: _Buffer, start: int) -> _Boundary:
        size = self._dtype.itemsize
        tokens = np.frombuffer(buffer.read(start - size, start - size + UNIT_BYTES), self._dtype)
        ends = np.flatnonzero(tokens == self._end_token)
        return _Boundary(start + size * int(ends[0]), True) if len(ends) else _Boundary(start, False)

    def _parse(self, data: bytes, begin: _Boundary, end: _Boundary) -> list[Document]:
        tokens = np.frombuffer(data, self._dtype)
        return [*self._split(tokens, begin, end)]

    def _split(self, tokens: np.ndarray[Any, Any], begin: _Boundary, end: _Boundary) -> Iterator[Document]:
        parts = [
            part for part in np.split(tokens, np.flatnonzero(tokens == self._end_token) + 1) if len(part)
        ]
        for index, part in enumerate(parts):
            yield Document(part, index > 0 or begin.is_clean, index < len(parts) - 1 or end.is_clean)
