"""Stopped runs that grow and shrink. Every site has its own directory."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch

from moe_fragment import TrainingStopped
from moe_fragment.checkpoint.canonical_state import KINDS
from moe_fragment.checkpoint.format import Checkpoint
from moe_fragment.export.checkpoints import open_checkpoints, whole_state
from moe_fragment.observe import RunLog, report
from moe_fragment.run_directory import checkpoint_path, saved_steps
from tests.fleet.finetuning import LORA, finetune_recipe, save_base
from tests.fleet.harness import NAMES, FleetFailure, Fleets, Rank
from tests.fleet.recovery.test_durability import contents
from tests.train.runs import EVERYWHERE, recipe_for, refused, run_on

BATCH = 6
SECTIONS: dict[str, dict[str, Any]] = {
    "all-reduce": {},
    "diloco": {"sync": {"strategy": "diloco", "every": 4}},
    "streaming": {
        **EVERYWHERE,
        "sync": {"strategy": "streaming_diloco", "every": 4, "fragments": 2, "overlap": 1, "codec": "int8"},
    },
    "overlapped": {**EVERYWHERE, "sync": {"strategy": "overlapped_local_sgd", "every": 2, "codec": "int8"}},
    "replicas": {"sync": {"strategy": "diloco", "every": 4}, "experts": {"exchange": "replicas"}},
}
SECTIONS |= {"lora-frozen-experts": SECTIONS["diloco"], "lora-replicas": SECTIONS["replicas"]}
SECTIONS["qlora-replicas"] = SECTIONS["replicas"]
ADAPTERS: dict[str, dict[str, Any]] = {
    "lora-frozen-experts": {"lora": {**LORA["lora"], "target_modules": ["q_proj", "v_proj"]}},
    "lora-replicas": LORA,
    "qlora-replicas": {**LORA, "expert_quantization": "int4"},
}


def at_site(rank: Rank, recipe: dict[str, Any]) -> dict[str, Any]:
    return {**recipe, "out": f"{recipe['out']}/sites/{NAMES[rank.place.cluster]}"}


def train_at_site(rank: Rank, recipe: dict[str, Any], last: int | None) -> tuple[int, list[int]]:
    """Train until step `last` or until the run stops. Return the starting step and the sequences read."""
    with run_on(rank, at_site(rank, recipe)) as run:
        began, domain = run.fleet.progress.step, run.data.opened["text"]
        with mock.patch.object(domain, "sequence", wraps=domain.sequence) as read:
            if last is None:
                with contextlib.suppress(TrainingStopped):
                    run.train()
            else:
                while run.fleet.progress.step < last:
                    run.step()
                run.fleet.save_checkpoint()
    return began, [call.args[0] for call in read.call_args_list]


def refused_at_site(rank: Rank, recipe: dict[str, Any]) -> str:
    return refused(rank, at_site(rank, recipe))


def die_at(rank: Rank, recipe: dict[str, Any], victim: str, function: str) -> None:
    """Kill cluster `victim` when it calls `function` of the fault tolerance package."""
    if NAMES[rank.place.cluster] == victim:
        mock.patch(
            f"moe_fragment.fault_tolerance.{function}",
            side_effect=lambda *_, **__: os.kill(os.getpid(), signal.SIGKILL),
        ).start()
    train_at_site(rank, recipe, None if recipe["placement"].get("hand_over") else 0)


def together(home: Path) -> Path:
    """Return a run directory with links to the directories of all sites."""
    (run := home / "all").mkdir(exist_ok=True)
    for site in home.glob("sites/*"):
        if not (run / site.name).is_symlink():
            (run / site.name).symlink_to(site / "run" / site.name)
    return run


class Run:
    """A run on the first clusters of `sizes`, which records the sequences that it trains on."""

    def __init__(self, fleets: Fleets, home: Path, mode: str, sizes: Sequence[int] = (1, 1, 1)) -> None:
        self.fleets, self.home, self.mode, self.sizes = fleets, home, mode, tuple(sizes)
        self.sequences: list[int] = []
        self.recipe_for: Callable[..., dict[str, Any]] = recipe_for
        if mode in ADAPTERS:
            self.recipe_for = partial(finetune_recipe, base=save_base(home / "base"), model=ADAPTERS[mode])

    def on(self, clusters: int, case: Any, *arguments: Any, **placement: Any) -> list[Any]:
        sections = {"placement": {"policy": "even", "table": None}, **SECTIONS[self.mode]}
        sizes = self.sizes[:clusters]
        recipe = self.recipe_for(
            self.home,
            sizes=sizes,
            sections=sections,
            steps=12,
            global_batch_size=BATCH,
            shares=None,
            keep_checkpoints=9,
        )
        recipe["placement"] |= placement
        # An epoch is only slightly longer than the run, so that a repeated sequence cannot go unnoticed.
        recipe["data"]["sequence_length"] = 200
        return [result for ranks in self.fleets(*sizes).run(case, recipe, *arguments) for result in ranks]

    def train(self, clusters: int, last: int | None = None, **placement: Any) -> int:
        results = self.on(clusters, train_at_site, last, **placement)
        self.sequences += [index for _, read in results for index in read]
        (began,) = {began for began, _ in results}
        return int(began)

    def kill(self, clusters: int, victim: str, function: str, **placement: Any) -> None:
        with pytest.raises(FleetFailure, match=r"the process died \(exit code -9\)"):
            self.on(clusters, die_at, victim, function, **placement)

    def directory(self, name: str) -> Path:
        return self.home / "sites" / name / "run" / name

    def state(self) -> dict[str, torch.Tensor]:
        """Return the exported model, and each parameter's local weights and moments on its first holder."""
        checkpoints = open_checkpoints(together(self.home))
        state = whole_state(checkpoints)
        for checkpoint in reversed(checkpoints.values()):
            for name, size in checkpoint.manifest.sizes.items():
                state |= {f"{kind} {name}": checkpoint.read(kind, name, 0, size) for kind in KINDS}
        return state

    def check_start(self, clusters: int, step: int, expected: dict[str, torch.Tensor]) -> None:
        assert self.train(clusters, 0) == step
        assert [*open_checkpoints(together(self.home))] == [*NAMES[:clusters]]
        torch.testing.assert_close(self.state(), expected, rtol=0, atol=0)

    def check_complete(self, *, unmerged: int = 0) -> None:
        """`unmerged` sequences are read again, because a cluster left before all fragments contained them."""
        assert len(self.sequences) == len(set(self.sequences)) + unmerged == 12 * BATCH
        summary = report(together(self.home))
        assert (summary["steps"], summary["tokens"]) == (12, 12 * BATCH * 200)
        assert summary["absences"] == []
        assert summary["untrained_samples"] == unmerged
        assert len(summary["warnings"]) == bool(unmerged)


@pytest.mark.parametrize(
    "mode", [pytest.param(mode, marks=[] if mode == "diloco" else pytest.mark.slow) for mode in SECTIONS]
)
def test_a_run_grows_and_shrinks(fleets: Fleets, tmp_path: Path, mode: str) -> None:
    """Both changes are requested between two outer steps, or while one is in flight."""
    run = Run(fleets, tmp_path, mode, (2, 1, 1) if mode == "all-reduce" else (1, 1, 1))
    run.train(2, 5)
    assert any("#" in name for name in run.state()) == (mode != "lora-frozen-experts")
    run.check_start(3, 5, run.state())
    run.train(3, 7)
    run.train(3, hand_over=["cyd"])
    step = 7 if mode == "all-reduce" else 8
    run.check_start(2, step, run.state())
    assert not [*tmp_path.glob("sites/*/run/*/handover/*")]
    run.train(2)
    run.check_complete(unmerged=3 * 2 if mode == "streaming" else 0)  # cyd's steps 6 to 8
    log = RunLog(together(tmp_path))
    if "replicas" in mode:
        assert (log.steps["replica_bytes"] > 0).all()
        assert (log.steps["replica_age"] <= 5).all()
    assert log.cluster_lists == [(0, NAMES[:2]), (5, NAMES[:3]), (step, NAMES[:2])]
    assert log.steps.query("cluster == 'cyd'")["step"].tolist() == [*range(6, step + 1)]
    run.check_start(3, 12, run.state())  # the retired cluster returns with its old directory


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("mode", ["all-reduce", "diloco"])
def test_kills_during_either_change_lose_nothing(fleets: Fleets, tmp_path: Path, mode: str) -> None:
    """Until a change commits, the previous topology still resumes. Each kill also ends all other clusters."""
    run, promote = Run(fleets, tmp_path, mode), "transaction.CheckpointTransaction.apply"
    commit, load = "transaction.CheckpointTransaction.commit", "restore.Restorer._load_and_check"
    run.train(2, 5)
    expected = run.state()
    run.kill(3, "bob", promote)
    run.kill(3, "cyd", promote)
    run.kill(3, "ada", load)
    run.check_start(2, 5, expected)
    run.train(2, 6)
    expected = run.state()
    run.kill(3, "bob", commit)
    run.check_start(3, 6, expected)

    run.train(3, 8)
    expected = run.state()
    run.kill(3, "ada", "checkpoint_transport.Inbox.take", hand_over=["cyd"])
    run.train(3, hand_over=["cyd"])
    run.kill(2, "bob", promote)
    run.check_start(3, 8, expected)
    run.train(3, hand_over=["cyd"])
    shutil.rmtree(run.directory("cyd") / "checkpoints")
    run.kill(2, "bob", "checkpoint_transport.Inbox.take")
    run.kill(2, "ada", commit)
    run.check_start(2, 8, expected)
    run.train(2)
    run.check_complete()


@pytest.mark.slow
def test_a_dead_cluster_is_retired_from_its_backup_only_on_request(fleets: Fleets, tmp_path: Path) -> None:
    run = Run(fleets, tmp_path, "all-reduce")
    run.train(3, 2)
    shutil.copytree(run.directory("cyd"), tmp_path / "backup")
    run.train(3, 4)
    assert all(
        "There is no backup" in error for error in run.on(2, refused_at_site, retire_from_backup=["cyd"])
    )
    shutil.copytree(tmp_path / "backup", run.directory("ada") / "copies" / "cyd")
    before = contents(tmp_path / "sites")
    advice = "placement.retire_from_backup=[cyd] to use its experts of step 2"
    assert all(advice in error for error in run.on(2, refused_at_site))
    assert contents(tmp_path / "sites") == before

    assert run.train(2, 0, retire_from_backup=["cyd"]) == 4
    backup, state = Checkpoint(checkpoint_path(tmp_path / "backup", 2)), run.state()
    experts = {name: size for name, size in backup.manifest.sizes.items() if "#" in name}
    assert experts
    assert all(
        torch.equal(state[f"weight {name}"], backup.read("weight", name, 0, size))
        for name, size in experts.items()
    )
    run.train(2)
    assert len(set(run.sequences)) == 12 * BATCH
    assert "stale experts: they missed 2 of 12 steps" in report(together(tmp_path))["warnings"][0]


@pytest.mark.slow
def test_replicated_experts_become_pinned_and_back_with_diloco(fleets: Fleets, tmp_path: Path) -> None:
    """A failed-over cluster is retired without a hand-over, although the groups of replicated experts change."""
    run = Run(fleets, tmp_path, "diloco")
    run.train(3, 5)
    run.train(3, 8, failed_over=["cyd"])
    run.check_start(2, 8, run.state())
    run.train(2)
    run.check_complete()
    assert saved_steps(run.directory("ada"))[-1] == 12
