"""Summarizes the architecture study, which compares models at equal active parameters and tokens."""

from __future__ import annotations

from dataclasses import dataclass

import pandas as pd

from moe_fragment.observe.task_results import Estimate

DENSE = "dense"
EVERY = "every-layer"
ONE_PROCESS = "one-process"
TUNING_SEED = 10
"""The seed on which learning rates are chosen. It counts in no comparison."""
NUMBERS = ("rate_factor", "seed", "parameters", "active_parameters", "planned_bytes_per_token", "loss")
HEADINGS = ("model", "seeds", "parameters", "active", "traffic", "held-out loss", "share of the gain, %")


@dataclass(frozen=True, kw_only=True)
class ArchitectureResult:
    """One model's results, paired by seed with the dense model and with the one that has experts in every layer."""

    name: str
    seeds: int
    parameters: float
    active_parameters: float
    traffic: float
    """Token traffic, relative to that of experts in every layer."""
    loss: Estimate
    gain_share: Estimate
    """By how much the loss is below the dense model's, in percent of the same figure for experts in every layer."""

    def cells(self) -> tuple[str, ...]:
        """Return the cells below `HEADINGS`."""
        is_reference = self.name in (DENSE, EVERY)
        return (
            self.name,
            str(self.seeds),
            f"{self.parameters / 1e6:.2f}M",
            f"{self.active_parameters / 1e6:.2f}M",
            f"{self.traffic:.2g}",
            f"{self.loss:.3f}",
            f"{self.gain_share.mean if is_reference else self.gain_share:.0f}",
        )


def compared_runs(rows: pd.DataFrame) -> dict[str, pd.DataFrame]:
    """Return each model's rows of `study.csv`, by seed. Of its learning rates, the one with the most seeds counts."""
    tuned = {}
    for (variant, fleet), runs in rows[rows["seed"] != TUNING_SEED].groupby(["variant", "fleet"]):
        name = str(variant) if fleet == ONE_PROCESS else f"{variant}, on {fleet}"
        tuned[name] = max((group for _, group in runs.groupby("rate_factor")), key=len).set_index("seed")
    return tuned


def architecture_results(rows: pd.DataFrame) -> list[ArchitectureResult]:
    """Return the results of the rows of `study.csv`, from the worst model to the best one.

    A loss counts on the seeds that the dense model has. A share of the gain needs both references.
    """
    tuned = compared_runs(rows)
    if not {DENSE, EVERY} <= tuned.keys():
        return []
    dense = tuned[DENSE]["loss"]
    results = []
    for name, runs in tuned.items():
        shares = (100 * (dense - runs["loss"]) / (dense - tuned[EVERY]["loss"])).dropna()
        losses = runs["loss"].reindex(dense.index).dropna()
        if len(shares):
            result = ArchitectureResult(
                name=name,
                seeds=len(losses),
                parameters=runs["parameters"].iloc[0],
                active_parameters=runs["active_parameters"].iloc[0],
                traffic=runs["planned_bytes_per_token"].iloc[0]
                / tuned[EVERY]["planned_bytes_per_token"].iloc[0],
                loss=Estimate.of(losses),
                gain_share=Estimate.of(shares),
            )
            results.append(result)
    return sorted(results, key=lambda result: result.gain_share.mean)
