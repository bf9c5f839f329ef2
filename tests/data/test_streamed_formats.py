"""A local file gives the same documents with and without streaming, or is refused with the cause."""

from __future__ import annotations

import gzip
import io
import zipfile
from pathlib import Path
from unittest import mock

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from datasets import Dataset, DatasetDict

from moe_fragment.data.streaming import files
from moe_fragment.data.text_source import hub_documents
from moe_fragment.schema import ConfigError
from moe_fragment.settings.data import DomainConfig

TEXTS = ["007", "NA", "café"]
CSV, JSONL = (
    "id,text\n1,007\n2,NA\n3,café\n".encode(),
    "".join(f'{{"text": "{text}"}}\n' for text in TEXTS).encode(),
)


def zipped(name: str, content: bytes) -> bytes:
    with zipfile.ZipFile(buffer := io.BytesIO(), "w") as archive:
        archive.writestr(name, content)
    return buffer.getvalue()


def parquet(*columns: str) -> bytes:
    pq.write_table(pa.table([TEXTS] * len(columns), names=columns), buffer := io.BytesIO())
    return buffer.getvalue()


def streamed(home: Path, path: str, data_files: str | None = None, split: str = "train") -> list[str]:
    config = DomainConfig(source="hub", path=path, data_files=data_files, split=split, streaming=True)
    dataset = files.DatasetFiles(config, path, "web", home)
    return [text for file in range(len(dataset.urls)) for text in dataset.texts(file, 0)]


def loaded(home: Path, path: str, data_files: str | None = None) -> list[str]:
    with mock.patch("datasets.config.HF_DATASETS_CACHE", home / "datasets"):
        return [*hub_documents(path, None, "train", "text", "web", home, data_files=data_files)["text"]]


NAMED = {
    "a.csv.zip": ("csv", zipped("a.csv", b"Export\n\n" + CSV)),
    "a.dat": ("csv", CSV),
    "a.zip": ("json", zipped("a.jsonl", JSONL)),
    "a.txt": ("text", "\n".join(TEXTS).encode("utf-8-sig")),
    "a.parquet.gz": ("parquet", gzip.compress(parquet("text"))),
}


# The CSV reader of the oldest supported `datasets` leaves its file to the garbage collector.
@pytest.mark.filterwarnings("ignore:unclosed file:ResourceWarning:pandas.io.common")
@pytest.mark.parametrize("name", NAMED)
def test_data_files_of_a_named_format(tmp_path: Path, name: str) -> None:
    path, content = NAMED[name]
    (file := tmp_path / name).write_bytes(content)
    assert streamed(tmp_path, path, str(file)) == loaded(tmp_path, path, str(file)) == TEXTS


def test_no_file_of_a_directory_is_skipped(tmp_path: Path) -> None:
    (folder := tmp_path / "corpus").mkdir()
    contents = {
        "a.jsonl": JSONL,
        "b.jsonl": JSONL,
        "c.JSONL": JSONL,
        "d.tab": CSV,
        "e.zip": zipped("e.csv", CSV),
    }
    for name, content in (contents | {"f.parquet": parquet("text"), "g.md": b"One\ndocument"}).items():
        (folder / name).write_bytes(content)
    assert streamed(tmp_path, str(folder)) == loaded(tmp_path, str(folder)) == [*TEXTS * 6, "One\ndocument"]


def test_saved_datasets(tmp_path: Path) -> None:
    dataset = Dataset.from_dict({"text": TEXTS})
    DatasetDict(train=dataset.select([0]), extra=dataset).save_to_disk(tmp_path / "saved")
    assert streamed(tmp_path, str(tmp_path / "saved"), split="extra") == TEXTS
    assert streamed(tmp_path, str(tmp_path / "saved" / "extra")) == TEXTS


REFUSED = {
    "twice.parquet": (parquet("text", "text"), "2 columns called 'text'"),
    "pointer.parquet": (b"version https://git-lfs.github.com/spec/v1\n", "git lfs pull"),
    "cut.jsonl.zst": (pa.compress(JSONL, "zstd", asbytes=True)[:-9], "ended before"),
    "chat.zip": (zipped("a.jsonl", b'{"messages": []}\n'), "only plain text can be streamed"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_unusable_files_are_refused_without_retries(tmp_path: Path, name: str) -> None:
    content, message = REFUSED[name]
    (tmp_path / name).write_bytes(content)
    with (
        mock.patch.object(files.log, "warning", side_effect=AssertionError),
        pytest.raises(ConfigError, match=message),
    ):
        streamed(tmp_path, str(tmp_path))
