"""Loss curves and per-outer-step statistics, extracted from a run log for comparing runs."""

from __future__ import annotations

import math

import numpy as np
import pandas as pd

from moe_fragment.observe.layout import SYNC_REFUSED
from moe_fragment.observe.runlog import RunLog

OUTER_STEP_COLUMNS = (
    "step",
    "trunk_distance",
    "trunk_cosine",
    "codec_error",
    "error_feedback_norm",
    "refused",
)


def loss_curve(log: RunLog) -> pd.DataFrame:
    """Return a table of loss against training time and traffic, with one row per evaluation.

    `step` is the training step, and `eval_loss` is the loss in nats per token.

    `wan_bytes` is the total training traffic between clusters so far, counting only payload bytes.

    `seconds` is the sum of the step times so far, using the slowest cluster's time for each step. It includes
    synchronization, but not evaluation or startup.
    """
    steps = log.step_numbers
    seconds = log.steps.groupby("step")["step_s"].max().reindex(steps).cumsum().to_numpy()
    sent = log.wan_bytes()[..., 0].sum(axis=(1, 2, 3)).cumsum()
    losses = log.evaluations.groupby("step")["loss"].mean()
    losses = losses[losses.index.isin(steps)]
    at = np.searchsorted(steps, losses.index.to_numpy())
    return pd.DataFrame(
        {"step": steps[at], "wan_bytes": sent[at], "seconds": seconds[at], "eval_loss": losses.to_numpy()}
    )


def cost_to_target(frame: pd.DataFrame, target: float) -> dict[str, float]:
    """Return the interpolated steps, seconds and bytes needed to reach the `target` loss, or NaN if never reached."""
    names = {"step": "steps_to_target", "seconds": "seconds_to_target", "wan_bytes": "wan_bytes_to_target"}
    losses = frame["eval_loss"].to_numpy()
    below = np.flatnonzero(losses <= target)
    if not len(below):
        return dict.fromkeys(names.values(), math.nan)
    after = int(below[0])
    if after == 0:
        return {column: float(frame[name].iloc[0]) for name, column in names.items()}
    part = (losses[after - 1] - target) / (losses[after - 1] - losses[after])
    result = {}
    for name, column in names.items():
        low, high = frame[name].iloc[after - 1], frame[name].iloc[after]
        result[column] = float(low + part * (high - low))
    return result


def outer_steps(log: RunLog) -> pd.DataFrame:
    """Return a table of metrics with one row per outer step.

    The metrics include the distance between the clusters' trunks and the codec's compression error. Values that were
    not measured are NaN. The `refused` column marks outer steps that were rejected to prevent divergence.
    """
    fleet = log.steps.drop_duplicates("step")  # these metrics are identical on all clusters
    compared = fleet[fleet["trunk_distance"].notna()] if "trunk_distance" in fleet else fleet.iloc[:0]
    refused = log.events.loc[log.events["kind"] == SYNC_REFUSED, "step"]
    frame = compared.reindex(columns=list(OUTER_STEP_COLUMNS)).reset_index(drop=True)
    return frame.assign(refused=frame["step"].isin(refused))
