"""Frozen replicas on the reference model: a real outage, and training without token traffic.

All runs fine-tune the model and LoRA adapters of `recipes/finetune.yaml` on Python's language reference, on two
clusters with separate directories, at a constant learning rate.

* outage: beta is killed and stays away for at least a third of the steps. Alpha serves beta's experts from replicas
  and reads the whole batch. Its loss in these steps is compared with the complete model's: plain transformers with
  alpha's current weights and beta's last saved weights, unquantized.
* twin: no failure, but the sequences of the outage run. Beta serves its experts and reads nothing in the steps in
  which it read nothing there. Other sequences alone would move the held-out loss by about a percent.
* tokens: exact token exchange without a failure, with as many steps and tokens.
* slow, unlimited: `experts.exchange: replicas` at an emulated 100 Mbit/s and 100 ms, and without emulation.

Finished runs in the output directory are reused.
"""

from __future__ import annotations

import contextlib
import functools
import json
import math
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import pandas as pd
import psutil
import torch
import torch.nn.functional as F
import yaml
from transformers import AutoModelForCausalLM

from benchmarks.fleet import answer, command_line, say, table
from benchmarks.train.saved_batch import next_sequences
from moe_fragment import Recipe, RunLog
from moe_fragment.checkpoint.format import Checkpoint, Manifest
from moe_fragment.coordination import Coordinator
from moe_fragment.models.trainable import select_trainable
from moe_fragment.run_directory import checkpoint_path, saved_steps
from moe_fragment.train.data_agreement import open_data
from moe_fragment.train.model_builder import build_meta_model, configuration_of

CLUSTERS = ("alpha", "beta")
BATCH, LENGTH, KILLED_AFTER = 2, 128, 4
REPLICAS = {"exchange": "replicas", "replica_refresh_every": 4}
COLUMNS = {
    "run": "{run}",
    "tokens": "{tokens}",
    "held-out loss": "{loss:.4f}",
    "against tokens": "{excess:+.2%}",
    "s per step": "{step_s:.1f}",
    "MB per step": "{sent_mb:.1f}",
}


def recipe_of(steps: int, **sections: Any) -> dict[str, Any]:
    """Return the benchmark's recipe with further sections."""
    recipe = yaml.safe_load(Recipe.load("finetune").dump())
    recipe["topology"]["links"] = [{"between": list(CLUSTERS), "bandwidth": "100 Mbit/s", "rtt": "100 ms"}]
    recipe["data"] = {
        "domains": {"prose": {"source": "builtin"}},
        "sequence_length": LENGTH,
        "eval_sequences": 16,
    }
    recipe["train"] = {
        "steps": steps,
        "global_batch_size": BATCH,
        "learning_rate": 2e-4,
        "schedule": "constant",
        "warmup_steps": 2,
        "weight_decay": 0,
        "checkpoint_every": 0,
        "eval_every": 0,
    }
    return recipe | sections


@contextlib.contextmanager
def cluster(home: Path, name: str, address: str, *overrides: str) -> Iterator[psutil.Popen]:
    """Run one cluster with `moe-fragment join`, and kill all its processes when the block ends."""
    command = [
        Path(sys.executable).with_name("moe-fragment"),
        "join",
        home / "recipe.yaml",
        name,
        f"out={home / name}",
        *overrides,
    ]
    with (home / f"{name}.log").open("a") as log:
        process = psutil.Popen(
            [*command, "--coordinator", address],
            stdout=log,
            stderr=subprocess.STDOUT,
            env={**os.environ, "OMP_NUM_THREADS": "1"},
        )
    try:
        yield process
    finally:
        for member in [process, *process.children(recursive=True)] if process.poll() is None else ():
            with contextlib.suppress(psutil.NoSuchProcess):
                member.kill()
        process.wait()


def wait_for_step(home: Path, name: str, step: int, *processes: psutil.Popen) -> None:
    """Wait until cluster `name` has logged `step`."""
    path = home / name / "finetune" / name / "metrics.jsonl"
    while not path.exists() or all(
        json.loads(line).get("step") != step for line in path.read_text().split("\n")[:-1]
    ):
        if any(process.poll() is not None for process in processes):
            raise RuntimeError(f"a cluster exited before step {step}; see the logs in {home}")
        time.sleep(0.2)


def run_fleet(home: Path, *overrides: str, outage_steps: int = 0) -> None:
    """Run both clusters to the end of the recipe in `home`."""
    with (
        contextlib.closing(Coordinator(2, host="127.0.0.1", heartbeat_timeout_s=30)) as coordinator,
        cluster(home, "alpha", coordinator.address, *overrides) as alpha,
    ):
        if outage_steps:
            with cluster(home, "beta", coordinator.address, *overrides) as beta:
                # The twin is derived from the logs, so beta must log the committed step before it is killed.
                wait_for_step(home, "beta", KILLED_AFTER, alpha, beta)
            # Beta starts one step early, because loading takes longer than a step.
            wait_for_step(home, "alpha", KILLED_AFTER + outage_steps - 1, alpha)
        with cluster(home, "beta", coordinator.address, *overrides) as beta:
            if alpha.wait() or beta.wait(600):
                raise RuntimeError(f"the run failed; see the logs in {home}")


def tokens_read(log: RunLog) -> pd.DataFrame:
    """Return the tokens that each cluster read, with a row per step."""
    return log.steps.pivot_table("tokens", "step", "cluster", observed=True).fillna(0).astype(int)


def run_twin(home: Path, tokens: pd.DataFrame) -> None:
    """Run a fleet whose clusters read `tokens`, resuming with other batch shares wherever those change."""
    for step, shares in tokens[(tokens != tokens.shift(-1)).any(axis=1)].iterrows():
        run_fleet(home, f"train.steps={step}", f"train.shares={json.dumps(shares.to_dict())}")


def train(home: Path, recipe: dict[str, Any], run: Callable[[Path], None] = run_fleet) -> RunLog:
    """Train in `home` unless that is done, and return the logs of both clusters."""
    if not (home / "logs").exists():
        say(home.name)
        shutil.rmtree(home, ignore_errors=True)
        home.mkdir(parents=True)
        (home / "recipe.yaml").write_text(yaml.safe_dump(recipe))
        run(home)
        for name in CLUSTERS:
            shutil.move(home / name / "finetune" / name, home / "finished" / name)
        (home / "finished").rename(home / "logs")
    return RunLog(home / "logs")


@torch.no_grad()
def complete_model_losses(home: Path, steps: Sequence[int]) -> Iterator[float]:
    """Yield the complete model's loss on the batch that alpha read in each of the steps that beta missed."""
    recipe = Recipe.load(home / "recipe.yaml")
    data, (alpha, beta) = open_data(recipe, "alpha"), (home / "logs" / name for name in CLUSTERS)
    adapters = select_trainable(build_meta_model(configuration_of(recipe), "eager"), recipe.model)
    model = AutoModelForCausalLM.from_pretrained(recipe.model.pretrained, dtype=torch.float32)
    base = {name: model.get_parameter(name).bfloat16() for name in adapters.by_weight}  # the files are bf16
    factors = {name: torch.full(shape, math.nan) for name, shape in adapters.shapes.items()}

    def load(directory: Path, step: int) -> Manifest:
        checkpoint = Checkpoint(checkpoint_path(directory, step))
        for name, size in checkpoint.manifest.sizes.items():
            stack, _, expert = name.partition("#")
            factors[stack][int(expert) if expert else ...].view(-1).copy_(
                checkpoint.read("weight", name, 0, size)
            )
        return checkpoint.manifest

    load(beta, max(step for step in saved_steps(beta) if step < steps[0]))
    for step in steps:
        tokens = next_sequences(data, load(alpha, step - 1), {"alpha": BATCH})
        for name, adapter in adapters.by_weight.items():
            model.get_parameter(name).copy_(adapter.merge(base[name], factors[adapter.a], factors[adapter.b]))
        yield float(F.cross_entropy(model(tokens[:, :-1]).logits.flatten(0, 1), tokens[:, 1:].flatten()))


def measure_outage(out: Path, steps: int) -> tuple[dict[str, RunLog], dict[str, float]]:
    """Run the outage and its undisturbed twin. Return their logs, and the survivor's deviation during the outage."""
    recipe = recipe_of(steps, fabric={"backup_bandwidth_fraction": 1.0})
    recipe["train"] |= {"keep_global_batch_size": True, "checkpoint_every": 1, "keep_checkpoints": steps}
    outage = train(out / "outage", recipe, functools.partial(run_fleet, outage_steps=math.ceil(steps / 3)))
    twin = train(out / "twin", recipe_of(steps), functools.partial(run_twin, tokens=tokens_read(outage)))
    logs = {"outage": outage, "twin": twin}
    absent = logs["outage"].steps.query("cluster == 'alpha' and failover_replicas > 0")
    complete = list(complete_model_losses(out / "outage", absent["step"].tolist()))
    deviation = (absent["loss"] / complete - 1).abs().max(skipna=False)
    return logs, {"absent_steps": len(absent), "deviation": float(deviation)}


def held_out_loss(log: RunLog) -> float:
    """Return a run's final held-out loss."""
    return float(log.evaluations["loss"].iloc[-1])


def main() -> None:
    parser = command_line("finetune", __doc__)
    parser.add_argument(
        "--out", type=Path, default=Path("runs/replica-benchmark"), help="directory for the runs"
    )
    parser.add_argument("--steps", type=int, default=23, help="steps of each run")
    options = parser.parse_args()
    out = options.out.resolve()
    logs, outage = measure_outage(out, options.steps)
    logs["tokens"] = train(out / "tokens", recipe_of(options.steps))
    for name in ("slow", "unlimited"):
        recipe = recipe_of(options.steps, experts=REPLICAS, fabric={"emulate": name == "slow"})
        logs[name] = train(out / name, recipe)
    rows = [
        {
            "run": name,
            "tokens": int(log.steps["tokens"].sum()),
            "loss": held_out_loss(log),
            "excess": held_out_loss(log) / held_out_loss(logs["tokens"]) - 1,
            "step_s": float(log.steps.query("step > 1")["step_s"].mean()),
            "sent_mb": float(log.wan["sent_bytes"].sum() / log.steps["step"].max() / 1e6),
        }
        for name, log in logs.items()
    ]
    text = (
        f"{table(COLUMNS, rows)}\n\nBeta was absent for {outage['absent_steps']} of {options.steps} steps, in which "
        f"alpha's loss was within {outage['deviation']:.2%} of the complete model's."
    )
    answer("replicas", {"rows": rows, **outage}, text, as_json=options.json)


if __name__ == "__main__":
    main()
