"""Lets `init` write the recipes of the pre-training benchmarks."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

STEPS = 1500
BATCH = 24
LENGTH = 128
EVAL_SEQUENCES = 2048


def package_command(*words: object) -> list[str]:
    """Return the arguments that run a command of the package."""
    return [sys.executable, "-m", "moe_fragment.cli", *map(str, words)]


def run_command(*words: object) -> Any:
    """Run a command of the package, and return what it prints with `--json`."""
    return json.loads(subprocess.check_output(package_command(*words, "--json")))


def write_recipe(
    directory: Path, data: Path, *, clusters: int | Path, seed: int, settings: Mapping[str, Any]
) -> dict[str, Any]:
    """Replace `directory` with a new project, and return the summary of `init`.

    `clusters` is a number of local clusters, or a topology file. `settings` are recipe fields.
    """
    shutil.rmtree(directory, ignore_errors=True)
    common = {
        "model.architecture": "moe_fragment",
        "model.seed": seed,
        "data.seed": seed,
        "data.sequence_length": LENGTH,
        "data.eval_sequences": EVAL_SEQUENCES,
        "data.domains.train.source": "files",  # The simulation reads sequences by their index.
        "train.steps": STEPS,
        "train.global_batch_size": BATCH,
        "train.schedule": "linear",
        "train.skip_spikes": False,
        "train.eval_every": 0,
        "train.sample_tokens": 0,
    }
    overrides = [f"{name}={json.dumps(value)}" for name, value in {**common, **settings}.items()]
    fleet = ["--cluster=cpu"] * clusters if isinstance(clusters, int) else [f"--topology={clusters}"]
    summary: dict[str, Any] = run_command("init", directory, "--data", data, *fleet, *overrides)
    return summary
