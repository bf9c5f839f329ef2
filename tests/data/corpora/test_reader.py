"""Readers mix a sorted corpus, resume exactly, fetch little more than their share, and lose nothing to a bad file."""

import errno
import json
import os
import re
import tracemalloc
from collections import Counter
from pathlib import Path

import numpy as np
import pytest

from moe_fragment.data.corpora import lane_reader, survey
from moe_fragment.data.corpora.storage import bytes_read
from moe_fragment.data.mixture import ClusterData
from moe_fragment.schema import ConfigError
from tests.data.corpora.layouts import lines, write
from tests.data.corpora.reading import Fleet, config_for, count_documents, documents
from tests.data.corpora.test_layouts import is_held_out

SHARES = {"ada": 10, "bob": 6}


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    """Make a small corpus behave like a large one."""
    monkeypatch.setattr(survey, "_COUNTED_TOKENS", 0)
    monkeypatch.setattr(lane_reader, "BLOCK_CHARACTERS", 4096)
    monkeypatch.setattr(lane_reader, "_PRIOR_BYTES", 4096)


def write_shards(root, label, files, count, ending="jsonl.gz"):
    texts = []
    for number in range(files):
        part = documents(f"{label}{number}", count)
        write(root / f"{number:03}.{ending}", lines({"text": text} for text in part))
        texts += part
    return Counter(text for text in texts if not is_held_out(text))


@pytest.mark.parametrize("every", [1, 7])
def test_resume_repeats_the_run_exactly(tmp_path, every):
    expected = write_shards(tmp_path / "web", "web", 6, 400)
    config = config_for(tmp_path, web=tmp_path / "web", sequence_length=255)
    whole = Fleet(config, SHARES, epochs=1, every=every).finish()
    assert count_documents(whole) == expected
    resumed = []
    state = None
    while True:
        fleet = Fleet(config, SHARES, epochs=1, every=every, state=state)
        for _ in range(45):
            resumed += fleet.step() if fleet.ledger.remaining else []
        state = fleet.saved()
        if not fleet.ledger.remaining:
            break
    assert resumed == whole


@pytest.mark.parametrize("every", [1, 20])
def test_batches_stay_full_although_lengths_are_estimated(tmp_path, every):
    write_shards(tmp_path / "web", "web", 6, 400)
    fleet = Fleet(config_for(tmp_path, web=tmp_path / "web", sequence_length=255), SHARES, every=every)
    assert {len(fleet.step()) for _ in range(300)} == {16}
    assert fleet.ledger.lanes.sources[0].epoch >= 1


def test_changed_weights_sources_and_clusters_repeat_nothing(tmp_path):
    expected = {name: write_shards(tmp_path / name, name, 4, 150) for name in ("web", "code", "books")}

    def config(**weights):
        domains = {
            name: {"files": str(tmp_path / name), "weight": weight} for name, weight in weights.items()
        }
        return config_for(tmp_path, sequence_length=127, **domains)

    state = None
    sequences = []
    for settings, shares in (
        (config(web=3, code=1), SHARES),
        (config(code=1), {"ada": 5, "bob": 5, "cy": 9}),
        (config(books=1, web=1, code=5), {"cy": 11}),
    ):
        fleet = Fleet(settings, shares, state=state)
        sequences += [each for _ in range(12) for each in fleet.step()]
        state = fleet.saved()
    unweighted = config_for(tmp_path, sequence_length=127, **{name: tmp_path / name for name in expected})
    sequences += Fleet(unweighted, SHARES, epochs=1, state=state).finish()
    assert count_documents(sequences) == sum(expected.values(), Counter())


def places(sequences, width):
    """Return each token by its lane and its offset in that lane. The sequences must be of the first epoch."""
    return [
        ((lane, position * width + index), token)
        for _, _, lane, position, tokens in sequences
        for index, token in enumerate(tokens)
    ]


@pytest.mark.parametrize(("length", "is_counted"), [(1000, False), (1000, True), (99, False)])
def test_another_sequence_length_repeats_nothing_and_skips_little(tmp_path, monkeypatch, length, is_counted):
    monkeypatch.setattr(survey, "_COUNTED_TOKENS", 10**9 if is_counted else 0)
    write_shards(tmp_path / "web", "web", 4, 300, ending="jsonl")
    first = config_for(tmp_path, web=tmp_path / "web", sequence_length=127)
    expected = dict(places(Fleet(first, SHARES, epochs=1).finish(), 128))
    fleet = Fleet(first, SHARES, epochs=1, every=20)
    before = [each for _ in range(40) for each in fleet.step()]
    unmerged = [each for _ in range(19) for each in fleet.step()]
    state = json.loads(fleet.saved())
    (source,) = state["ledger"]["lanes"]["sources"]
    del source["width"], source["initial_width"]  # Earlier releases did not record these.
    changed = first.model_copy(update={"sequence_length": length, "initial_sequence_length": 127})
    fleet = Fleet(changed, SHARES, epochs=1, state=json.dumps(state))
    fleet.ledger.release("bob")
    before += [each for each in unmerged if each[0] == "ada"]
    after = fleet.step()
    after += Fleet(changed, SHARES, epochs=1, state=fleet.saved()).finish()
    read = places(before, 128) + places(after, length + 1)
    assert len(dict(read)) == len(read)
    assert dict(read).items() <= expected.items()
    lanes = len(source["lanes"])
    assert lanes > 4
    lost = sum(len(each[-1]) for each in unmerged if each[0] == "bob")
    assert len(expected) - len(read) < lanes * (length + 1) + lost


def test_another_sequence_length_continues_in_a_later_epoch(tmp_path):
    expected = write_shards(tmp_path / "web", "web", 2, 150)
    first = config_for(tmp_path, web=tmp_path / "web", sequence_length=127)
    fleet = Fleet(first, SHARES, epochs=1.5)
    fleet.finish()
    changed = first.model_copy(update={"sequence_length": 500, "initial_sequence_length": 127})
    fleet = Fleet(changed, SHARES, epochs=2, state=fleet.saved())
    rest = sum(len(tokens) for *_, tokens in fleet.finish())
    whole = Fleet(changed, SHARES, epochs=3, state=fleet.saved()).finish()
    assert count_documents(whole) == expected
    assert 0.48 < rest / sum(len(tokens) for *_, tokens in whole) <= 0.5


def test_changed_files_are_refused(tmp_path):
    write_shards(tmp_path / "web", "web", 2, 100)
    state = Fleet(config_for(tmp_path, web=tmp_path / "web"), SHARES).saved()
    with pytest.raises(
        ConfigError, match="data.domains.web: data.sequence_length changed.*set data.initial_sequence_length"
    ):
        Fleet(config_for(tmp_path, web=tmp_path / "web", sequence_length=63), SHARES, state=state)
    write_shards(tmp_path / "web", "web", 3, 100)
    with pytest.raises(ConfigError, match="the list of files.* changed.*list new files as another dataset"):
        Fleet(config_for(tmp_path, web=tmp_path / "web"), SHARES, state=state)


def test_site_local_corpus_is_read_only_at_its_site(tmp_path):
    expected = {name: write_shards(tmp_path / name, name, 2, 100) for name in ("web", "notes")}
    settings = {"mixture": {"ada": {"web": 1, "notes": 1}, "bob": {"web": 1}}}
    config = config_for(tmp_path, web=tmp_path / "web", notes=tmp_path / "notes", settings=settings)
    sequences = Fleet(config, SHARES, epochs=1).finish()
    assert {cluster for cluster, source, *_ in sequences if source == "notes"} == {"ada"}
    assert set(count_documents(sequences)) >= set(sum(expected.values(), Counter()))


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["shards", "one file"])
def test_sorted_corpus_is_mixed(tmp_path, layout):
    """The subsets are told apart by their letters, and compress differently."""
    shares = {"a": 0.5, "b": 0.3, "c": 0.15, "d": 0.05}
    rows = [
        {"text": re.sub(r"[^\d ]" if letter in "ac" else r"[aeiou]", letter.upper(), text)}
        for letter, share in shares.items()
        for text in documents(letter, round(32_000 * share), 20)
    ]
    if layout == "shards":
        for first in range(0, len(rows), 40):
            write(tmp_path / "web" / f"{first:05}.jsonl.gz", lines(rows[first : first + 40]))
    else:
        write(tmp_path / "web" / "all.jsonl", lines(rows))
    fleet = Fleet(
        config_for(tmp_path, web=tmp_path / "web", sequence_length=15), {"ada": 320, "bob": 192}, epochs=1
    )
    steps = []
    while fleet.ledger.remaining:
        counts = np.bincount([token for *_, tokens in fleet.step() for token in tokens], minlength=128)
        steps.append(Counter({letter: counts[letter] for letter in b"ABCD"}))
    total = sum(steps, Counter())
    assert len(steps) > 400
    for first in range(0, len(steps) - 100, 20):
        window = sum(steps[first : first + 100], Counter())
        for letter in total:
            assert window[letter] / total[letter] == pytest.approx(100 / len(steps), rel=0.2), (
                first,
                chr(letter),
            )


def test_few_compressed_files_are_reported(tmp_path):
    write_shards(tmp_path / "web", "web", 2, 2000)
    corpus = ClusterData(config_for(tmp_path, web=tmp_path / "web", sequence_length=15), ["ada"], 0).corpora[
        "web"
    ]
    assert corpus.notes()[0].startswith("it can be read at only 2 place(s) at once")


@pytest.mark.slow
def test_clusters_fetch_little_more_than_the_corpus(tmp_path):
    write_shards(tmp_path / "web", "web", 48, 1600, "jsonl")
    fleet = Fleet(
        config_for(tmp_path, web=tmp_path / "web", sequence_length=2047), dict.fromkeys("abcd", 8), epochs=1
    )
    before = bytes_read.total
    fleet.finish()
    assert bytes_read.total - before < 1.3 * fleet.data["a"].corpora["web"].files.size_bytes


def test_unreadable_shard_loses_nothing(tmp_path):
    expected = write_shards(tmp_path / "web", "web", 6, 400, "jsonl")
    fleet = Fleet(config_for(tmp_path, web=tmp_path / "web", sequence_length=2047), {"ada": 4}, epochs=1)
    sequences = fleet.step()
    shard = tmp_path / "web" / "003.jsonl"
    shard.rename(tmp_path / "away")
    with pytest.raises(ConfigError, match=r"data.domains.web: .*003.jsonl cannot be read \(.*No such file"):  # noqa: PT012
        while True:
            sequences += fleet.step()
    (tmp_path / "away").rename(shard)
    assert count_documents(sequences + fleet.finish()) == expected


@pytest.mark.slow
def test_one_huge_text_file_is_read_in_pieces(tmp_path):
    """The file is one document of 200 MB, without a separator."""
    path = tmp_path / "book.txt"
    paragraphs = "\n".join(documents("book", 4000)).encode()
    with path.open("wb") as file:
        while file.tell() < 2e8:
            file.write(paragraphs)
    config = config_for(tmp_path, book=path, sequence_length=255)
    tracemalloc.start()
    try:
        fleet = Fleet(config, SHARES)
        first = [each for _ in range(4) for each in fleet.step()]
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak_bytes < path.stat().st_size / 4
    assert len({lane for _, _, lane, _, _ in first}) > 32
    assert Fleet(config, SHARES, state=fleet.saved()).step() == fleet.step()


def test_full_cache_disk_changes_nothing(tmp_path, monkeypatch, caplog):
    expected = write_shards(tmp_path / "web", "web", 2, 100)

    def write_to_full_disk(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(Path, "write_text", write_to_full_disk)
    fleet = Fleet(config_for(tmp_path / "cache", web=tmp_path / "web"), SHARES, epochs=1)
    assert count_documents(fleet.finish()) == expected
    assert "cannot be written (No space left on device)" in caplog.text
