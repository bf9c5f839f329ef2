"""Loading and caching of files, directories and datasets."""

from __future__ import annotations

import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from datasets import Dataset, DatasetDict

from moe_fragment.data import text_cache, text_source
from moe_fragment.data.corpus import TEXT
from moe_fragment.data.formats import read_texts
from moe_fragment.data.plain_text import TextFile
from moe_fragment.data.text_source import file_documents, hub_documents

MINE = "data.domains.mine"


@pytest.fixture
def cache(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("cache")


def read_hub(path: Path, cache: Path, split: str = "train", column: str = "text") -> list[str]:
    return list(hub_documents(str(path), None, split, column, MINE, cache)[TEXT])


def write(folder: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def test_files_folders_and_globs(tmp_path: Path, cache: Path) -> None:
    """A folder means all files below it; a glob still means files only, as long as it finds any."""
    write(
        tmp_path,
        {
            "b.txt": "second",
            "sub/c.md": "third",
            "a.JSONL": '{"text": "first"}\n',
            ".git/config": "x",
            "sub/.DS_Store": "x",
            "[1].txt": "literal",
        },
    )
    cases = {"": "first literal second third", "sub/": "third", "s*": "third", "*": "first literal second"}
    cases |= {"**/*.*": "first literal second third", "[1].txt": "literal", "[ab].*": "first second"}
    for pattern, texts in cases.items():
        documents = file_documents(f"{tmp_path}/{pattern}", "text", MINE, cache)
        assert sorted(documents[TEXT]) == sorted(texts.split()), pattern
    ordered = file_documents(str(tmp_path), "text", MINE, cache)[TEXT]
    assert list(ordered) == ["literal", "first", "second", "third"]


def test_nothing_to_read(tmp_path: Path, cache: Path) -> None:
    (tmp_path / "empty").mkdir()
    for name, message in (("*.txt", "no file matches"), ("empty", "no file in")):
        with pytest.raises(ValueError, match=rf"data\.domains\.mine\.files: {message} '.*{name[-4:]}'"):
            file_documents(str(tmp_path / name), "text", MINE, cache)
    with pytest.raises(ValueError, match=r"^data\.domains\.mine\.files: "):  # the system refuses such a name
        file_documents("x" * 300, "text", MINE, cache)


def test_bad_files_are_named_with_field_and_line(tmp_path: Path, cache: Path) -> None:
    write(tmp_path, {"a.txt": "fine", "bad.jsonl": '{"text": "a"}\n{"txt": "b"}\n'})
    with pytest.raises(
        ValueError, match=r"data\.domains\.mine\.files: /.*/bad\.jsonl line 2: no text under 'text'"
    ):
        file_documents(str(tmp_path), "text", MINE, cache)
    assert not list(cache.glob("*.arrow"))


def test_folders_with_splits(tmp_path: Path, cache: Path) -> None:
    """Splits are detected as in `load_dataset`, but the files are parsed by our readers."""
    write(tmp_path / "texts", {"a.txt": "one\ntwo", "b.MD": "three", "c.JSONL": '{"text": "four"}'})
    Dataset.from_dict({"text": ["five"]}).to_parquet(tmp_path / "texts" / "d.parquet")
    assert read_hub(tmp_path / "texts", cache) == ["one\ntwo", "three", "four", "five"]
    write(tmp_path / "tables", {"train.csv": "id;text\n1;2020-01-01\n2;NA\n", "test.csv": "id;text\n3;c\n"})
    assert read_hub(tmp_path / "tables", cache) == ["2020-01-01", "NA"]
    assert read_hub(tmp_path / "tables", cache, "test+train[50%:]") == ["c", "NA"]
    assert read_hub(tmp_path / "tables", cache, "all") == ["2020-01-01", "NA", "c"]
    with pytest.raises(ValueError, match=r"mine\.split: the dataset has no split 'dev', only train, test"):
        read_hub(tmp_path / "tables", cache, "dev[:1%]")
    card = "---\nconfigs:\n- config_name: verse\n  data_files: poems/*.txt\n---\n"
    write(tmp_path / "card", {"README.md": card, "poems/a.txt": "a rose", "b.txt": "no poem"})
    poems = hub_documents(str(tmp_path / "card"), "verse", "train", "text", MINE, cache)
    assert list(poems[TEXT]) == ["a rose"]
    write(tmp_path / "lines", {"data.json": '{"content": "a", "n": 1}\n{"content": "b", "n": 2}\n'})
    assert read_hub(tmp_path / "lines", cache, "train[:1]", "content") == ["a"]
    with pytest.raises(
        ValueError, match=r"mine\.path: .*data\.json line 1: no text .* is it 'text_column: content'"
    ):
        read_hub(tmp_path / "lines", cache)


@pytest.mark.parametrize("column", ["text", "content", "label"])
def test_saved_data_sets(tmp_path: Path, cache: Path, column: str) -> None:
    """A saved dataset can use any text column, even if another column is named `text`."""
    rows: dict[str, Any] = {
        "text": [1, 2, 3],
        "content": [["a"]] * 3,
        "label": [None] * 3,
        column: ["a", None, "c"],
    }
    one = Dataset.from_dict(rows)
    one.save_to_disk(tmp_path / "one")
    DatasetDict(train=one, test=one.select([2])).save_to_disk(tmp_path / "two")
    assert read_hub(tmp_path / "one", cache, "train", column) == ["a", None, "c"]
    assert read_hub(tmp_path / "two", cache, "test", column) == ["c"]
    assert read_hub(tmp_path / "two", cache, "train[:2]", column) == ["a", None]
    assert list(file_documents(str(tmp_path / "one"), column, MINE, cache)[TEXT]) == ["a", None, "c"]
    with pytest.raises(
        ValueError, match=r"mine\.files: .* splits train, test: to choose one, set 'source: hub'"
    ):
        file_documents(str(tmp_path / "two"), column, MINE, cache)
    with pytest.raises(ValueError, match=rf"text_column: .* no text under 'body', .*'{column}' \(text\)"):
        read_hub(tmp_path / "one", cache, "train", "body")


def test_hub_dataset(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, cache: Path) -> None:
    """A hub dataset is prepared in our cache if the cache of `datasets` is read-only."""
    calls: list[dict[str, str]] = []

    def load(path: str, name: str | None, **options: str) -> Dataset:
        calls.append(options)
        if path == "owner/gone":
            raise RuntimeError("An error occurred") from OSError("No space left on device\nat all")
        return Dataset.from_dict({"text": ["a"], "id": [1]})

    monkeypatch.setattr(text_source, "load_dataset", load)
    monkeypatch.setattr(text_source.datasets_config, "HF_DATASETS_CACHE", str(tmp_path))
    assert hub_documents("owner/name", None, "train", "text", MINE, cache).to_dict() == {TEXT: ["a"]}
    monkeypatch.setattr(text_source.datasets_config, "HF_DATASETS_CACHE", "/proc/none")
    hub_documents("owner/name", None, "train", "text", MINE, cache)
    assert calls == [{"split": "train"}, {"split": "train", "cache_dir": str(cache / "datasets")}]
    with pytest.raises(
        ValueError, match=r"mine: dataset 'owner/gone' .* \(No space left on device\); /proc/none .* HF_HOME"
    ):
        hub_documents("owner/gone", None, "train", "text", MINE, cache)
    with pytest.raises(ValueError, match=r"mine\.path: there is no folder './gone'"):
        hub_documents("./gone", None, "train", "text", MINE, cache)
    (tmp_path / "a.txt").write_text("a")
    with pytest.raises(ValueError, match=r"mine\.path: '.*a\.txt' is a file: use 'source: files'"):
        hub_documents(str(tmp_path / "a.txt"), None, "train", "text", MINE, cache)


def test_files_are_read_once_and_again_when_they_change(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, cache: Path
) -> None:
    """Eight concurrent ranks read a file once. A change is detected despite equal size and mtime."""
    reads: list[str] = []

    def counted(file: TextFile, column: str) -> Iterator[pa.Array]:
        reads.append(file.name)
        return read_texts(file, column)

    monkeypatch.setattr(text_cache, "read_texts", counted)
    path = tmp_path / "a.txt"
    for count, text in enumerate(("one", "two"), start=1):
        path.write_text(text)
        os.utime(path, ns=(1, 1))
        with ThreadPoolExecutor(8) as ranks:
            texts = list(
                ranks.map(lambda _: file_documents(str(path), "text", MINE, cache)[TEXT][0], range(8))
            )
        assert texts == [text] * 8
        assert len(reads) == count
