"""Four clusters read three corpora from a bucket. Through failures and changes, each token reaches the model once."""

import json
from collections import Counter

import boto3
import pytest
import yaml

from moe_fragment.coordination.object_store.s3_files import S3Files
from moe_fragment.observe import RunLog
from moe_fragment.runtime.process_group import free_port
from tests import seaweedfs
from tests.data.corpora.layouts import lines, write
from tests.data.corpora.reading import Fleet, count_documents, documents
from tests.data.corpora.test_layouts import is_held_out
from tests.fleet.commands import PRETRAIN, RUN_S, Command, address_of, no_leaked_processes, until
from tests.fleet.harness import NAMES
from tests.patience import limits
from tests.s3 import BUCKET
from tests.train.runs import load, recipe_for
from tests.warm import warm

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
FILES = {"web": (12, "json.gz"), "code": (1, "jsonl"), "books": (3, "jsonl.zst")}
EVERY = 4
FATAL_STEP = 15
STRATEGIES = {
    "allreduce": {},
    "diloco": {"sync": {"strategy": "diloco", "every": EVERY}, "experts": {"exchange": "replicas"}},
}
OVERLAPPED = {
    "sync": {"strategy": "streaming_diloco", "every": EVERY, "fragments": 2, "overlap": 1},
    "experts": {"exchange": "replicas"},
}


def write_corpora(home, count=360):
    """Write the corpora below `home`, and return their training documents."""
    texts = []
    for name, (files, ending) in FILES.items():
        for number in range(files):
            part = documents(f"{name}{number}", count // files, 20)
            write(home / name / f"{number:02}.{ending}", lines({"text": text} for text in part))
            texts += part
    return Counter(text for text in texts if not is_held_out(text))


def corpus_recipe(home, root, sizes, weights, strategy="allreduce", **train):
    sections = {
        "fabric": {**limits(heartbeat=10, exchange=60, quorum=120, join=600), "min_clusters": 2},
        **STRATEGIES[strategy],
    }
    settings = {"shares": None, "global_batch_size": 20, "checkpoint_every": EVERY, "schedule": "constant"}
    recipe = recipe_for(home, sizes=sizes, sections=sections, **settings | train)
    if "epochs" in train:
        del recipe["train"]["steps"]
    recipe["placement"] = {"policy": "even"}
    recipe["data"]["sequence_length"] = 63
    recipe["data"]["domains"] = {
        name: {"source": "corpus", "files": f"{root}/{name}"} | ({"weight": weights[name]} if weights else {})
        for name in FILES
    }
    return recipe


def read_ledger(folder):
    return [json.loads(line) for file in folder.iterdir() for line in file.read_text().splitlines()]


def count_sequences(records):
    return Counter(tuple(sequence) for record in records for sequence in record["sequences"])


class Phases:
    """Runs the fleet several times, and keeps the sequences of the steps that the last checkpoint contains."""

    def __init__(self, home):
        self._home = home
        self._environment = warm("tests.fleet.token_ledger")
        self.records = []

    def run(self, recipe, lost=None, exit_code=0):
        ledger = self._home / f"ledger-{len([*self._home.glob('ledger-*')])}"
        ledger.mkdir()
        path = self._home / "recipe.yaml"
        path.write_text(yaml.safe_dump(recipe))
        sizes = load(recipe).fleet().sizes
        coordinator = Command(self._home, "moe-fragment", "coordinator", "--clusters", len(sizes), "--json")
        commands = {
            name: Command(
                self._home,
                *("deepspeed", "--num_gpus", size, "--master_port", free_port(), PRETRAIN, "--recipe", path),
                *("--cluster", name, "--coordinator", address_of(coordinator)),
                **self._environment,
                TOKEN_LEDGER=str(ledger),
                FATAL_STEP=str(FATAL_STEP if name == lost else ""),
            )
            for name, size in zip(NAMES, sizes, strict=False)
        }
        for name, command in commands.items():
            assert command.wait(400) == exit_code or name == lost, command.output
        coordinator.process.terminate()
        coordinator.wait()
        records = read_ledger(ledger)
        first = min(record["step"] for record in records)
        self.records = [record for record in self.records if record["step"] < first] + records
        return records


def one_epoch(recipe, documents):
    """Return the sequences that one process reads in an epoch, after checking them against the documents."""
    sequences = Fleet(load(recipe).data, {"solo": 50}, epochs=1).finish()
    assert count_documents(sequences) == documents
    return {tuple(tokens): source for _, source, _, _, tokens in sequences if len(tokens) > 1}


@pytest.fixture
def small_blocks(monkeypatch):
    monkeypatch.setattr("moe_fragment.data.corpora.lane_reader.BLOCK_CHARACTERS", 2048)


@pytest.mark.skipif(bool(seaweedfs.MISSING), reason=seaweedfs.MISSING)
@pytest.mark.usefixtures("small_blocks")
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_no_repeat_and_no_gap(tmp_path, monkeypatch, strategy):
    expected = write_corpora(tmp_path / "text")
    root = f"s3://{BUCKET}/corpora"
    with seaweedfs.seaweedfs(monkeypatch.setenv), no_leaked_processes(tmp_path):
        S3Files.clear_instance_cache()  # Its clients are bound to another server.
        for file in (tmp_path / "text").glob("*/*"):
            boto3.client("s3").upload_file(str(file), BUCKET, f"corpora/{file.parent.name}/{file.name}")
        phases = Phases(tmp_path)
        weights = {"web": 6, "code": 3, "books": 1}
        first = phases.run(
            corpus_recipe(tmp_path, root, (1, 1, 1, 1), weights, strategy, steps=28), lost="bob"
        )
        if strategy == "diloco":  # The lost cluster's steps since the last outer step are in no weights.
            merged = FATAL_STEP // EVERY * EVERY
            phases.records = [each for each in first if each["cluster"] != "bob" or each["step"] <= merged]
        changed = {"web": 1, "code": 2, "books": 5}
        second = phases.run(corpus_recipe(tmp_path, root, (2, 1, 1, 1), changed, strategy, steps=52))
        last = corpus_recipe(tmp_path, root, (1, 1, 2, 1), None, strategy, epochs=1)
        phases.run(last)
        sources = one_epoch(last, expected)
    assert count_sequences(phases.records) == dict.fromkeys(sources, 1)
    for records, wanted in ((first, weights), (second, changed)):
        counts = Counter(sources[tuple(sequence)] for record in records for sequence in record["sequences"])
        shares = [counts[name] / counts.total() for name in FILES]
        assert shares == pytest.approx(
            [weight / sum(wanted.values()) for weight in wanted.values()], abs=0.02
        )
    assert max(record["step"] for record in first if record["cluster"] == "bob") == FATAL_STEP - 1
    losses = RunLog(tmp_path / "run").steps.query("tokens > 0")["loss"]
    assert losses.tail(8).mean() < losses.iloc[0] / 2


@pytest.mark.usefixtures("small_blocks")
@pytest.mark.parametrize("sections", [{}, OVERLAPPED], ids=["allreduce", "streaming-diloco"])
def test_rejoined_cluster_continues_the_epoch(tmp_path, sections):
    expected = write_corpora(tmp_path / "text", 720)
    recipe = corpus_recipe(tmp_path, tmp_path / "text", (1, 1), None, epochs=1) | sections
    recipe["fabric"] |= {"min_clusters": 1, "min_clusters_to_start": 2}
    path = tmp_path / "recipe.yaml"
    path.write_text(yaml.safe_dump(recipe))
    idle = tmp_path / "idle"

    def start(name, ledger, **variables):
        (tmp_path / ledger).mkdir()
        return Command(
            tmp_path,
            *("deepspeed", "--num_gpus", 1, "--master_port", free_port(), PRETRAIN, "--recipe", path),
            *("--cluster", name, "--coordinator", address_of(coordinator)),
            **warm("tests.fleet.token_ledger"),
            TOKEN_LEDGER=str(tmp_path / ledger),
            **variables,
        )

    with no_leaked_processes(tmp_path):
        coordinator = Command(tmp_path, "moe-fragment", "coordinator", "--clusters", 2, "--json")
        ada = start("ada", "survivor", IDLE_FILE=str(idle))
        start("bob", "lost", FATAL_STEP=str(FATAL_STEP)).wait()
        assert read_ledger(tmp_path / "lost")[-1]["step"] == FATAL_STEP - 1
        idle.touch()
        bob = start("bob", "rejoined")
        until(lambda: any((tmp_path / "rejoined").iterdir()), RUN_S, lambda: bob.output)
        idle.unlink()
        for command in (ada, bob):
            assert command.wait(400) == 0, command.output
        coordinator.process.terminate()
        coordinator.wait()
    survivor, lost, rejoined = (read_ledger(tmp_path / name) for name in ("survivor", "lost", "rejoined"))
    # The two fragments were last sent after steps 11 and 13, so only the steps up to 11 are in all weights.
    merged = 11 if sections else FATAL_STEP
    records = [*survivor, *rejoined, *(record for record in lost if record["step"] <= merged)]
    assert count_sequences(records) == dict.fromkeys(one_epoch(recipe, expected), 1)
    assert len(rejoined) > len(survivor) / 2


@pytest.mark.usefixtures("small_blocks")
def test_unreadable_shard_stops_the_run_and_loses_nothing(tmp_path):
    expected = write_corpora(tmp_path / "text", 720)
    recipe = corpus_recipe(tmp_path, tmp_path / "text", (2,), None, epochs=1, checkpoint_every=0)
    recipe["data"]["sequence_length"] = 1023  # One lane reads the whole file, a part at a time.
    recipe["train"]["global_batch_size"] = 4
    del recipe["fabric"]["min_clusters"]
    path = tmp_path / "recipe.yaml"
    path.write_text(yaml.safe_dump(recipe))
    (tmp_path / "ledger").mkdir()
    shard = tmp_path / "text" / "code" / "00.jsonl"
    environment = warm("tests.fleet.token_ledger") | {"TOKEN_LEDGER": str(tmp_path / "ledger")}

    def train(**variables):
        words = ("deepspeed", "--num_gpus", 2, "--master_port", free_port(), PRETRAIN, "--recipe", path)
        return Command(tmp_path, *words, **environment, **variables)

    with no_leaked_processes(tmp_path):
        failing = train(VANISHING_FILE=str(shard))
        assert failing.wait() != 0
        assert f"data.domains.code: {shard} cannot be read" in failing.output
        assert "Traceback" not in failing.output
        shard.with_suffix(".away").rename(shard)
        resumed = train()
        assert resumed.wait() == 0, resumed.output
    assert count_sequences(read_ledger(tmp_path / "ledger")) == dict.fromkeys(one_epoch(recipe, expected), 1)
