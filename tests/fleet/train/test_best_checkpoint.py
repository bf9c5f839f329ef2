"""A fleet keeps the step with the lowest validation loss, exports the weights that it evaluated, and stops early."""

import contextlib
import json
import math
from dataclasses import dataclass, field
from itertools import chain

import pytest
import torch
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM

from moe_fragment import Callback, ConfigError, Evaluator, FleetConfig, FleetManager, RunLog
from moe_fragment.commands.export import best_export_command
from moe_fragment.export import export, open_checkpoints, whole_state
from moe_fragment.launch.completion import has_finished
from moe_fragment.run_directory import CheckpointError, saved_steps
from moe_fragment.status import fleet_status, render_status
from tests.fleet.harness import topology_of
from tests.fleet.train.test_cross_cluster_pipeline import Case
from tests.fleet.train.test_manager import HELD_OUT, TOKENS, build_model, loss_and_tokens
from tests.fleet.train.test_supervised import by_epochs
from tests.train.runs import load, recipe_for, shared_world, state_of, train

SIZES = (2, 1)
CLUSTERS = ("ada", "bob")
REPLICATED = {"placement": {"policy": "replicated"}, "experts": {"exchange": "local"}}
STREAMING = {"strategy": "streaming_diloco", "every": 4, "fragments": 2, "overlap": 1}


@dataclass
class Script:
    """A user's script. It logs the `losses` of its steps, which are per cluster if they are tuples."""

    losses: dict
    steps: int
    train: dict = field(default_factory=dict)
    sections: dict = field(default_factory=dict)
    dataset: str = ""
    logs_in_loop: bool = False
    crash_after: int | None = None

    def config(self, home):
        settings = {
            "name": "run",
            "out": str(home),
            "script": __file__,
            "topology": topology_of(SIZES).to_dict(),
        }
        defaults = {"checkpoint_every": 2, "keep_checkpoints": 1, "eval_every": 0 if self.logs_in_loop else 1}
        return FleetConfig.from_dict({**settings, "train": defaults | self.train, **self.sections})

    def log(self, fleet):
        loss = self.losses.get(fleet.progress.step)
        if isinstance(loss, tuple):
            loss = loss[fleet.rank.cluster_index]
        if loss is not None:
            fleet.log_evaluation(loss, 100, dataset=self.dataset)


class ScriptedLoss(Callback):
    def __init__(self, script):
        self._script = script

    def evaluate(self):
        self._script.log(self.fleet)
        if self.fleet.progress.step == self._script.crash_after:
            raise InterruptedError


class SaveInEvaluation(Callback):
    def post_evaluation(self, loss, tokens):
        self.fleet.save_checkpoint()


def run_script(rank, home, script, extra=None):
    """Return the first and the last step. With `extra` callbacks, the real held-out loss is logged."""
    with shared_world(rank) as world, FleetManager(script.config(home), world) as fleet:
        model = fleet.fragment(build_model())
        if rank.place.size > 1:
            model = torch.nn.parallel.DistributedDataParallel(model)
        callbacks = [] if script.logs_in_loop else [ScriptedLoss(script)]
        if extra is not None:
            callbacks += [Evaluator(HELD_OUT, lambda batch: loss_and_tokens(model, batch)), *extra]
        optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
        data = DataLoader(TOKENS, batch_size=2)
        try:
            fleet.prepare(model, optimizer, data=data, steps=script.steps, callbacks=callbacks)
        except ConfigError as error:
            return str(error)
        first = fleet.progress.step
        with contextlib.suppress(InterruptedError):
            for step in fleet.steps():
                with step:
                    for batch in step.batches():
                        step.backward(*loss_and_tokens(model, batch))
                if script.logs_in_loop:
                    script.log(fleet)
        return first, fleet.progress.step


@pytest.fixture
def run(fleets, tmp_path):
    """Runs a script, and returns its result, which must be equal on all ranks."""

    def run(script, extra=None, home=tmp_path):
        (result,) = set(chain(*fleets(*SIZES).run(run_script, home, script, extra)))
        return result

    return run


def by_step(*losses):
    return dict(enumerate(losses, start=1))


def stored(home):
    return [saved_steps(home / "run" / name) for name in CLUSTERS]


def best_step(home):
    return next(iter(open_checkpoints(home / "run", "best").values())).manifest.step


def messages(home, kind):
    lines = (home / "run" / "ada" / "events.jsonl").read_text().splitlines()
    return [event["message"] for event in map(json.loads, lines) if event.get("kind") == kind]


def test_best_step_is_kept_listed_and_exported(run, tmp_path):
    run(Script(by_step(3.0, 2.5, 1.0, math.nan, 1.0, 1.5, 2.0, 2.0), steps=8))
    assert stored(tmp_path) == [[3, 6, 8]] * 2
    assert messages(tmp_path, "not_compared") == [
        "step 4 cannot be the best step, because its validation loss is nan"
    ]
    status = fleet_status(tmp_path / "run")
    assert status["best"] == {"step": 3, "metric": "loss", "value": 1.0, "unconfirmed": []}
    text = render_status(status)
    assert "best checkpoint  step 3, validation loss 1.0000" in text
    assert "validation loss  3.0000 at 1, 2.5000 at 2, 1.0000 at 3, - at 4, 1.0000 at 5" in text
    best = export(tmp_path / "run", tmp_path / "best", step="best")
    assert best.step == 3
    assert best_export_command(tmp_path / "run", saves_best=True).endswith(" --step best")
    assert not [warning for warning in best.warnings if "step" in warning.lower()]
    newest = export(tmp_path / "run", tmp_path / "newest")
    assert newest.warnings[-1] == (
        "Step 3 is better than step 8 (validation loss 1.0000 against 2.0000). Pass --step best to export it."
    )


@pytest.mark.slow
@pytest.mark.parametrize("train", [{"keep_best_checkpoint": False}, {"checkpoint_every": 0}], ids=str)
def test_export_says_if_a_better_step_was_not_kept(run, tmp_path, train):
    run(Script(by_step(1.0, 2.0, 3.0, 4.0), steps=4, train=train))
    assert not {1, 3} & set(chain(*stored(tmp_path)))
    warnings = export(tmp_path / "run", tmp_path / "best", step="best").warnings
    assert any(warning.startswith("Step 1 was better than step") for warning in warnings)


@pytest.mark.slow
def test_clusters_with_different_results_save_the_same_step(run, tmp_path):
    run(Script(by_step((1.0, 4.0), (3.0, 3.0), (2.0, 2.0), (4.0, 1.0), 3.0, 3.0), steps=6))
    assert fleet_status(tmp_path / "run")["best"]["value"] == 2.0
    assert best_step(tmp_path) == 3


@pytest.mark.slow
def test_crash_between_evaluation_and_save_leaves_the_earlier_best(run, tmp_path):
    script = Script(by_step(2.0, 3.0, 1.0, 3.0, 3.0, 3.0), steps=6, crash_after=3)
    run(script)
    assert best_step(tmp_path) == 1
    script.crash_after = None
    assert run(script) == (2, 6)
    assert best_step(tmp_path) == 3


@pytest.mark.slow
def test_other_validation_data_starts_a_new_comparison(run, tmp_path):
    run(Script(by_step(1.0, 2.0), steps=2, dataset="easy"))
    run(Script({3: 5.0, 4: 6.0, 5: 6.0, 6: 6.0}, steps=6, dataset="hard"))
    assert best_step(tmp_path) == 3
    (message,) = messages(tmp_path, "validation_changed")
    assert "step 1 (validation loss 1.0000) no longer counts" in message


@pytest.mark.slow
def test_rollback_chooses_the_best_step_of_the_new_history(run, tmp_path):
    run(Script(by_step(2.0, 3.0, 3.0, 3.0, 1.0), steps=5, train={"keep_checkpoints": 3}))
    assert best_step(tmp_path) == 5
    assert run(Script({5: 3.0, 6: 3.0}, steps=6, train={"resume_step": 4})) == (4, 6)
    exported = export(tmp_path / "run", tmp_path / "best", step="best")
    assert exported.step == 1
    assert "Step 5 was better" in exported.warnings[-1]


@pytest.mark.slow
def test_losses_that_a_script_logs_in_its_loop_count(run, tmp_path):
    losses = by_step(9.0, 8.0, 7.0, 6.0, 5.0, 4.0, 1.0, 2.0, 2.0, 2.0)
    run(Script(losses, steps=10, logs_in_loop=True, train={"checkpoint_every": 100}))
    assert stored(tmp_path) == [[6, 7, 10]] * 2
    assert best_step(tmp_path) == 7


@pytest.mark.slow
def test_cluster_that_evaluates_alone_blocks_nobody(run, tmp_path):
    script = Script(by_step((1.0, None), None, (0.5, None)), steps=4, logs_in_loop=True)
    assert run(script) == (0, 4)
    with pytest.raises(CheckpointError, match=r"the best step is 3 .* is not complete here"):
        best_step(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("placement", [{}, REPLICATED], ids=["pinned", "replicated"])
@pytest.mark.parametrize(
    "sync", [STREAMING, {"strategy": "overlapped_local_sgd"}], ids=["streaming", "overlapped"]
)
def test_overlapping_syncs_evaluate_what_they_export_and_train_the_same_weights(
    run, tmp_path, placement, sync
):
    sections = {**placement, "sync": sync}
    run(Script({}, steps=9, sections=sections, train={"eval_every": 0}), home=tmp_path / "plain")
    script = Script({}, steps=9, sections=sections, train={"checkpoint_every": 100}, crash_after=7)
    run(script, [SaveInEvaluation()])

    exported = export(tmp_path / "run", tmp_path / "best", step="best")
    assert 2 <= exported.step <= 6
    model = AutoModelForCausalLM.from_pretrained(exported.path)
    logged = RunLog(tmp_path / "run").evaluations.groupby("step")["loss"].mean()
    assert loss_and_tokens(model, torch.cat(HELD_OUT))[0].item() == pytest.approx(logged.min(), abs=1e-5)
    assert not [warning for warning in exported.warnings if "estimate" in warning]

    script.crash_after = None
    assert run(script, []) == (6, 9)
    expected = whole_state(open_checkpoints(tmp_path / "plain" / "run"))
    torch.testing.assert_close(whole_state(open_checkpoints(tmp_path / "run")), expected, rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize(("zero", "sizes"), [("zero2-bf16", (2, 1)), ("zero3-fp32", (2, 1))])
def test_evaluations_of_a_recipe_do_not_change_its_training(fleets, tmp_path, zero, sizes):
    states = []
    for name, every in (("plain", 0), ("evaluated", 1)):
        options = {"zero": zero, "sizes": sizes, "sections": {"sync": STREAMING}, "checkpoint_every": 100}
        recipe = recipe_for(tmp_path, name=name, steps=5, eval_every=every, **options)
        fleets(*sizes).run(train, recipe)
        states.append(state_of(tmp_path, recipe, 5))
    torch.testing.assert_close(*states, rtol=0, atol=0)


@pytest.mark.slow
def test_asynchronous_best_step_is_exported_with_a_warning(run, tmp_path):
    sections = {**REPLICATED, "sync": {"strategy": "parameter_server", "every": 2}}
    run(Script({**dict.fromkeys(range(1, 13), 2.0), 9: 1.0}, steps=12, sections=sections))
    exported = export(tmp_path / "run", tmp_path / "best", step="best")
    assert exported.step == 9
    assert any("only an estimate for these weights" in warning for warning in exported.warnings)


def test_early_stopping_finishes_the_run_and_remembers_its_patience(run, tmp_path):
    losses = by_step(2.0, 1.0, 1.5, 1.5, 1.5, 0.5, 1.5, 1.5)
    script = Script(losses, steps=20, train={"early_stopping_patience": 3}, crash_after=5)
    run(script)
    script.crash_after = None
    assert run(script) == (4, 6)
    status = fleet_status(tmp_path / "run")
    assert (status["state"], status["total_steps"], status["best"]["step"]) == ("finished", 6, 6)
    assert "ends the run at step 6, after 3 evaluations without improvement" in render_status(status)
    assert len(messages(tmp_path, "early_stopped")) == 1
    assert all(has_finished(script.config(tmp_path), name) for name in CLUSTERS)
    assert run(script) == (6, 6)


@pytest.mark.slow
def test_higher_patience_reopens_a_recipe_that_has_stopped(fleets, tmp_path):
    def recipe(patience):
        options = {"learning_rate": 1.0, "schedule": "constant", "checkpoint_every": 100}
        return recipe_for(tmp_path, steps=30, eval_every=1, early_stopping_patience=patience, **options)

    fleets(*SIZES).run(train, recipe(1))
    stopped = fleet_status(tmp_path / "run")["early_stop"]["step"]
    assert stopped < 30
    assert [has_finished(load(recipe(patience)), "bob") for patience in (1, 2, None)] == [True, False, False]
    assert fleets(*SIZES).run(train, recipe(None))[0][0] == stopped
    status = fleet_status(tmp_path / "run")
    assert (status["state"], status["step"], status["early_stop"]) == ("finished", 30, None)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["epochs", "cross-cluster pipeline"])
def test_early_stopping_ends_every_kind_of_recipe(fleets, tmp_path, kind):
    options = {"learning_rate": 1.0, "schedule": "constant", "eval_every": 1, "early_stopping_patience": 2}
    if kind == "epochs":
        recipe = by_epochs(recipe_for(tmp_path, checkpoint_every=100, **options), 1)
    else:
        recipe = Case(SIZES, (1, 1), ("zero1", "zero1")).recipe(tmp_path, steps=30, **options)
    fleets(*SIZES).run(train, recipe)
    status = fleet_status(tmp_path / "run")
    losses = RunLog(tmp_path / "run").evaluations.groupby("step")["loss"].mean()
    assert status["state"] == "finished"
    assert status["early_stop"]["step"] == status["step"] < 30
    assert export(tmp_path / "run", tmp_path / "best", step="best").step == losses.idxmin()
    assert all(has_finished(load(recipe), name) for name in CLUSTERS)


@pytest.mark.slow
def test_patience_counts_one_evaluation_per_sync_interval(run, tmp_path):
    sections = {**REPLICATED, "sync": {"strategy": "diloco", "every": 4}}
    script = Script(
        dict.fromkeys(range(21), 1.0), steps=20, sections=sections, train={"early_stopping_patience": 2}
    )
    assert run(script) == (0, 10)
    assert all(item.manifest.sync["ended"] for item in open_checkpoints(tmp_path / "run").values())


def test_early_stopping_needs_common_evaluations(run):
    error = run(Script({}, steps=2, logs_in_loop=True, train={"early_stopping_patience": 1}))
    assert "set train.eval_every" in error
