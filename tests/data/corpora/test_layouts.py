"""Published layouts are read as published: each training document once per epoch, and nothing else."""

import gzip
import struct
from collections import Counter
from itertools import pairwise

import numpy as np
import pytest
import xxhash
from hypothesis import given, settings
from hypothesis import strategies as st

from moe_fragment.data.corpora import survey, windows
from moe_fragment.data.corpora.detection import ReadingOptions, open_documents
from moe_fragment.data.corpora.storage import list_files
from moe_fragment.data.mixture import ClusterData
from moe_fragment.data.sampling.domain import check_local_text
from moe_fragment.schema import ConfigError
from moe_fragment.settings.data import DataConfig
from tests.data.corpora.layouts import LAYOUTS, config, lines, write, write_card, write_rows
from tests.data.corpora.reading import EOS, Fleet, config_for, count_documents, documents

SHARES = {"ada": 40, "bob": 24}


def is_held_out(text, fraction=0.05):
    return xxhash.xxh3_64_intdigest(text.encode()) < fraction * 2**64


def evaluated_text(data):
    tokens = data.evaluation().flatten().tolist()
    return [part for part in bytes(255 if token == EOS else token for token in tokens).split(b"\xff") if part]


@pytest.mark.parametrize("is_counted", [True, False], ids=["counted", "estimated"])
@pytest.mark.parametrize("name", LAYOUTS)
def test_each_document_once_per_epoch(tmp_path, monkeypatch, name, is_counted):
    if not is_counted:
        monkeypatch.setattr(survey, "_COUNTED_TOKENS", 0)
    train, validation = LAYOUTS[name](tmp_path / "corpus")
    fleet = Fleet(config_for(tmp_path, web=tmp_path / "corpus"), SHARES, epochs=2)
    sequences = fleet.finish()
    lengths = [lane.length for lane in fleet.ledger.lanes.sources[0].lanes]
    expected = Counter(text for text in train if validation or not is_held_out(text))
    for epoch in range(2):
        assert (
            count_documents([each for each in sequences if each[3] // lengths[each[2]] == epoch]) == expected
        )
    held_out = validation or [text for text in train if is_held_out(text)]
    first = evaluated_text(fleet.data["ada"])[0][:20]
    assert any(text.encode().startswith(first) for text in held_out)


def test_notes_name_the_files_that_are_not_read(tmp_path):
    LAYOUTS["slimpajama"](tmp_path / "corpus")
    corpus = ClusterData(config_for(tmp_path, web=tmp_path / "corpus"), ["ada"], 0).corpora["web"]
    assert corpus.notes()[:2] == [
        "LICENSE and 1 more: not read (documentation)",
        "test/chunk1/example_holdout_1.jsonl.zst: not read (the split test)",
    ]
    assert "2 file(s)" in corpus.summary()
    assert "JSON Lines, field 'text'" in corpus.summary()


@pytest.mark.parametrize("ending", ["json.gz", "jsonl.zst", "parquet"])
def test_incomplete_download_is_reported(tmp_path, ending):
    for number in (0, 1):
        write_rows(tmp_path / "corpus" / f"train-0000{number}-of-00004.{ending}")
    (tmp_path / "corpus" / "notes.txt").touch()
    failed = tmp_path / "corpus" / f"train-00002-of-00004.{ending}"
    failed.touch()
    config = config_for(tmp_path, web=tmp_path / "corpus")
    with pytest.raises(ConfigError, match=f"files of 0 bytes.*{failed.name}; fetch or delete"):
        ClusterData(config, ["ada"], 0)
    failed.unlink()
    assert ClusterData(config, ["ada"], 0).corpora["web"].notes() == [
        "notes.txt: not read (empty)",
        "the files' names count 2 more shard(s) than were found",
    ]


@pytest.mark.parametrize(
    ("name", "pattern", "finding"),
    [
        ("c4", "**/*.json.gz", "validation or test split is trained on"),
        ("slimpajama", "", "validation or test split is trained on"),
        ("tinystories", "", "<|endoftext|> is read as ordinary text"),
        ("ordinary_folder", "test", None),
    ],
)
def test_source_files_reports_a_published_layout(tmp_path, name, pattern, finding):
    LAYOUTS[name](tmp_path / "corpus")
    config = DataConfig(domains={"web": {"source": "files", "files": str(tmp_path / "corpus" / pattern)}})
    advice = [line for line in check_local_text(config, "web", "ada").lines() if "source: corpus" in line]
    assert any(finding in line for line in advice) if finding else not advice


def test_overlapping_configurations_need_a_name(tmp_path):
    root = tmp_path / "corpus"
    english = write_rows(root / "en" / "train.jsonl")
    write_rows(root / "en.noclean" / "train.jsonl")
    write_card(root, configs=[config(name, train=f"{name}/*") for name in ("en", "en.noclean")])
    with pytest.raises(ConfigError, match="has the configurations en, en.noclean, which may overlap"):
        Fleet(config_for(tmp_path, web=root), SHARES)
    fleet = Fleet(config_for(tmp_path, web={"files": str(root), "name": "en"}), SHARES, epochs=1)
    assert count_documents(fleet.finish()) == Counter(text for text in english if not is_held_out(text))


def test_every_language_is_trained_and_held_out(tmp_path):
    sizes = {"ar": 1000, "en": 1000, "ru": 1000, "zh": 150}
    for language, count in sizes.items():
        write(
            tmp_path / "text" / language / "0.jsonl",
            lines({"text": text} for text in documents(language, count, 5)),
        )
    fleet = Fleet(config_for(tmp_path, web=tmp_path / "text", sequence_length=255), SHARES, epochs=1)
    trained = Counter(text[:2] for text in count_documents(fleet.finish()))
    assert all(trained[language] > 0.9 * count for language, count in sizes.items())
    assert {text[:2].decode() for text in evaluated_text(fleet.data["ada"])} == set(sizes)


def test_held_out_text_stays_when_files_are_added(tmp_path):
    def evaluated():
        settings = config_for(tmp_path, web=tmp_path / "text", sequence_length=1023)
        return set(evaluated_text(ClusterData(settings, ["ada"], 0))[:-1])

    for number in range(20):
        write_rows(tmp_path / "text" / f"{number}.jsonl")
    before = evaluated()
    write_rows(tmp_path / "text" / "10b.jsonl")
    assert len(before) > 80
    assert len(before - evaluated()) <= 5  # The last sequence is cut off elsewhere.


def token_documents():
    texts = documents("tokens", 600)
    return texts, [[*text.encode(), EOS] for text in texts]


def test_llmc_shards(tmp_path):
    texts, tokens = token_documents()
    for name, part in (("fineweb_train_000001.bin", tokens[:500]), ("fineweb_val_000000.bin", tokens[500:])):
        flat = np.concatenate(part).astype("<u2")
        write(
            tmp_path / "shards" / name,
            struct.pack("<iii", 20240520, 1, len(flat)).ljust(1024, b"\0") + flat.tobytes(),
        )
    fleet = Fleet(config_for(tmp_path, web=tmp_path / "shards"), SHARES, epochs=1)
    assert count_documents(fleet.finish()) == Counter(texts[:500])
    path = tmp_path / "shards" / "fineweb_train_000001.bin"
    path.write_bytes(path.read_bytes()[:-2])
    with pytest.raises(ConfigError, match="fineweb_train_000001.bin is truncated"):
        Fleet(config_for(tmp_path, web=tmp_path / "shards"), SHARES)


def test_megatron_prefix(tmp_path):
    texts, tokens = token_documents()
    lengths = np.array([len(each) for each in tokens], "<i4")
    write(tmp_path / "text_document.bin", np.concatenate(tokens).astype("<i4").tobytes())
    header = struct.pack("<9sQBQQ", b"MMIDIDX\0\0", 1, 4, len(tokens), len(tokens) + 1)
    arrays = (lengths, 4 * (lengths.cumsum(dtype="<i8") - lengths), np.arange(len(tokens) + 1, dtype="<i8"))
    write(tmp_path / "text_document.idx", header + b"".join(array.tobytes() for array in arrays))
    counts = count_documents(
        Fleet(config_for(tmp_path, web=tmp_path / "text_document"), SHARES, epochs=1).finish()
    )
    assert set(counts.values()) == {1}
    assert set(counts) < set(texts)
    assert len(counts) > 0.9 * len(texts)


REFUSED = {
    "dump.xml.bz2": ('<mediawiki xmlns="">\n<page>', "extract its text with WikiExtractor"),
    "chats.jsonl": (
        lines([{"messages": [{"role": "user", "content": "Hi"}]}]),
        "has rows of the format 'messages'",
    ),
    "rows.jsonl": (lines([{"body_html": "x"}]), "no text under 'text', only 'body_html'"),
    "broken.jsonl": ('{"text": "a"}\n{"text": "b\n', "near byte 0 that is not valid JSON"),
    "latin.txt": ("größe".encode("latin-1"), "byte 0xF6 at offset 2"),
    "tokens.bin": (np.arange(5000, dtype="<u2").tobytes(), "neither llm.c's header nor Megatron's .idx"),
    "cut.jsonl": (
        gzip.compress(lines({"text": text} for text in documents("cut", 500)).encode())[:-900],
        "cannot be read",
    ),
    "pointer.parquet": ("version https://git-lfs.github.com/spec/v1\n", "Git LFS pointer"),
    "page.html": ("<p>Text</p>", "is a web page"),
    "one.txt": ("A single short document.", "too little text"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_refusal_names_the_cause(tmp_path, name):
    content, cause = REFUSED[name]
    write(tmp_path / name, content)
    with pytest.raises(ConfigError, match=cause):
        Fleet(config_for(tmp_path, web=tmp_path / name), SHARES)


PIECES = st.sampled_from(
    ["word ", "é島", "\n", "\r\n", "\n<|endoftext|>\n", "<|endoftext|>", "x" * 150, "line\n" * 9]
)


@given(
    pieces=st.lists(PIECES, max_size=80),
    data=st.data(),
    kind=st.sampled_from(["a.txt", "a.jsonl", "a.txt.gz"]),
)
@settings(max_examples=150, deadline=None, derandomize=True)
def test_ranges_and_resumes_give_the_same_documents(tmp_path_factory, pieces, data, kind):
    text = "start " + "".join(pieces)
    path = tmp_path_factory.getbasetemp() / kind
    write(path, lines({"text": part} for part in text.split("<|endoftext|>")) if "json" in kind else text)
    (file,) = list_files(str(path))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(windows, "UNIT_BYTES", 64)
        patch.setattr(windows, "_READ_BYTES", 100)
        patch.setattr(windows, "_OVERLAP_BYTES", 24)
        reader = open_documents(file, ReadingOptions())
        whole = [*reader.units(0, file.size_bytes)]
        offsets = data.draw(st.lists(st.integers(0, file.size_bytes - 1), max_size=4))
        cuts = sorted({0, *reader.cuts(offsets), file.size_bytes})
        ranged = [unit for start, stop in pairwise(cuts) for unit in reader.units(start, stop)]
        assert [unit.documents for unit in ranged] == [unit.documents for unit in whole]
        for index, unit in enumerate(whole):
            assert [*reader.units(0, file.size_bytes, unit.position)] == whole[index + 1 :]
    parts = [document for unit in whole for document in unit.documents]
    assert [part.starts for part in parts] == [True, *(part.ends for part in parts[:-1])]
    assert parts[-1].ends
    joined = "".join(part.content + "\0" * part.ends for part in parts)
    assert [*filter(None, ("".join(each.split()) for each in joined.split("\0")))] == [
        *filter(None, ("".join(each.split()) for each in text.split("<|endoftext|>")))
    ]
