"""Synthetic run logs, for testing timings and rare events that real runs cannot reproduce."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from moe_fragment.observe import RunWriter
from moe_fragment.settings.recipe import Recipe

NAMES = ("ada", "bob", "cyd")
Change = Callable[[int, str, dict[str, Any], RunWriter], None]
"""A hook called with (step, cluster, scalars, writer). It may set `scalars["absent"]` to mark absent clusters, and
`scalars["routing"]` to each expert's share of the tokens."""


def write_log(home: Path, *changes: Change, steps: int = 100, names: tuple[str, ...] = NAMES) -> Path:
    """Write a healthy run with 1 s steps and a 3 s outer step every tenth step, modified by `changes`."""
    for index, name in enumerate(names):
        rng = np.random.default_rng(index)
        with RunWriter(
            home / name, cluster=name, clusters=names, layers=1, experts=4, emulated=False
        ) as writer:
            for step in range(1, steps + 1):
                syncs = step % 10 == 0
                scalars = {
                    "loss": 2 + 3 * math.exp(-step / 20) + 0.03 * rng.standard_normal(),
                    "tokens": 1000,
                    "learning_rate": 0.01,
                    "applied_learning_rate": 0.01,
                    "grad_norm": 1 + 0.1 * rng.standard_normal(),
                    "data_surprise": 6 + 0.05 * rng.standard_normal(),
                    "data_order": 1.5 + 0.05 * math.sin(step),
                    "step_s": 1 + 3 * syncs + 0.1 * rng.random(),
                    "compute_s": 0.8 + 0.1 * rng.random(),
                    "read_s": 0.001,
                    **{f"link_{at}_s": 0.1 + 3 * syncs for at in range(len(names)) if at != index},
                    **({"trunk_distance": 0.02, "trunk_cosine": 0.3, "trunk_change": 0.03} if syncs else {}),
                }
                for change in changes:
                    change(step, name, scalars, writer)
                absent = scalars.pop("absent", ())
                routing = scalars.pop("routing", [0.25] * 4)
                size = {"sent": 10**6, "received": 10**6}
                channels = {"dispatch": size, **({"trunk": size} if syncs else {})}
                wan = {peer: channels for peer in names if peer != name}
                if name not in absent:
                    traffic_LC = np.ones((1, len(names)), int)
                    writer.step(step, scalars, wan, traffic_LC, rng.multinomial(2000, [routing]), absent)
    return home


def during(first: int, last: int, only: str | None = None, **deltas: Any) -> Change:
    """Return a change that adds to (or sets) metrics over a range of steps, on one cluster or all."""

    def change(step: int, name: str, scalars: dict[str, Any], _writer: RunWriter) -> None:
        if first <= step <= last and only in (None, name):
            scalars.update(
                {key: scalars[key] + value if key in scalars else value for key, value in deltas.items()}
            )

    return change


def event(at: int, only: str | None, kind: str, message: str = "", **fields: Any) -> Change:
    """Return a change that logs an event on one cluster or all."""

    def change(step: int, name: str, _scalars: dict[str, Any], writer: RunWriter) -> None:
        if step == at and only in (None, name):
            writer.event(kind, message, step=step, **fields)

    return change


def outage(first: int, last: int, cluster: str, response: str) -> list[Change]:
    """Return the changes for an outage of a cluster with trainable experts, which are `masked` or have `replicas`."""
    masked = response == "masked"
    replicas = {} if masked else {"failover_replicas": 2, "replica_age": 30, "replica_bytes": 4000}
    return [
        event(
            first - 1, None, "gone", f"cluster {cluster} is gone", cluster=cluster, masked=masked, stale=True
        ),
        during(first, last, absent=(cluster,), **replicas),
    ]


def write_demo_log(home: Path, *changes: Change, overrides: Sequence[str] = ()) -> Path:
    """Write a log of the clusters alpha and beta, with the demo recipe and the given overrides."""
    write_log(home, *changes, names=("alpha", "beta"))
    (home / "alpha" / "recipe.yaml").write_text(Recipe.load("demo", overrides).dump())
    return home
