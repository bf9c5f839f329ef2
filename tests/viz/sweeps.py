"""Synthetic sweep result tables with easily checked values."""

from __future__ import annotations

from pathlib import Path

import pandas as pd

RUNS = {
    "plain": {"sync.strategy": "allreduce", "sync.every": 1, "loss": 2.0, "bytes": 1000},
    "rare": {"sync.strategy": "local_sgd", "sync.every": 16, "loss": 2.1, "bytes": 100},
    "tight": {"sync.strategy": "local_sgd", "sync.every": 16, "sync.codec": "int4", "loss": 2.2, "bytes": 12},
    "owing": {
        "sync.strategy": "local_sgd",
        "sync.every": 16,
        "sync.codec": "{topk: {k: 64}}",
        "sync.error_feedback": 0.95,
        "loss": 2.5,
        "bytes": 2,
        "train.learning_rate": 0.02,
    },
}
SEEDS = {"plain": 3, "rare": 2}
STEPS = (30, 60)


def write_tables(home: Path) -> Path:
    """Write four runs with two evaluations each. Seed s adds s / 10 to the loss, and the first evaluation adds 1."""
    rows, curves, merges = [], [], []
    for name, run in RUNS.items():
        settings = {key: value for key, value in run.items() if "." in key}
        for seed in range(SEEDS.get(name, 1)):
            key = {"run": name, "seed": seed}
            defaults = {"sync.codec": None, "sync.error_feedback": None, "train.learning_rate": 0.006}
            rows.append({**key, **defaults, **settings, "status": "complete", "emulated": True})
            for step in STEPS:
                loss = float(run["loss"]) + seed / 10 + (step == STEPS[0])
                curves.append(
                    {
                        **key,
                        "step": step,
                        "wan_bytes": step * int(run["bytes"]),
                        "seconds": step / 10,
                        "eval_loss": loss,
                    }
                )
                if name != "plain":
                    residual = 0.5 + step / 100 if name == "owing" else None
                    errors = {"codec_error": None if name == "rare" else 0.1, "error_feedback_norm": residual}
                    drift = {"trunk_distance": 6 / step, "trunk_cosine": 0.5}
                    merges.append({**key, "step": step, **drift, **errors, "refused": False})
    rows.append({"run": "broken", "seed": 0, "sync.strategy": "diloco", "status": "failed"})
    for name, table in (("table", rows), ("curves", curves), ("merges", merges)):
        pd.DataFrame(table).to_csv(home / f"{name}.csv", index=False)
    return home
