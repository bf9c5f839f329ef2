"""Peak memory and speed of an SFTTrainer script, against `recipes/finetune.yaml` on the same two clusters.

All sides train the same adapters in fp32 on the same examples in each step, with pinned experts, one thread per rank
and no activation checkpointing. Each side is launched in new processes, so the peak includes imports and loading. The
CPU times of the clusters are added. The first step is a warm-up.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import Any

import torch

from benchmarks.fleet import Wiring, answer, command_line, peak_bytes, say, table
from moe_fragment import FleetManager, Recipe

COLUMNS = {
    "trainer": "{trainer}",
    "CPU seconds per step": "{step_s:.2f}",
    "relative speed": "{speed:.2f}",
    "peak memory of a rank, GB": "{peak_gb:.2f}",
    "relative memory": "{memory:.2f}",
    "loss of the last step": "{loss:.5f}",
}
Measurements = list[dict[str, float]]


def measure(loss: float) -> dict[str, float]:
    """Return this rank's measurements at the end of a step."""
    return {"clock_s": time.process_time(), "peak_bytes": peak_bytes(), "loss": loss}


def train_recipe(recipe: Recipe) -> Measurements:
    """Train one rank with the recipe trainer."""
    from moe_fragment.runtime.process_group import init_world, launcher_settings
    from moe_fragment.train.trainer import RecipeTrainer

    _, cluster, coordinator = launcher_settings()
    trainer = RecipeTrainer(recipe, init_world(recipe, cluster=cluster, coordinator=coordinator))
    torch.set_num_threads(1)
    measurements = []
    with trainer.fleet as fleet:
        trainer.prepare()
        for step in fleet.steps():
            with step:
                step.forward_backward()
            measurements.append(measure(step.loss))
    return measurements


def train_script(recipe: Recipe, *, padding_free: bool = False) -> Measurements:
    """Train one rank with TRL's SFTTrainer."""
    fleet = FleetManager.from_env()
    from datasets import Dataset
    from transformers import TrainerCallback
    from trl import SFTConfig, SFTTrainer

    from benchmarks.train.finetune import rows_in_training_order, trainer_arguments
    from moe_fragment import FleetTrainerMixin

    torch.set_num_threads(1)
    measurements = []

    class FleetSFTTrainer(FleetTrainerMixin, SFTTrainer):
        pass

    class Meter(TrainerCallback):
        def on_log(self, *args: Any, logs: dict[str, float], **kwargs: Any) -> None:
            if "loss" in logs:
                measurements.append(measure(logs["loss"]))

    conversations = [row["messages"] for row in rows_in_training_order(recipe)]
    rows = [{"prompt": messages[:-1], "completion": messages[-1:]} for messages in conversations]
    arguments = trainer_arguments(recipe)
    arguments["per_device_train_batch_size"] //= fleet.topology.world_size
    arguments["max_length"] = None  # TRL does not truncate padding-free batches
    with fleet:
        FleetSFTTrainer(
            fleet=fleet,
            model=fleet.build(recipe.model),
            args=SFTConfig(**arguments, padding_free=padding_free),
            train_dataset=Dataset.from_list(rows),
            callbacks=[Meter()],
        ).train()
    return measurements


SIDES = {
    "recipe": train_recipe,
    "SFTTrainer": train_script,
    "SFTTrainer, padding_free": partial(train_script, padding_free=True),
}


def fleet_settings(out: Path) -> dict[str, Any]:
    """Return the settings that both sides share."""
    return {"name": "run", "out": str(out), "topology": Wiring(sizes=(1, 1)).topology().to_dict()}


def run_rank(options: argparse.Namespace) -> None:
    """Train as one of the launched ranks, and write its measurements."""
    fixed = {**fleet_settings(options.out), "train.schedule": "constant", "train.warmup_steps": 0}
    fixed["train.epochs"] = None
    fixed["train.steps"] = options.steps + 1
    fixed["data.eval_sequences"] = 1  # the final evaluation is not measured
    overrides = [*options.overrides, *(f"{key}={json.dumps(value)}" for key, value in fixed.items())]
    recipe = Recipe.load("finetune", overrides)
    measurements = SIDES[options.side](recipe)
    assert len(measurements) == options.steps + 1
    (options.out / f"rank-{os.getpid()}.json").write_text(json.dumps(measurements))


def launch(side: str, options: argparse.Namespace) -> dict[str, Any]:
    """Launch one side, and return its row of the table."""
    say(side)
    root = Path(__file__).parents[2]
    environment = {**os.environ, "PYTHONPATH": str(root), "HF_HUB_DISABLE_TELEMETRY": "1"}
    with tempfile.TemporaryDirectory() as directory:
        out = Path(directory)
        config = out / "fleet.yaml"
        config.write_text(json.dumps(fleet_settings(out)))
        script = (
            out / "script.py"
        )  # beside this file, kernels.py would shadow a package that transformers imports
        script.write_text("from benchmarks.train.trainer_script import main\n\nmain()\n")
        command = [sys.executable, "-m", "moe_fragment.cli", "launch", config, "--script", script, "--"]
        arguments = [*options.overrides, f"--steps={options.steps}", f"--side={side}", f"--out={out}"]
        subprocess.run([*command, *arguments], env=environment, stdout=sys.stderr, check=True)
        ranks = [json.loads(path.read_text()) for path in out.glob("rank-*.json")]
    return {
        "trainer": side,
        "step_s": sum(steps[-1]["clock_s"] - steps[0]["clock_s"] for steps in ranks) / options.steps,
        "peak_gb": max(steps[-1]["peak_bytes"] for steps in ranks) / 1e9,
        "loss": ranks[0][-1]["loss"],
    }


def main() -> None:
    parser = command_line("trainer_script", __doc__)
    parser.add_argument("overrides", nargs="*", help="changes to recipes/finetune.yaml")
    parser.add_argument("--steps", type=int, default=2, help="timed steps")
    parser.add_argument("--side", choices=SIDES, help=argparse.SUPPRESS)
    parser.add_argument("--out", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.side:
        run_rank(options)
        return
    rows = [launch(side, options) for side in SIDES]
    for row in rows:
        row["memory"] = row["peak_gb"] / rows[0]["peak_gb"]
        row["speed"] = rows[0]["step_s"] / row["step_s"]
    answer("trainer_script", {"rows": rows}, table(COLUMNS, rows), as_json=options.json)


if __name__ == "__main__":
    main()
