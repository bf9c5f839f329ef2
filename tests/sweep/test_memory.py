"""Tests for the memory columns of a sweep table."""

from __future__ import annotations

import shutil
from pathlib import Path
from types import SimpleNamespace

import pandas as pd
import torch

from moe_fragment.checkpoint.format import save
from moe_fragment.observe import RunLog
from moe_fragment.sweep.memory import final_checkpoints, memory_columns
from tests.sweep.sweeps import EXPERT, TRUNK, fake_run, load


def test_memory_is_the_saved_and_logged_state_of_the_fullest_cluster(tmp_path: Path) -> None:
    (job,) = load(tmp_path).jobs
    fake_run(job, losses=[4.0, 3.0, 2.0], trunk_bytes=100)
    run, (first, second) = job.recipe.run_directory, job.recipe.fleet().names
    for index, checkpoint in enumerate(final_checkpoints(job.recipe)):
        kinds = ("weight", "exp_avg", "exp_avg_sq", "outer_weight")
        tensors = {
            f"{kind}|trunk|{start}": torch.zeros(TRUNK // 2) for kind in kinds for start in (0, TRUNK // 2)
        }
        tensors |= {
            f"{kind}|experts#{index}|0": torch.zeros(EXPERT) for kind in kinds[:2]
        }  # Muon has one moment
        manifest = checkpoint.manifest
        save(run / manifest.cluster, manifest, tensors, rank=0, gather=lambda item: [item], keep=None)
    saved = {
        "weight_memory_bytes": 4 * (TRUNK + EXPERT),
        "gradient_memory_bytes": 4 * (TRUNK + EXPERT),
        "optimizer_memory_bytes": 4 * (2 * TRUNK + EXPERT),
        "sync_memory_bytes": 4 * TRUNK,
    }
    assert memory_columns(job.recipe, RunLog(run)) == {**saved, "replica_memory_bytes": 0}
    steps = pd.DataFrame({"cluster": [first, second, second], "replica_bytes": [50, 103, None]})
    assert memory_columns(job.recipe, SimpleNamespace(steps=steps)) == {**saved, "replica_memory_bytes": 103}
    shutil.rmtree(run / second / "checkpoints")
    assert memory_columns(job.recipe, RunLog(run)) == {}
