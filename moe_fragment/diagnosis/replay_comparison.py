"""Comparison of a replayed training step with the same step in the original run."""

from __future__ import annotations

import math
from dataclasses import asdict, dataclass
from typing import Any, Literal

from moe_fragment.diagnosis.evidence import Evidence, true_steps
from moe_fragment.observe import RunLog
from moe_fragment.prose import join_names

ReplayMode = Literal["exact", "uncompressed", "elsewhere"]
_RTOL = 1e-4
"""Relative tolerance that allows for a different summation order."""


@dataclass(frozen=True)
class MetricComparison:
    """The values of one metric in the original run and in a replay of the same step.

    Attributes:
        what: the name of the metric.
        was: the original value, or None if it is missing or not finite.
        now: the replayed value, or None if it is missing or not finite.
    """

    step: int
    what: str
    cluster: str
    computed_by: str
    was: float | None
    now: float | None

    @property
    def differs(self) -> bool:
        """Whether the original and replayed values differ by more than rounding error."""
        if self.was is None or self.now is None:
            return self.was != self.now
        return not math.isclose(self.was, self.now, rel_tol=_RTOL)


@dataclass(frozen=True)
class ReplayResult:
    """The result of rerunning (replaying) a training step and comparing it with the original run.

    Attributes:
        step: the step under investigation.
        directory: the replay's own run directory.
        from_step: the step of the checkpoint that the replay started from; 0 if it started from scratch.
        parted_at: the first step before `step` whose loss differs from the original, if any.
        numbers: the original and replayed metric values for `step` and `step + 1`.
        verdict: the conclusion as display text.
    """

    step: int
    how: ReplayMode
    directory: str
    from_step: int
    parted_at: int | None
    numbers: tuple[MetricComparison, ...]
    verdict: str

    def to_dict(self) -> dict[str, Any]:
        """Return the comparison in the format of `diagnose --replay STEP --json`."""
        numbers = [{**asdict(item), "differs": item.differs} for item in self.numbers]
        return {**asdict(self), "numbers": numbers}


def compare(run: RunLog, replay: RunLog, step: int, how: ReplayMode) -> ReplayResult:
    """Compare loss, gradient norm and codec error at `step` between a run and its replay.

    Raises:
        RunLogError: if either log has no steps.
    """
    original, replayed = Evidence(run), Evidence(replay)
    names = run.clusters
    numbers = []
    for at, what in ((step, "loss"), (step, "grad_norm"), (step, "codec_error"), (step + 1, "loss")):
        for cluster in original.clusters:
            by = (
                names[names.index(cluster) - 1] if (how, at, what) == ("elsewhere", step, "loss") else cluster
            )
            comparison = MetricComparison(
                at, what, cluster, by, _value(original, what, at, cluster), _value(replayed, what, at, by)
            )
            if at in original.steps and (comparison.was, comparison.now) != (None, None):
                numbers.append(comparison)
    replay_loss = replayed.table("loss").loc[: step - 1]
    original_loss = original.table("loss").reindex_like(replay_loss)
    diverged = true_steps(((replay_loss - original_loss).abs() > _RTOL * original_loss).any(axis=1))
    parted_at = diverged[0] if diverged else None
    verdict = _conclusion(numbers, step, how, parted_at)
    return ReplayResult(
        step, how, str(replay.paths[0]), int(replayed.steps[0]) - 1, parted_at, (*numbers,), verdict
    )


def _value(evidence: Evidence, scalar: str, step: int, cluster: str) -> float | None:
    value = float(evidence.table(scalar).reindex(index=[step], columns=[cluster]).iloc[0, 0])
    return None if math.isnan(value) else value


def _conclusion(numbers: list[MetricComparison], step: int, how: ReplayMode, parted_at: int | None) -> str:
    if parted_at is not None:
        return (
            f"The replay already diverges from the run at step {parted_at}. The recipe, checkpoint and data do "
            "not reproduce that step; suspect a fault, a lost cluster or a recipe change at or just before it."
        )
    differing = [item for item in numbers if item.differs and item.what != "codec_error"]
    changed_losses = [item for item in differing if (item.step, item.what) == (step, "loss")]
    if how == "uncompressed":
        after = [item.now - item.was for item in numbers if item.step > step and item.was and item.now]
        if not differing:
            return "Without compression nothing changes, so compression did not affect this step."
        if not after:
            return "Without compression the metrics differ, but there is no later step to show the effect on the loss."
        change = sum(after) / len(after)
        return (
            f"Without compression the loss of the next step is {abs(change):.2g} "
            f"{'lower' if change < 0 else 'higher'}, on average over the clusters."
        )
    if how == "elsewhere":
        if not changed_losses:
            return (
                "Every micro-batch has the same loss on another cluster, so the loss is due to the data, not the "
                "host."
            )
        pairs = join_names(f"batches of {item.cluster} on {item.computed_by}" for item in changed_losses)
        return f"The loss changes on another cluster ({pairs}), so it is due to the host, not the data."
    if not differing:
        return (
            "The step is reproducible: its result follows from the weights, the data and the current hosts."
        )
    clusters = join_names(dict.fromkeys(item.cluster for item in changed_losses or differing))
    return (
        f"The step is not reproducible on {clusters}. The cause was a transient fault, not the checkpoint or the "
        "data."
    )
