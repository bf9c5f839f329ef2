"""Any file that people keep text in, opened as text: the one place that settles compression and encoding.

Problem: readers of tables take a byte-order mark for a letter, UTF-16 for letters with zeros between them and a
web page for prose, and a model trained on that says nothing.
Method: what a file is shows in its first bytes, whatever its name: how it is compressed, how it is encoded, or
that it is no text. Everything is a stream, so that a file's size does not matter.
What it does not do: guess. Text in a legacy code page is refused with the byte that is not UTF-8.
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
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path, PurePosixPath
from typing import IO, Any, cast

import pyarrow as pa

HEAD_BYTES = 4096
"""How much of a file decides what it is."""


class NotText(ValueError):
    """A file that cannot be read as text; the message goes on a sentence that began with the file's name."""


def _open_zstd(stream: IO[bytes]) -> IO[bytes]:
    return cast(IO[bytes], io.BufferedReader(pa.CompressedInputStream(stream, "zstd")))


_COMPRESSIONS: dict[bytes, Callable[[Any], Any]] = {
    rb"\x1f\x8b\x08": gzip.open,
    rb"BZh[1-9]1AY&SY": bz2.open,
    rb"\xfd7zXZ\x00": lzma.open,
    rb"\x28\xb5\x2f\xfd": _open_zstd,
}
_COMPRESSED_ENDINGS = (".gz", ".bz2", ".xz", ".zst", ".zstd")
_ENCODINGS = {  # UTF-32 before UTF-16: the shorter mark is how the longer one begins
    codecs.BOM_UTF8: "utf-8-sig",
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_CONTROLS = bytes(set(range(32)) - set(b"\t\n\v\f\r\x1b"))
"""What text has next to none of; in UTF-16 every other byte is one, whatever the alphabet: 0 or 4, 6 and 14."""
_REFUSED = {
    rb"%PDF-": "is a PDF: convert it to text first, with pdftotext for one",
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
        "is a web page, and its tags would be trained on: take the text out first, with trafilatura for one, "
        "or call it .txt to train on the source",
    ),
    ".ipynb": "is a notebook: convert it first, with 'jupyter nbconvert --to markdown'",
}
_BROKEN = (EOFError, OSError, lzma.LZMAError, zlib.error, zipfile.BadZipFile, RuntimeError)
"""What readers of compressed files raise: a RuntimeError asks for a password, or names an unknown compression."""


@dataclass(frozen=True)
class TextFile:
    """A file, or one inside a zip archive, that may hold text."""

    name: str
    """What messages call it."""
    opener: Callable[[], IO[bytes]]

    @cached_property
    def ending(self) -> str:
        """What the name says about the contents: lower case and without the compression, such as `.jsonl`."""
        endings = [suffix.lower() for suffix in PurePosixPath(self.name).suffixes]
        while endings and endings[-1] in _COMPRESSED_ENDINGS:
            endings.pop()
        return endings[-1] if endings else ""

    @contextmanager
    def open_bytes(self) -> Iterator[IO[bytes]]:
        """The contents, uncompressed.

        Raises:
            NotText: the file cannot be read to its end, or not at all.
        """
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
        except _BROKEN as error:
            reason = getattr(error, "strerror", None) or str(error) or type(error).__name__
            raise NotText(f"cannot be read ({reason})") from None

    @contextmanager
    def open_text(self) -> Iterator[IO[str]]:
        r"""The contents as text, without its byte-order mark and with `\n` for every line ending.

        Raises:
            NotText: it is something else, or in an encoding that only its author knows.
        """
        if self.ending in _REFUSED_ENDINGS:
            raise NotText(_REFUSED_ENDINGS[self.ending])
        with self.open_bytes() as stream:
            head = stream.read(HEAD_BYTES)
        encoding = _encoding(head)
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


def text_files(path: Path) -> Iterator[TextFile]:
    """The file at `path`, or those inside it in name order if it is a zip archive; read each before taking the next.

    Raises:
        NotText: it cannot be read, or is a zip archive by format but a document by content.
    """
    try:
        with path.open("rb") as file:
            is_archive = file.read(2) == b"PK" and zipfile.is_zipfile(file)
        if not is_archive:
            yield TextFile(str(path), partial(_open_stored, path))
            return
        with zipfile.ZipFile(path) as archive:
            names = sorted(entry.filename for entry in archive.infolist() if not entry.is_dir())
            if {"[Content_Types].xml", "mimetype"} & set(names):
                raise NotText(_REFUSED[rb"\xd0\xcf\x11\xe0"])
            for name in names:
                if not _is_hidden(PurePosixPath(name)):
                    yield TextFile(f"{path}/{name}", partial(archive.open, name))
    except (OSError, zipfile.BadZipFile) as error:
        raise NotText(f"cannot be read ({getattr(error, 'strerror', None) or error})") from None


def _open_stored(path: Path) -> IO[bytes]:
    return path.open("rb")


def _is_hidden(path: PurePosixPath) -> bool:
    return any(part.startswith((".", "__MACOSX")) for part in path.parts)


def refuse_known(head: bytes) -> None:
    """Raises `NotText` with the way out if these first bytes are those of a format that is not read."""
    for magic, reason in _REFUSED.items():
        if re.match(magic, head, re.DOTALL):
            raise NotText(reason)


def _encoding(head: bytes) -> str:
    refuse_known(head)
    for mark, encoding in _ENCODINGS.items():
        if head.startswith(mark):
            return encoding
    if len(head.translate(None, _CONTROLS)) < 0.9 * len(head):
        raise NotText(
            "has control characters all over: it is binary data, or UTF-16 without a byte-order mark, which "
            "'iconv -f UTF-16LE -t UTF-8' converts"
        )
    return "utf-8"
