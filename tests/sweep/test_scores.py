"""Sweeps with `test_files` export and score each run."""

import io
import json

import pytest
from rich.console import Console

from moe_fragment.schema import ConfigError
from moe_fragment.sweep import Sweep, build_table, print_table, run, run_sweep, scores
from moe_fragment.sweep.exact_match import Scores
from moe_fragment.sweep.render import as_json
from tests.sweep.sweeps import fake_run, write_sweep


def write_sums(path, count):
    rows = [{"prompt": f"{number}+1=", "completion": str(number + 1)} for number in range(count)]
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(path)


@pytest.fixture
def sweep_file(tmp_path):
    test_files = write_sums(tmp_path / "test.jsonl", 4)
    domain = {"source": "files", "files": write_sums(tmp_path / "train.jsonl", 40), "eval_files": test_files}
    changes = {"data.domains": {"sums": domain}, "data.mixture": {}, "data.eval_sequences": 4}
    return write_sweep(tmp_path, set=changes, test_files="test.jsonl")


@pytest.fixture
def scored(sweep_file, monkeypatch):
    """Complete the sweep's run without training. Return a list that gets the number of examples of each scoring."""
    counts = []

    def score_export(run, examples, *, quiet):
        counts.append(len(examples))
        return Scores([1.0, 2.0], [2, 4], [True, False])

    fake_run(Sweep.load(sweep_file).jobs[0], losses=[3.0] * 3, trunk_bytes=100)
    monkeypatch.setattr(scores, "score_export", score_export)
    monkeypatch.setattr(run, "launch", lambda *_, **__: pytest.fail("a complete run was trained again"))
    return counts


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_export_has_the_loss_that_the_fleet_measured(sweep_file):
    sweep = Sweep.load(sweep_file)
    assert run_sweep(sweep, quiet=True) == []
    row = build_table(sweep).rows.iloc[0]
    assert row["test_loss"] == pytest.approx(row["eval_loss"], rel=1e-5)
    assert row["test_examples"] == 4
    assert not list(sweep.directory.glob(".*export"))


def test_scores_are_reused_until_the_examples_change(sweep_file, scored, tmp_path):
    sweep = Sweep.load(sweep_file)
    run_sweep(sweep)
    run_sweep(sweep)
    assert scored == [4]
    write_sums(tmp_path / "test.jsonl", 5)
    assert "test_loss" not in build_table(sweep).rows
    run_sweep(sweep)
    (sweep.jobs[0].recipe.run_directory / scores.SCORES_FILE).write_text('{"exam')
    run_sweep(sweep)
    run_sweep(Sweep.load(sweep_file, ["test_examples=2"]))
    assert scored == [4, 5, 5, 2]


@pytest.mark.usefixtures("scored")
def test_results_are_printed(sweep_file):
    sweep = Sweep.load(sweep_file)
    run_sweep(sweep)
    table = build_table(sweep)
    shown = io.StringIO()
    print_table(sweep, table, Console(file=shown, width=80))
    assert "plain 1 1.28 kB 50.0 0.500" in " ".join(shown.getvalue().split())
    assert as_json(sweep, table)["test"][0]["accuracy"] == {"mean": 50.0, "margin": None, "values": (50.0,)}


def test_failed_scoring_keeps_the_run_and_is_retried(sweep_file, scored, monkeypatch):
    def run_out_of_memory(*_, **__):
        raise RuntimeError("out of memory")

    sweep = Sweep.load(sweep_file)
    with monkeypatch.context() as patch:
        patch.setattr(scores, "score_export", run_out_of_memory)
        assert run_sweep(sweep) == list(sweep.jobs)
    row = build_table(sweep).rows.iloc[0]
    assert row["status"] == "complete"
    assert row["error"] == "the exported model could not be scored: out of memory"
    assert run_sweep(sweep) == []
    assert scored == [4]


@pytest.mark.parametrize(
    ("row", "message"),
    [
        (None, "test.jsonl"),
        ({"text": "plain text " * 20}, "holds plain text"),
        ({"prompt": "1+1=", "completion": "2" * 50}, "raise data.sequence_length"),
    ],
    ids=["missing", "text", "long"],
)
def test_unusable_examples_are_refused_before_training(sweep_file, tmp_path, row, message):
    (tmp_path / "test.jsonl").unlink()
    if row is not None:
        (tmp_path / "test.jsonl").write_text(json.dumps(row))
    sweep = Sweep.load(sweep_file)
    with pytest.raises(ConfigError, match=f"^test_files: .*{message}"):
        run_sweep(sweep)
    assert not sweep.directory.exists()
