"""Sharded tokenization: the same tokens however they are produced, and clear errors for unusable shards."""

from __future__ import annotations

import os
import shutil
import signal
import tracemalloc
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import psutil
import pytest
import transformers
from datasets import Dataset
from filelock import FileLock

from moe_fragment.data import example_index, examples, shard_writer, text_cache, token_cache
from moe_fragment.data.corpus import corpus_fingerprint, stable_hash
from moe_fragment.data.domains import read_datasets
from moe_fragment.data.shards import MANIFEST, Manifest
from moe_fragment.data.tokenizer import byte_tokenizer, tokenizer_fingerprint
from moe_fragment.data.workers import WorkerError, parallel_map
from moe_fragment.schema import ConfigError
from moe_fragment.train.data_agreement import open_data
from moe_fragment.train.data_preparation import prepare_data
from moe_fragment.train.preflight.data_preview import data_errors, preview
from tests.data.chats import conversations, make_tokenizer, write_jsonl
from tests.data.prepared import documents, first_batch_cost, prepare, recipe_with, samples
from tests.isolated import in_child

pytestmark = pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")

ROWS = {"text": [*documents(60), {"text": ""}, {"text": None}], "chat": conversations(40)}
UNSHARDED = {
    ("text", False, False): "c5a7b6767e3f34d21ca0597f1acb75bd",
    ("text", True, True): "b3b98e1b7afa9ac0b4cd0f0a548cac51",
    ("chat", False, False): "01f5ea76c04284f39aebcf39559b0b83",
    ("chat", True, True): "682d2395dcc7886e0fd83a3ef5460c17",
}
"""Hashes of the fingerprint and sequences that the single-file token cache gave, by (kind, packing, eval_files)."""


@pytest.fixture
def small_shards(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shard_writer, "_MIN_SHARD_BYTES", 2000)


def raw_files(home: Path, kind: str, eval_files: bool = False) -> dict[str, str]:
    held_out = {"eval_files": write_jsonl(home / "raw" / "test.jsonl", ROWS[kind][:2])} if eval_files else {}
    return {"files": write_jsonl(home / "raw" / "train.jsonl", ROWS[kind]), **held_out}


@pytest.mark.usefixtures("small_shards")
@pytest.mark.parametrize(("kind", "packing", "eval_files"), UNSHARDED)
def test_cache_and_copied_shards_give_the_unsharded_sequences(
    tmp_path: Path, kind: str, packing: bool, eval_files: bool
) -> None:
    recipe = recipe_with(tmp_path / "here", raw_files(tmp_path / "here", kind, eval_files), packing=packing)
    expected = samples(recipe)
    assert stable_hash(*expected) == UNSHARDED[kind, packing, eval_files]
    fields = prepare(recipe, tmp_path / "here" / "out", workers=2)
    assert len(Manifest.read(Path(fields["files"])).shards) > 3
    copies = {field: str(shutil.copytree(path, tmp_path / field)) for field, path in fields.items()}
    shutil.rmtree(tmp_path / "here")
    elsewhere = recipe_with(tmp_path, copies, packing=packing)
    assert samples(elsewhere) == expected
    (report,) = prepare_data(elsewhere, workers=1)
    assert (report["status"], report["sequences"]) == (
        "verified",
        preview(elsewhere)["domains"][0]["sequences"],
    )


@pytest.mark.parametrize("kind", ROWS)
def test_single_file_caches_are_still_read_for_plain_text(tmp_path: Path, kind: str) -> None:
    """Cached examples of earlier releases were not checked for dropped content, so they are tokenized again."""
    recipe, cache = recipe_with(tmp_path, raw_files(tmp_path, kind)), tmp_path / "cache"
    expected, tokenizer = samples(recipe), tokenizer_fingerprint(byte_tokenizer())
    (dataset,), (shard,) = read_datasets(recipe.data, "web", "ada", cache), cache.glob("tokens-*/tokens-*")
    if kind == "text":
        name = stable_hash(corpus_fingerprint(dataset), tokenizer)
    else:
        encoding = [transformers.__version__, tokenizer, None]
        name = "examples-" + stable_hash(2, token_cache.storage_key(dataset), encoding, "auto", 97)
    single = shard.rename(cache / f"{name}{shard.suffix}")
    shutil.rmtree(shard.parent)
    assert (samples(recipe), shard.exists()) == (expected, kind != "text")
    os.truncate(single, 200)
    assert (samples(recipe), shard.exists()) == (expected, True)


@pytest.mark.usefixtures("small_shards")
def test_prepare_and_training_continue_each_other(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    recipe, tokenize, seen = recipe_with(tmp_path, raw_files(tmp_path, "text")), token_cache.token_arrays, []
    interruptions = iter([False, False, True])

    def interrupted(texts: list[str], *arguments: Any) -> Any:
        if next(interruptions, False):
            raise KeyboardInterrupt
        seen.extend(texts)
        return tokenize(texts, *arguments)

    monkeypatch.setattr(token_cache, "token_arrays", interrupted)
    with pytest.raises(KeyboardInterrupt):
        samples(recipe)
    prepare(recipe)
    assert stable_hash(*samples(recipe)) == UNSHARDED["text", False, False]
    assert seen == [row["text"] for row in ROWS["text"]], "each document is tokenized once"


@pytest.mark.usefixtures("small_shards")
def test_a_locked_shard_is_postponed_and_taken_over_if_abandoned(tmp_path: Path) -> None:
    manifest, order = Manifest(kind="text", source="", encoding={}), []
    lock = FileLock(tmp_path / f"{manifest.shard_name(range(1))}.lock")

    def write_shard(path: Path, rows: range) -> Iterator[int]:
        lock.release()
        order.append(rows.start)
        with path.open("wb") as file:
            np.save(file, np.array(rows, np.uint32))
        yield len(rows)

    lock.acquire()
    writer = shard_writer.ShardWriter(tmp_path, "web", out=tmp_path)
    _, complete = writer.write(Dataset.from_dict({"text": ["x" * 2000] * 3}), manifest, write_shard)
    assert order == [1, 2, 0]
    assert [array.read(0, 1)[0] for array in complete.arrays(tmp_path)] == [0, 1, 2]


@pytest.mark.usefixtures("small_shards")
@pytest.mark.parametrize("kind", ROWS)
@pytest.mark.parametrize(
    ("pattern", "change", "message"),
    [
        ("tokens-*", None, "is missing"),
        ("tokens-*", lambda data: data[:-2], "is truncated"),
        ("tokens-*", lambda data: data + b"\0\0", "is too long"),
        ("tokens-*", lambda data: bytes(len(data)), "has a damaged header"),
        ("tokens-*", lambda data: data[:1500] + b"~" + data[1501:], "does not match its checksum"),
        (MANIFEST, None, "is missing, so the shards are incomplete"),
        (MANIFEST, lambda data: data[:-9], "is damaged"),
    ],
)
def test_damaged_shards_are_refused_and_repaired(
    tmp_path: Path, kind: str, pattern: str, change: Callable[[bytes], bytes] | None, message: str
) -> None:
    recipe = recipe_with(tmp_path, raw_files(tmp_path, kind))
    fields = prepare(recipe, tmp_path / "out")
    path = min(Path(fields["files"]).glob(pattern))
    intact = path.read_bytes()
    path.unlink()
    if change:
        path.write_bytes(change(intact))
    with pytest.raises(ConfigError, match=f"^data.domains.web.files: {path} {message}"):
        (prepare if "checksum" in message else samples)(recipe_with(tmp_path, fields))
    prepare(recipe, tmp_path / "out")
    assert path.read_bytes() == intact


@pytest.mark.usefixtures("small_shards")
def test_a_shard_that_startup_skips_is_checked_by_the_dry_run_and_before_it_is_read(tmp_path: Path) -> None:
    for kind, rows in (("text", documents(200)), ("chat", conversations(100))):
        raw = {"files": write_jsonl(tmp_path / f"{kind}.jsonl", rows)}
        fields = prepare(recipe_with(tmp_path, raw), tmp_path / kind)
        recipe, path = recipe_with(tmp_path, fields), sorted(Path(fields["files"]).glob("tokens-*"))[1]
        path.write_bytes(path.read_bytes() + b"\0\0")
        (error,) = data_errors(recipe, ["ada"])
        assert f"{path} is too long" in error
        domain = open_data(recipe, "ada").opened["web"]
        with pytest.raises(ConfigError, match=f"{path} is too long"):
            [*map(domain.sequence, range(domain.train))]
        path.unlink()
        with pytest.raises(ConfigError, match=f"{path} is missing"):
            open_data(recipe, "ada")


def test_shards_are_refused_under_other_settings(tmp_path: Path) -> None:
    raw, other = raw_files(tmp_path, "chat"), str(tmp_path / "tokenizer")
    fields = prepare(recipe_with(tmp_path, raw), tmp_path / "out")
    make_tokenizer().save_pretrained(other)
    for data, message in (
        ({"tokenizer": other}, "another tokenizer"),
        ({"chat_template": other}, "another chat template"),
        ({"sequence_length": 200}, "sequence_length 96, but the recipe has 200"),
    ):
        (error,) = data_errors(recipe_with(tmp_path, fields, **data), ["ada"])
        assert f"was prepared with {message}" in error
        with pytest.raises(ConfigError, match="holds shards of other data or other tokenizer settings"):
            prepare(recipe_with(tmp_path, raw, **data), tmp_path / "out")
    with pytest.raises(ConfigError, match=f"name exactly their directory, such as {fields['files']}"):
        samples(recipe_with(tmp_path, {"files": str(tmp_path / "out")}))


def test_shards_replace_the_path_of_a_hub_dataset(tmp_path: Path) -> None:
    Dataset.from_list(ROWS["text"]).save_to_disk(tmp_path / "saved")
    domain = {"source": "hub", "path": str(tmp_path / "saved"), "split": "train[10:]"}
    recipe = recipe_with(tmp_path, domain)
    prepared = domain | prepare(recipe, tmp_path / "out")
    assert samples(recipe_with(tmp_path, prepared)) == samples(recipe)
    with pytest.raises(ConfigError, match=r"split 'train\[10:\]', but the recipe has 'test'"):
        samples(recipe_with(tmp_path, prepared | {"split": "test"}))
    with pytest.raises(ConfigError, match="--out: the shards would be written into"):
        prepare(recipe, tmp_path / "saved" / "tokens")


@pytest.mark.parametrize("pattern", ["", "*.jsonl"])
def test_shards_are_not_written_among_the_raw_files(tmp_path: Path, pattern: str) -> None:
    corpus = tmp_path / "web" / "train"
    corpus.mkdir(parents=True)
    write_jsonl(corpus / "a.jsonl", ROWS["text"])
    with pytest.raises(ConfigError, match=r"directory of their own.*a\.jsonl"):
        prepare(recipe_with(tmp_path, {"files": str(corpus / pattern)}), tmp_path)
    assert [path.name for path in corpus.iterdir()] == ["a.jsonl"]


def test_one_cluster_needs_only_its_own_data(tmp_path: Path) -> None:
    paths = {"web": raw_files(tmp_path, "text")["files"], "private": str(tmp_path / "absent")}
    domains = {name: {"source": "files", "files": path} for name, path in paths.items()}
    recipe = recipe_with(tmp_path, {}, domains=domains, mixture={"ada": {"web": 1}})
    reports = prepare_data(recipe, workers=1, cluster="ada")
    assert [report["status"] for report in reports] == ["tokenized", "skipped"]
    for cluster, message in (("bob", "no file matches"), ("eve", "unknown cluster 'eve'")):
        with pytest.raises(ConfigError, match=message):
            list(prepare_data(recipe, workers=1, cluster=cluster))


@pytest.mark.usefixtures("small_shards")
def test_worker_failures_are_reported_and_leave_no_process(tmp_path: Path) -> None:
    children = set(psutil.Process().children())
    files = write_jsonl(tmp_path / "a.jsonl", [*conversations(20), {"messages": "Q"}] * 3)
    with pytest.raises(ConfigError, match=r"a\.jsonl line 21: messages: expected a JSON list"):
        prepare(recipe_with(tmp_path, {"files": files}), workers=2)
    with pytest.raises(WorkerError, match="fewer --workers"):
        parallel_map(lambda _: signal.raise_signal(signal.SIGKILL), range(2), 2, lambda: None)
    assert set(psutil.Process().children()) <= children


def test_the_first_batch_costs_the_same_for_ten_times_the_data(tmp_path: Path) -> None:
    costs = []
    for count in (100, 1000):
        files = write_jsonl(tmp_path / f"{count}.jsonl", [{"text": "x" * 10_000}] * count)
        fields = prepare(recipe_with(tmp_path, {"files": files}), tmp_path / str(count))
        costs.append(first_batch_cost(tmp_path, fields["files"]))
    assert costs[1] == pytest.approx(costs[0], rel=0.1)


def test_data_files_are_compared_without_being_stored(tmp_path: Path) -> None:
    write_jsonl(tmp_path / "raw" / "secret.jsonl", ROWS["text"])
    domain = {"source": "hub", "path": str(tmp_path / "raw"), "data_files": "secret.jsonl"}
    domain |= prepare(recipe_with(tmp_path, domain), tmp_path / "out")
    assert "secret" not in Path(domain["path"], MANIFEST).read_text()
    assert stable_hash(*samples(recipe_with(tmp_path, domain))) == UNSHARDED["text", False, False]
    with pytest.raises(ConfigError, match="was prepared with other data_files"):
        samples(recipe_with(tmp_path, domain | {"data_files": "other.jsonl"}))


@pytest.mark.parametrize("kind", ROWS)
def test_files_are_copied_in_parallel_and_a_kill_keeps_finished_copies(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    for number in range(5):  # the last files are empty
        write_jsonl(tmp_path / "raw" / f"{number}.jsonl", ROWS[kind][16 * number : 16 * (number + 1)])
    recipe, batches, parent = (
        recipe_with(tmp_path, {"files": str(tmp_path / "raw")}),
        text_cache._batches,
        os.getpid(),
    )

    def killed(paths: list[Path], *arguments: Any) -> Iterator[Any]:
        assert os.getpid() != parent
        yield from batches(paths, *arguments)
        if paths[0].stem == "2":  # this worker has finished an earlier file
            signal.raise_signal(signal.SIGKILL)

    monkeypatch.setattr(text_cache, "_MIN_GROUP_BYTES", 1)
    with mock.patch.object(text_cache, "_batches", killed), pytest.raises(WorkerError):
        prepare(recipe, workers=2)
    finished = {path: path.stat().st_mtime_ns for path in tmp_path.glob("cache/text-*.arrow")}
    assert finished
    prepare(recipe, workers=2)
    assert {path: path.stat().st_mtime_ns for path in finished} == finished
    assert stable_hash(*samples(recipe)) == UNSHARDED[kind, False, False]
    assert len([*tmp_path.glob("cache/*.corpus")]) == 1, "training does not hash the text again"


def test_a_single_copy_of_many_files_is_still_read(tmp_path: Path) -> None:
    """The names of older token caches depend on that copy."""
    raw_files(tmp_path, "text", eval_files=True)
    recipe = recipe_with(tmp_path, {"files": str(tmp_path / "raw")})
    expected = samples(recipe)
    with mock.patch.multiple(text_cache, _MIN_GROUP_BYTES=1, _batches=None):
        assert samples(recipe) == expected


@pytest.mark.slow
def test_the_first_batch_costs_the_same_for_ten_times_the_examples(
    tmp_path: Path, record_property: Any
) -> None:
    def cost(recipe: Any) -> tuple[int, int]:
        """Return the bytes allocated and the number of record batches read."""
        with mock.patch.object(
            examples.Examples, "_batch", autospec=True, side_effect=examples.Examples._batch
        ) as read:
            open_data(recipe, "ada").sequences(0, 16)
        tracemalloc.start()
        open_data(recipe, "ada").sequences(0, 16)
        return tracemalloc.get_traced_memory()[1], read.call_count

    costs = []
    for count in (1500, 15_000):
        rows = [{"input_ids": divmod(number, 200)} for number in range(count)]
        raw = recipe_with(tmp_path, {"files": write_jsonl(tmp_path / "a.jsonl", rows)})
        recipe = recipe_with(tmp_path, prepare(raw, tmp_path / str(count)))
        shutil.rmtree(tmp_path / "cache")
        with mock.patch("moe_fragment.data.mixture.MIN_SEQUENCES", 100):  # the sample order of large datasets
            costs.append(in_child(lambda recipe=recipe: cost(recipe)))
        stored = open_data(recipe, "ada").opened["web"].examples
        assert [tuple(tokens & 255) for tokens in stored] == [row["input_ids"] for row in rows]
    record_property("allocated bytes and reads", costs)
    assert costs[1][0] < 1.1 * costs[0][0]
    assert costs[1][1] == costs[0][1] == 16


def test_the_index_of_examples_follows_the_settings_and_is_verified(tmp_path: Path) -> None:
    raw = raw_files(tmp_path, "chat")
    fields = prepare(recipe_with(tmp_path, raw), tmp_path / "out")
    with mock.patch.object(example_index, "_build", None):
        expected = samples(recipe_with(tmp_path, fields))
    for number, data in enumerate([{"packing": True}, {"packing": True, "seed": 1}, {"eval_fraction": 0.5}]):
        fresh = recipe_with(tmp_path, raw, cache_dir=str(tmp_path / str(number)), **data)
        assert samples(recipe_with(tmp_path, fields, **data)) == samples(fresh)
    (index,) = Path(fields["files"]).glob("index-*")
    index.write_bytes(index.read_bytes().replace(np.arange(5, 9).tobytes(), bytes(32)))
    with pytest.raises(ConfigError, match=f"{index} is damaged"):
        prepare(recipe_with(tmp_path, fields))
    os.truncate(index, 100)
    assert samples(recipe_with(tmp_path, fields)) == expected
