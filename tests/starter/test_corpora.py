"""`init --data` takes several corpora from anywhere, and reports what the run will read."""

import json
import re
from collections import Counter

import boto3
import pytest
import yaml

from moe_fragment import ConfigError, Recipe
from moe_fragment.commands.init import write_pretraining
from moe_fragment.coordination.object_store.s3_files import S3Files
from moe_fragment.data.corpora import survey
from moe_fragment.data.corpora.storage import bytes_read
from moe_fragment.settings.epochs import check_resumable
from moe_fragment.starter.data_option import parse_data
from moe_fragment.train.data_preparation import prepare_data
from moe_fragment.train.preflight.data_preview import preview
from tests.data.corpora.layouts import LAYOUTS, lines, write
from tests.data.corpora.reading import Fleet, count_documents, documents
from tests.data.corpora.test_layouts import is_held_out
from tests.data.hub import OLD, serve_hub, use_hub
from tests.s3 import BUCKET, s3


def initialize(home, *data, overrides=()):
    settings = [f"data.cache_dir={home / 'cache'}", "data.tokenizer=bytes", *overrides]
    outcome = write_pretraining(
        home / "new", [*map(str, data)], size="2M", clusters=["cpu"], overrides=settings
    )
    return Recipe.load(outcome.written[0]), outcome


def write_text(folder, count=3000):
    texts = documents(folder.name, count)
    write(folder / "text.jsonl", lines({"text": text} for text in texts))
    return Counter(text for text in texts if not is_held_out(text))


def read_all(recipe):
    return count_documents(Fleet(recipe.data, {"solo": 64}, epochs=1).finish())


def test_weighted_mixture_has_the_reported_length_and_passes(tmp_path):
    for name in ("web", "code"):
        write_text(tmp_path / name)
    recipe, outcome = initialize(tmp_path, f"{tmp_path}/web:0.95", f"{tmp_path}/code:0.05")
    assert not recipe.train.epochs
    assert outcome.estimates["steps"] == recipe.train.steps == preview(recipe)["steps"]
    fleet = Fleet(recipe.data, {"solo": recipe.train.global_batch_size})
    for _ in range(recipe.train.steps):
        fleet.ledger.record_step(0)
        fleet.ledger.pending = {}
    for source, share in zip(fleet.ledger.lanes.sources, (95, 5), strict=True):
        (line,) = (line for line in outcome.summary if line.startswith(f"corpus  {source.name}"))
        assert f"{share}% of the batch" in line
        passes = sum(lane.frontier for lane in source.lanes) / source.length
        assert float(re.search(r"([\d.]+) passes", line)[1]) == pytest.approx(passes, rel=0.01)
        assert passes < 4.1


def test_both_datasets_are_read_once_per_epoch_without_weights(tmp_path):
    expected = write_text(tmp_path / "a") + write_text(tmp_path / "b", 300)
    recipe, outcome = initialize(tmp_path, tmp_path / "a", tmp_path / "b", overrides=["train.epochs=1"])
    fleet = Fleet(recipe.data, {"solo": recipe.train.global_batch_size}, epochs=1)
    assert count_documents(fleet.finish()) == expected
    assert fleet.ledger.lanes.steps == pytest.approx(outcome.estimates["steps"], rel=0.01)


@pytest.mark.parametrize("length", [[], ["train.epochs=1"]], ids=["steps", "epochs"])
def test_weights_change_from_9_to_1_to_equal_without_repeats(tmp_path, length):
    expected = write_text(tmp_path / "web", 400) + write_text(tmp_path / "code", 400)
    before, outcome = initialize(tmp_path, f"{tmp_path}/web:9", f"{tmp_path}/code:1", overrides=length)
    assert bool(before.train.epochs) == bool(length)
    after = Recipe.load(outcome.written[0], ["data.domains.web.weight=1"])
    check_resumable(after.with_steps(1000), outcome.written[0].parent, 10)
    state = None
    sequences = []
    for recipe, web_share in ((before, 0.9), (after, 0.5)):
        fleet = Fleet(recipe.data, {"solo": 10}, epochs=recipe.train.epochs, state=state)
        read = [each for _ in range(20) for each in fleet.step()]
        assert Counter(source for _, source, *_ in read)["web"] == 200 * web_share
        sequences += read
        state = fleet.saved()
    assert len({tuple(tokens) for *_, tokens in sequences}) == 400
    domains = {name: {"source": "corpus", "files": str(tmp_path / name)} for name in ("web", "code")}
    unweighted = Recipe.load(outcome.written[0], [f"data.domains={json.dumps(domains)}"])
    sequences += Fleet(unweighted.data, {"solo": 64}, epochs=1, state=state).finish()
    assert count_documents(sequences) == expected


def test_bucket_prefix(tmp_path, monkeypatch):
    train, _ = LAYOUTS["slimpajama"](tmp_path / "copy")
    with s3(monkeypatch.setenv):
        S3Files.clear_instance_cache()  # Its clients are bound to another server.
        for file in filter(lambda path: path.is_file(), (tmp_path / "copy").rglob("*")):
            boto3.client("s3").upload_file(str(file), BUCKET, f"slim/{file.relative_to(tmp_path / 'copy')}")
        recipe, _ = initialize(tmp_path, f"s3://{BUCKET}/slim/")
        assert "1 validation file(s)" in preview(recipe)["domains"][0]["summary"]
        assert read_all(recipe) == Counter(train)
        with pytest.raises(ConfigError, match=f"s3://{BUCKET}/nothing cannot be listed"):
            initialize(tmp_path / "other", f"s3://{BUCKET}/nothing")


def test_hub_dataset_is_pinned_to_its_commit(tmp_path):
    train, _ = LAYOUTS["fineweb"](tmp_path / "hub" / OLD)
    with serve_hub(tmp_path / "hub") as hub, use_hub(hub.server_port, tmp_path):
        recipe, outcome = initialize(tmp_path, "acme/web")
        domain = yaml.safe_load(outcome.written[0].read_text())["data"]["domains"]["train"]
        assert domain == {"source": "corpus", "files": "hf://datasets/acme/web", "revision": OLD}
        assert read_all(recipe) == Counter(text for text in train if not is_held_out(text))
        assert not any("sample" in name for name, _ in hub.sent)
        with pytest.raises(
            ConfigError, match="no file matches 'acme/other', and it is not a readable hub dataset"
        ):
            initialize(tmp_path / "other", "acme/other")


def test_huge_corpus_is_only_sampled(tmp_path, monkeypatch):
    monkeypatch.setattr(survey, "_SAMPLED_BYTES", 1 << 22)
    write_text(tmp_path / "one", 30_000)
    size = (tmp_path / "one" / "text.jsonl").stat().st_size
    (tmp_path / "links").mkdir()
    for number in range(2000):
        (tmp_path / "links" / f"{number}.jsonl").symlink_to(tmp_path / "one" / "text.jsonl")
    before = bytes_read.total
    recipe, outcome = initialize(tmp_path, tmp_path / "links")
    assert preview(recipe)["steps"] == pytest.approx(outcome.estimates["steps"], rel=0.02)
    assert bytes_read.total - before < 10 * size
    assert sum(file.stat().st_size for file in (tmp_path / "cache").iterdir()) < 1e7
    assert any("without a copy on disk" in line for line in outcome.summary)


def test_prepared_shards_hold_the_same_documents(tmp_path):
    expected = write_text(tmp_path / "web")
    recipe, outcome = initialize(tmp_path, tmp_path / "web")
    (checked,) = prepare_data(recipe, workers=2)
    assert checked["tokens"] == sum(len(text.encode()) + 1 for text in expected)
    (report,) = prepare_data(recipe, workers=2, out=tmp_path / "tokens")
    prepared = Recipe.load(
        outcome.written[0], [f"{field}={path}" for field, path in report["overrides"].items()]
    )
    assert read_all(prepared) == expected
    next((tmp_path / "tokens" / "train" / "train").glob("*.npy")).unlink()
    with pytest.raises(ConfigError, match="or has only a part of it; copy the folder again"):
        read_all(prepared)


@pytest.mark.parametrize(
    ("values", "problem"),
    [
        (["a:2", "b"], "give a weight to every dataset"),
        (["a", "./a"], "is given twice"),
        (["a:0", "b:1"], "expected a positive number"),
        (["a/missing"], "no file matches 'a/missing'"),
        (["data/missing.jsonl"], "no file matches"),
    ],
)
def test_bad_values(tmp_path, monkeypatch, values, problem):
    monkeypatch.chdir(tmp_path)
    for name in "ab":
        (tmp_path / name).mkdir()
    with pytest.raises(ConfigError, match=problem):
        parse_data(values)


def test_names_follow_the_paths(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("x/web", "y/web", "2024:3"):
        write(tmp_path / name / "a.txt", "text")
    options = parse_data(["x/web", "y/web/*.txt", "2024:3", "s3://bucket/the-stack.v2/"])
    assert [option.name for option in options] == ["web", "web_2", "data_2024_3", "the_stack"]
    assert {option.weight for option in options} == {None}
