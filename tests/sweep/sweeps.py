"""Helpers that write sweep files and fake completed runs."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import yaml

from moe_fragment.checkpoint.format import Manifest
from moe_fragment.observe import RunWriter
from moe_fragment.placement import place_experts
from moe_fragment.run_directory import checkpoint_path, write_manifest
from moe_fragment.sweep import Job, Sweep
from tests.train.runs import recipe_for

TRUNK, EXPERT = 1000, 100
"""Parameter counts of the trunk and of each cluster's single expert."""


def write_sweep(home: Path, **fields: Any) -> Path:
    """Write a sweep file for a tiny two-cluster recipe. `fields` override its keys; None removes one."""
    recipe = recipe_for(home, sizes=(1, 1))
    (home / "recipe.yaml").write_text(yaml.safe_dump(recipe))
    data = {"name": "sweep", "out": str(home / "out"), "recipe": "recipe.yaml", "runs": [{"name": "plain"}]}
    path = home / "sweep.yaml"
    path.write_text(
        yaml.safe_dump({k: v for k, v in {**data, **fields}.items() if v is not None}, sort_keys=False)
    )
    return path


def fake_run(job: Job, *, losses: Sequence[float], trunk_bytes: int, merges: Sequence[float] = ()) -> None:
    """Write a fake complete run for a job, with an evaluation every second step.

    `trunk_bytes` is per step and cluster. `merges` gives the replica distance at each of the first steps.
    """
    topology = job.recipe.fleet()
    placement = place_experts(topology, num_experts=2, layers=[0])
    for index, name in enumerate(topology.names):
        directory = job.recipe.run_directory / name
        with RunWriter(
            directory, cluster=name, clusters=topology.names, layers=1, experts=2, emulated=True
        ) as writer:
            for step in range(1, job.recipe.train.steps + 1):
                scalars = {
                    "loss": 3.0,
                    "tokens": 10,
                    "step_s": 1.0 + index,
                    "compute_s": 0.75,
                    "wan_wait_s": 0.25,
                }
                if step <= len(merges):
                    scalars |= {"trunk_distance": merges[step - 1], "trunk_cosine": 0.5, "codec_error": 0.1}
                    scalars["error_feedback_norm"] = step / 10
                wan = {topology.names[1 - index]: {"trunk": {"sent": trunk_bytes}, "dispatch": {"sent": 7}}}
                writer.step(step, scalars, wan, np.zeros((1, 2), dtype=int), np.zeros((1, 2), dtype=int))
                if step % 2 == 0:
                    writer.evaluation(step, losses[step // 2 - 1], 10)
            if merges:
                writer.event("sync_refused", "too far apart", step=len(merges))
        (directory / "recipe.yaml").write_text(job.recipe.dump())
        checkpoint = checkpoint_path(directory, job.recipe.train.steps)
        checkpoint.mkdir(parents=True)
        manifest = Manifest(
            step=job.recipe.train.steps,
            cluster=name,
            consumed=0,
            data="",
            placement=placement,
            model={},
            sizes={"trunk": TRUNK, f"experts#{index}": EXPERT},
            steps={},
            shapes={},
            sync={"ended": True},
        )
        write_manifest(checkpoint, {"files": [], **manifest.to_json()})


def load(home: Path, **fields: Any) -> Sweep:
    """Write a sweep file and load it."""
    return Sweep.load(write_sweep(home, **fields))
