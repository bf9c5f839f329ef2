"""Every strategy with outer steps restores a bad cluster in place, and none loses the update of a healthy one."""

from __future__ import annotations

import json
from unittest import mock

import pytest
import torch

from benchmarks.fault_tolerance import update_check
from moe_fragment.checkpoint import checkpointer
from moe_fragment.export import export, open_checkpoints, whole_state
from moe_fragment.run_directory import CheckpointError, saved_steps
from moe_fragment.status import fleet_status
from moe_fragment.sync.sharded_state import is_expert, step_counts
from tests.fleet.finetuning import SLOW_LINK, finetune_recipe, save_base
from tests.fleet.harness import NAMES
from tests.train.runs import EVERYWHERE, recipe_for, run_on, train, train_poisoned

STRATEGIES = {
    "local_sgd": SLOW_LINK["sync"],
    "streaming": {"strategy": "streaming_diloco", "every": 4, "fragments": 2},
    "overlapped": {"strategy": "overlapped_local_sgd", "codec": "int4", "error_feedback": 1.0},
    "parameter_server": {"strategy": "parameter_server", "every": 3, "staleness": 1},
}


def messages(run, kind):
    events = map(json.loads, (run / "ada" / "events.jsonl").read_text().splitlines())
    return [event["message"] for event in events if event["kind"] == kind]


def train_with_a_corrupt_moment(rank, recipe):
    """Corrupt a moment of one of ada's experts, which no checksum covers. Return the reports and the step counts."""
    reports = []
    with run_on(rank, recipe) as run:
        shards = run.fleet._loop.executor.shards
        for step in run.fleet.steps():
            if step.index == 7 and rank.place.cluster == 0:
                for shard in [shard for shard in shards.shards if is_expert(shard.name)][:1]:
                    shards.moments(shard.flat)["exp_avg"][shard.position] = 10.0
                    shards.moments(shard.flat)["exp_avg_sq"][shard.position] = 0.0
            with step:
                step.forward_backward()
            reports += [(sync.step, sync.experts, sync.poisoned) for sync in step.syncs if sync.poisoned]
        return reports, set(step_counts(shards).values())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "zero"), [*((name, "zero1-fp32") for name in STRATEGIES), ("local_sgd", "zero3-fp32")]
)
def test_cluster_with_one_bad_expert_is_left_out_of_all_groups_and_restored(fleets, tmp_path, strategy, zero):
    sections = {**SLOW_LINK, "sync": STRATEGIES[strategy]}
    recipe = finetune_recipe(tmp_path, save_base(tmp_path / "base"), steps=18, zero=zero, sections=sections)
    faulty, (healthy,) = fleets(2, 1).run(train_with_a_corrupt_moment, recipe)
    reports = faulty[0][0]
    step = reports[0][0]
    if strategy in ("overlapped", "parameter_server"):
        assert reports == [(step, False, [0])]
    else:
        assert reports == healthy[0] == [(step, False, [0]), (step, True, [0])]
    assert [counts for _, counts in faulty] == [{18 - step}] * 2, "the optimizer starts again"
    assert healthy[1] == {18}
    assert all(tensor.abs().max() < 1 for tensor in whole_state(open_checkpoints(tmp_path / "run")).values())


def test_recorded_runs_would_lose_no_update():
    rows = update_check.recorded()
    assert sum(row["updates"] for row in rows) > 1500
    assert sum(row["steps"] for row in rows) > 800
    assert 0 < max(row["fraction"] for row in rows) < 0.5
    assert not any(row["alarms"] for row in rows)


@pytest.mark.slow
@pytest.mark.parametrize("scenario", update_check.SCENARIOS)
def test_slow_cluster_and_different_data_lose_no_update(fleets, tmp_path, scenario):
    result = update_check.live(fleets, tmp_path, scenario, steps=40)
    assert result["exclusions"] == 0
    assert 0 < result["fraction"] < 0.5


@pytest.mark.slow
def test_diverged_step_is_kept_apart_from_the_last_healthy_one(fleets, tmp_path):
    run = tmp_path / "run"
    recipe = recipe_for(tmp_path, steps=9, max_skipped_steps=3, checkpoint_every=2)
    fleets(2, 1).run(train_poisoned, recipe, (4, 5, 6))
    assert fleet_status(run)["checkpoint"]["step"] == 6
    with pytest.raises(
        CheckpointError, match="step 7 seems to have diverged.*Pass --step 6 for the last healthy"
    ):
        export(run, tmp_path / "model")
    assert any("diverged" in warning for warning in export(run, tmp_path / "model", step=7).warnings)
    fleets(2, 1).run(train, recipe)
    (message,) = messages(run, "resumed_unhealthy")
    assert "Pass train.resume_step=6" in message
    assert fleet_status(run)["checkpoint"]["step"] == 9


def save_exploded_weights(rank, recipe, records_health):
    """Save step 2, and then later steps with a flipped weight on all clusters."""

    def save_unchecked(self, manifest, _health, tensors, **options):
        return checkpointer.save(self.directory, manifest, tensors, **options)

    save = checkpointer.Checkpointer._inspect_and_save if records_health else save_unchecked
    with run_on(rank, recipe) as run, mock.patch.object(checkpointer.Checkpointer, "_inspect_and_save", save):
        loop = run.fleet._loop
        run.step()
        run.step()
        loop.saver.save()
        loop.executor.shards.masters()[0].data[0] = 6.6e37
        for _ in range(3 if records_health else 1):
            run.fleet.progress.step += 1
            loop.saver.save(background=True)
            loop.saver.tracker.finish()


@pytest.mark.slow
@pytest.mark.parametrize("records_health", [True, False], ids=["current", "earlier release"])
def test_exploded_weights_are_neither_exported_nor_resumed(fleets, tmp_path, records_health):
    run = tmp_path / "run"
    recipe = recipe_for(tmp_path, steps=6)
    fleets(2, 1).run(save_exploded_weights, recipe, records_health)
    assert 2 in saved_steps(run / "ada")
    exported = export(run, tmp_path / "model")
    assert exported.step == 2
    assert any("NaN or beyond" in warning for warning in exported.warnings)
    assert fleets(2, 1).run(train, recipe) == [[2, 2], [2]]
    assert "NaN or beyond" in messages(run, "went_back")[0]
    assert all(torch.isfinite(tensor).all() for tensor in whole_state(open_checkpoints(run)).values())


def train_with_a_bad_batch(rank, recipe):
    """Give the batch of ada's third step a NaN gradient whenever it is read. Return the steps that were skipped."""
    skipped = []
    with run_on(rank, recipe) as run:
        data = run.fleet._loop.assignment
        shards = run.fleet._loop.executor.shards
        gradient = shards.gradient
        bad = set()

        def poison(flat):
            indices = data.state.ledger.next_indices()
            if run.fleet.progress.step == 2:
                bad.add(indices["ada"][0])
            return gradient(flat) * (torch.nan if bad & set(indices[NAMES[rank.place.cluster]]) else 1.0)

        with mock.patch.object(shards, "gradient", poison):
            for step in run.fleet.steps():
                with step:
                    step.forward_backward()
                skipped += [] if step.committed else [step.index + 1]
        return skipped, data.state.ledger.skipped


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["local_sgd", "overlapped_local_sgd"])
@pytest.mark.parametrize("exchange", ["local", "tokens"])
def test_a_bad_batch_is_given_up_although_every_step_is_synchronized(fleets, tmp_path, strategy, exchange):
    sections = {**(EVERYWHERE if exchange == "local" else {}), "sync": {"strategy": strategy, "every": 1}}
    recipe = recipe_for(tmp_path, sizes=(1, 1), steps=8, max_skipped_steps=3, sections=sections)
    (ada,), (bob,) = fleets(1, 1).run(train_with_a_bad_batch, recipe)
    assert ada[0] == [3]
    assert bob[0] == ([] if exchange == "local" else [3])
    assert ada[1] == bob[1] == ({"ada": 3} if exchange == "local" else {"ada": 3, "bob": 2})
