"""The same text comes out of a file however it was encoded, compressed and named."""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import tempfile
import zipfile
from collections.abc import Callable
from pathlib import Path

import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from moe_fragment.data.plain_text import NotText, text_files

ENCODINGS = ("utf-8", "utf-8-sig", "utf-16", "utf-32")  # the last two write their mark


def zstd(data: bytes) -> bytes:
    sink = pa.BufferOutputStream()
    with pa.CompressedOutputStream(sink, "zstd") as stream:
        stream.write(data)
    return sink.getvalue().to_pybytes()


def zipped(data: bytes) -> bytes:
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("inside/notes.txt", data)
    return buffer.getvalue()


COMPRESSIONS: dict[str, Callable[[bytes], bytes]] = {
    "": bytes,
    ".gz": gzip.compress,
    ".bz2": bz2.compress,
    ".xz": lzma.compress,
    ".zst": zstd,
    ".zip": zipped,
}


def read(path: Path) -> str:
    texts = []
    for file in text_files(path):
        with file.open_text() as text:
            texts.append(text.read())
    assert len(texts) == 1
    return texts[0]


@given(
    text=st.text(
        st.characters(codec="utf-8", exclude_categories=["Cc"], exclude_characters="\ufeff"), max_size=50
    ).map("é\n".__add__),
    encoding=st.sampled_from(ENCODINGS),
    compression=st.sampled_from(list(COMPRESSIONS)),
    ending=st.sampled_from(["\n", "\r\n", "\r"]),
)
@settings(max_examples=60, derandomize=True)
def test_any_encoding_compression_and_line_ending(
    text: str, encoding: str, compression: str, ending: str
) -> None:
    data = COMPRESSIONS[compression](text.replace("\n", ending).encode(encoding))
    with tempfile.TemporaryDirectory() as folder:
        for name in (f"notes.txt{compression}", f"NOTES.TXT{compression.upper()}", "notes"):
            path = Path(folder, name)
            path.write_bytes(data)
            assert read(path) == text


def test_concatenated_compressed_streams(tmp_path: Path) -> None:
    for compression in (".gz", ".bz2", ".xz", ".zst"):
        path = tmp_path / f"log{compression}"
        path.write_bytes(COMPRESSIONS[compression](b"one ") + COMPRESSIONS[compression](b"two"))
        assert read(path) == "one two"


@pytest.mark.parametrize(
    ("name", "data", "message"),
    [
        ("a.txt", "plain\ncafé".encode("cp1252"), "line 2: byte 0xE9 is not UTF-8 text; .* WINDOWS-1252"),
        ("a.txt.gz", gzip.compress("café".encode("latin-1")), "line 1: byte 0xE9 is not UTF-8 text"),
        ("a.txt", b"x" * 100_000 + b"\n\xff", "line 2: byte 0xFF is not UTF-8 text"),
        *(
            ("a.txt", text.encode(encoding), "control characters: .* UTF-16 without a byte-order mark")
            for text in (
                "some text",
                "какой-то текст",
                "بعض النص",
                "ข้อความบางส่วน",
                "कुछ पाठ यहाँ है",
                "κάποιο κείμενο",
            )
            for encoding in ("utf-16-le", "utf-16-be")
        ),
        ("a.txt", b"\xff\xfe\x00\xd8a\x00", "is not the UTF-16 that its first bytes announce"),
        ("a.txt.gz", gzip.compress(b"some text" * 99)[:-9], r"cannot be read \(Compressed file ended"),
        ("a.txt.zst", zstd(b"some text" * 99)[:20], r"cannot be read \(Compressed file ended before"),
        ("a.zip", zipped(b"some text")[:60], "is a zip archive that is damaged"),
        ("a.HTML", b"<p>some text</p>", "is a web page"),
        ("a.htm.gz", gzip.compress(b"<p>some text</p>"), "is a web page"),
        ("a.ipynb", b'{"cells": []}', "is a notebook"),
        ("a.pdf", b"%PDF-1.7\n", "is a PDF"),
        ("a", b"\x89PNG\r\n\x1a\n", "is an image"),
        ("a.doc", b"\xd0\xcf\x11\xe0\xa1\xb1", "is an Office document"),
        ("a.tar.gz", gzip.compress(b"x" * 257 + b"ustar\x00"), "is an archive: unpack it"),
        ("a.txt", b"version https://git-lfs.github.com/spec/v1\noid sha256:1\n", "is a Git LFS pointer"),
        ("a", b"PAR1\x15\x04", "name has to end in .parquet"),
    ],
    ids=lambda value: "data" if isinstance(value, bytes) else None,  # Compressed data contains a timestamp.
)
def test_non_text_files_are_refused_with_advice(tmp_path: Path, name: str, data: bytes, message: str) -> None:
    (tmp_path / name).write_bytes(data)
    with pytest.raises(NotText, match=message):
        read(tmp_path / name)


def test_archives(tmp_path: Path) -> None:
    """Members are read in name order without macOS metadata, and zip-based documents are refused."""
    with zipfile.ZipFile(tmp_path / "a.zip", "w") as archive:
        for name in ("b.txt", "a/c.csv", "__MACOSX/._b.txt", ".DS_Store"):
            archive.writestr(name, name)
    files = list(text_files(tmp_path / "a.zip"))
    assert [(file.name, file.ending) for file in files] == [
        (f"{tmp_path}/a.zip/a/c.csv", ".csv"),
        (f"{tmp_path}/a.zip/b.txt", ".txt"),
    ]
    with zipfile.ZipFile(tmp_path / "letter.docx", "w") as archive:
        archive.writestr("[Content_Types].xml", "<Types/>")
    with pytest.raises(NotText, match="is an Office document"):
        list(text_files(tmp_path / "letter.docx"))
