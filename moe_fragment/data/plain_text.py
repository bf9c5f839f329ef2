"""Open files as text streams, detecting compression, encoding and binary formats from their first bytes.

Without these checks, byte-order marks, UTF-16 or HTML would silently end up in the training data. Legacy code pages
are not guessed: the error names the first byte that is not UTF-8.
"""

from __future__ import annotations

import bz2
import codecs
import gzip
import io
import lzma
import re
import zipfile
import zlib
from collections.abc import Callable, Iterator
from compression import zstd
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path, PurePosixPath
from typing import IO, Any, cast

HEAD_BYTES = 4096
"""Number of leading bytes used to detect a file's format."""


class NotText(ValueError):
    """Raised for a file that cannot be read as text. Callers prefix the message with the file name."""


def _open_zstd(stream: IO[bytes]) -> IO[bytes]:
    """Accept any window size, because `zstd --long` is common for corpora."""
    _, largest = zstd.DecompressionParameter.window_log_max.bounds()
    return cast(
        IO[bytes], zstd.ZstdFile(stream, options={zstd.DecompressionParameter.window_log_max: largest})
    )


_COMPRESSIONS: dict[bytes, Callable[[Any], Any]] = {
    rb"\x1f\x8b\x08": gzip.open,
    rb"BZh[1-9]1AY&SY": bz2.open,
    rb"\xfd7zXZ\x00": lzma.open,
    rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18": _open_zstd,  # pzstd begins with a skippable frame
}
_COMPRESSED_ENDINGS = (".gz", ".bz2", ".xz", ".zst", ".zstd")
_ENCODINGS = {  # UTF-32 comes first because its byte-order mark starts with that of UTF-16.
    codecs.BOM_UTF8: "utf-8-sig",
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_CONTROLS = bytes(set(range(32)) - set(b"\t\n\v\f\r\x1b"))
"""Control bytes, which are rare in UTF-8 text but make up about half of UTF-16 text in most alphabets."""
_REFUSED = {
    rb"%PDF-": "is a PDF: convert it to text first, for example with pdftotext",
    rb"\x89PNG|\xff\xd8\xff|GIF8|II\*\x00|MM\x00\*|RIFF....WEBP": "is an image, not text",
    rb"\xd0\xcf\x11\xe0": "is an Office document: save it as text or CSV first",
    rb"\{\\rtf": "is an RTF document: save it as text first",
    rb"7z\xbc\xaf|Rar!\x1a|.{257}ustar": "is an archive: unpack it first",
    rb"PK\x03\x04": "is a zip archive that is damaged",
    rb"PAR1|ARROW1": "is a table, whose name has to end in .parquet or .arrow",
    rb"version https://git-lfs": "is a Git LFS pointer and not the data, which 'git lfs pull' fetches",
}
_REFUSED_ENDINGS = {
    **dict.fromkeys(
        (".html", ".htm", ".xhtml", ".mhtml"),
        "is a web page, and its tags would be trained on: extract the text first, for example with trafilatura, or "
        "rename it to .txt to train on the source",
    ),
    ".ipynb": "is a notebook: convert it first, with 'jupyter nbconvert --to markdown'",
}
_READ_ERRORS = (
    EOFError,
    OSError,
    lzma.LZMAError,
    zstd.ZstdError,
    zlib.error,
    zipfile.BadZipFile,
    RuntimeError,
)
"""Exceptions raised by decompressors. `RuntimeError` means a password or an unknown compression method."""


@dataclass(frozen=True)
class TextFile:
    """A local or remote file, or a member of a zip archive, to be read as text."""

    name: str
    """The path shown in error messages."""
    opener: Callable[[], IO[bytes]]
    is_streamed: bool = False
    """Whether the first rows are needed before the whole file has been read."""
    assumed_ending: str | None = None
    """Replaces the name's extension, if the format is known to be another."""

    @cached_property
    def ending(self) -> str:
        """The lower-case file extension without compression suffixes, such as `.jsonl`."""
        return self.assumed_ending or file_ending(self.name)

    @contextmanager
    def open_bytes(self) -> Iterator[IO[bytes]]:
        """Open the file as a decompressed byte stream. Read errors are raised as `NotText`."""
        try:
            with self.opener() as stored:
                head = stored.read(HEAD_BYTES)
                stored.seek(0)
                for magic, decompress in _COMPRESSIONS.items():
                    if re.match(magic, head):
                        with decompress(stored) as stream:
                            yield stream
                        return
                yield stored
        except _READ_ERRORS as error:
            reason = getattr(error, "strerror", None) or str(error) or type(error).__name__
            raise NotText(f"cannot be read ({reason})") from None

    @contextmanager
    def open_text(self) -> Iterator[IO[str]]:
        """Open the file as text with universal newlines. Raises `NotText` for other formats and unknown encodings."""
        check_ending(self.ending)
        with self.open_bytes() as stream:
            head = stream.read(HEAD_BYTES)
        encoding = find_encoding(head)
        try:
            with self.open_bytes() as stream, io.TextIOWrapper(stream, encoding) as text:
                yield text
        except UnicodeDecodeError:
            raise NotText(self._undecodable(encoding)) from None

    def _undecodable(self, encoding: str) -> str:
        if not encoding.startswith("utf-8"):
            return f"is not the {encoding.upper()} that its first bytes announce"
        with self.open_bytes() as stream:
            for number, line in enumerate(stream, start=1):
                try:
                    line.decode()
                except UnicodeDecodeError as error:
                    return (
                        f"line {number}: byte 0x{line[error.start]:02X} is not UTF-8 text; if the file was written "
                        "in Windows-1252 or Latin-1, 'iconv -f WINDOWS-1252 -t UTF-8' converts it"
                    )
        return "is not UTF-8 text"


def is_compressed(head: bytes) -> bool:
    """Return whether a file with these leading bytes is decompressed when it is opened."""
    return any(re.match(magic, head) for magic in _COMPRESSIONS)


def file_ending(name: str) -> str:
    """Return the lower-case extension of a file name without compression suffixes, such as `.jsonl`."""
    endings = [suffix.lower() for suffix in PurePosixPath(name).suffixes]
    while endings and endings[-1] in _COMPRESSED_ENDINGS:
        endings.pop()
    return endings[-1] if endings else ""


def text_files(path: Path) -> Iterator[TextFile]:
    """Yield a `TextFile` for `path`, or one for each member if `path` is a zip archive.

    Members are yielded in name order. Read each member before advancing the iterator, which closes the archive when it
    ends. Raises `NotText` if the file is unreadable or is a zip-based Office document.
    """
    return unpacked(TextFile(str(path), partial(_open_stored, path)))


def unpacked(file: TextFile) -> Iterator[TextFile]:
    """Like `text_files`, for a file that may be remote."""
    try:
        with file.opener() as stored:
            is_archive = stored.read(2) == b"PK" and zipfile.is_zipfile(stored)
        if not is_archive:
            yield file
            return
        with file.opener() as stored, zipfile.ZipFile(stored) as archive:
            names = sorted(entry.filename for entry in archive.infolist() if not entry.is_dir())
            if {"[Content_Types].xml", "mimetype"} & set(names):
                raise NotText(_REFUSED[rb"\xd0\xcf\x11\xe0"])
            for name in names:
                if not _is_hidden(PurePosixPath(name)):
                    yield TextFile(f"{file.name}/{name}", partial(archive.open, name), file.is_streamed)
    except (OSError, zipfile.BadZipFile) as error:
        raise NotText(f"cannot be read ({getattr(error, 'strerror', None) or error})") from None


def _open_stored(path: Path) -> IO[bytes]:
    return path.open("rb")


def _is_hidden(path: PurePosixPath) -> bool:
    return any(part.startswith((".", "__MACOSX")) for part in path.parts)


def check_ending(ending: str) -> None:
    """Raise `NotText` with conversion advice for an extension such as `.html`."""
    if ending in _REFUSED_ENDINGS:
        raise NotText(_REFUSED_ENDINGS[ending])


def check_signature(head: bytes) -> None:
    """Raise `NotText` with conversion advice if the leading bytes belong to a known unsupported format."""
    for magic, reason in _REFUSED.items():
        if re.match(magic, head, re.DOTALL):
            raise NotText(reason)


def find_encoding(head: bytes) -> str:
    """Return the encoding of a text with these leading bytes. Raise `NotText` if they are not text."""
    check_signature(head)
    for mark, encoding in _ENCODINGS.items():
        if head.startswith(mark):
            return encoding
    if len(head.translate(None, _CONTROLS)) < 0.9 * len(head):
        raise NotText(
            "has many control characters: it is binary data, or UTF-16 without a byte-order mark; if it is UTF-16, "
            "convert it with 'iconv -f UTF-16LE -t UTF-8'"
        )
    return "utf-8"
