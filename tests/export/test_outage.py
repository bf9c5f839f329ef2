"""An export during an outage takes the newest trunk, and says how old the absent cluster's experts are."""

from __future__ import annotations

import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from moe_fragment.checkpoint.format import Checkpoint, checkpoint_path, save
from moe_fragment.export import export, open_checkpoints
from moe_fragment.placement import Placement
from tests.commands.test_last_lines import both_formats, last_line
from tests.train.published import checkpoint_with_noise
from tests.train.runs import load, recipe_for

RUN = Path("outage")


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def write_run(*, replicated: bool = False, frozen: bool = False) -> None:
    """Save step 100 on alpha and beta, and step 740 on alpha while beta is absent."""
    model = checkpoint_with_noise(load(recipe_for(Path(), model="qwen3", config={"num_experts": 4})))
    template = Checkpoint(checkpoint_path(Path("run/ada"), 1)).manifest
    held = {"alpha": (0, 1, 2, 3) if replicated else (0, 1), "beta": (2, 3)}
    placement = Placement(clusters=(*held,), num_experts=4, layers={0: (*held.values(),)})
    for cluster, step in (("alpha", 100), ("beta", 100), ("alpha", 740)):
        weights: dict[str, torch.Tensor] = {}
        for name, value in model.state_dict().items():
            if ".experts." not in name:
                weights[name] = value
            elif not frozen:
                weights |= {f"{name}#{expert}": value[expert] for expert in held[cluster]}
        manifest = replace(
            template,
            step=step,
            cluster=cluster,
            placement=placement,
            absent=["beta"] * (step == 740),
            sizes={name: value.numel() for name, value in weights.items()},
            shapes={name: [*value.shape] for name, value in weights.items()},
        )
        tensors = {f"weight|{name}|0": value.flatten().clone() for name, value in weights.items()}
        save(RUN / cluster, manifest, tensors, rank=0, gather=lambda value: [value], keep=2)


def log_event(cluster: str, kind: str, step: int, **fields: int) -> None:
    with (RUN / cluster / "events.jsonl").open("a") as file:
        print(json.dumps({"kind": kind, "step": step, "fields": fields}), file=file)


@both_formats
def test_steps_of_the_survivor_are_exported(flags: str) -> None:
    write_run()
    line = last_line(f"export outage --out out {flags}")
    assert "The experts of cluster beta are from step 100, 640 steps older than the rest" in line


@both_formats
def test_stale_experts_come_last(flags: str) -> None:
    write_run(replicated=True)
    log_event("alpha", "healed", 740, experts_step=100)
    assert "missed 640 of 740 steps" in last_line(f"export outage --out out {flags}")


def test_remote_checkpoints_are_known_from_the_logs() -> None:
    write_run()
    shutil.rmtree(checkpoint_path(RUN / "alpha", 740))
    log_event("alpha", "checkpoint", 740)
    assert "Steps 101 to 740 are left out" in export(RUN, "one").warnings[-1]
    log_event("beta", "checkpoint", 740)
    assert "moe-fragment collect" in export(RUN, "two").warnings[-1]
    for cluster in ("alpha", "beta"):
        log_event(cluster, "resumed", 100)
    assert export(RUN, "three").warnings == []


@pytest.mark.parametrize("experts", ["replicated", "frozen"])
def test_an_absent_cluster_without_unique_weights_is_not_needed(experts: str) -> None:
    write_run(**{experts: True})
    assert [*open_checkpoints(RUN, 100)] == ["alpha", "beta"]
    assert open_checkpoints(RUN)["alpha"].manifest.step == 740
    shutil.rmtree(RUN / "beta")
    assert open_checkpoints(RUN)["alpha"].manifest.step == 740
