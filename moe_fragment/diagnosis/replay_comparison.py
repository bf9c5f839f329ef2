"""What changed when a step was taken again: two logs side by side."""

from __future__ import annotations

import math
from dataclasses import asdict, dataclass
from typing import Any, Literal

from moe_fragment.diagnosis.evidence import Evidence, listed, where
from moe_fragment.observe import RunLog

How = Literal["exact", "uncompressed", "elsewhere"]
_ROUNDING = 1e-4
"""Relative: sums in another order."""


@dataclass(frozen=True)
class Compared:
    """A number of a cluster's step, in the run and in the replay; None where it was not finite, or not recorded."""

    step: int
    what: str
    cluster: str
    computed_by: str
    was: float | None
    now: float | None

    @property
    def differs(self) -> bool:
        """By more than rounding."""
        if self.was is None or self.now is None:
            return self.was != self.now
        return not math.isclose(self.was, self.now, rel_tol=_ROUNDING)


@dataclass(frozen=True)
class Replayed:
    """A replay against its run.

    Attributes:
        step, how: what was asked for.
        directory: of the replay's own log.
        from_step: of the checkpoint that it began with; 0 for none.
        parted_at: first step before `step` whose loss was not that of the run; None if all were.
        numbers: of the step and the next.
        verdict: what follows, in a sentence.
    """

    step: int
    how: How
    directory: str
    from_step: int
    parted_at: int | None
    numbers: tuple[Compared, ...]
    verdict: str

    def to_dict(self) -> dict[str, Any]:
        """What `--json` prints."""
        numbers = [{**asdict(each), "differs": each.differs} for each in self.numbers]
        return {**asdict(self), "numbers": numbers}


def compare(run: RunLog, replay: RunLog, step: int, how: How) -> Replayed:
    """What a replay of a step has found.

    Raises:
        RunLogError: one of the logs has no step.
    """
    was, now = Evidence(run), Evidence(replay)
    names = run.clusters
    numbers = []
    for at, what in ((step, "loss"), (step, "grad_norm"), (step, "codec_error"), (step + 1, "loss")):
        for cluster in was.clusters:
            by = (
                names[names.index(cluster) - 1] if (how, at, what) == ("elsewhere", step, "loss") else cluster
            )
            found = Compared(at, what, cluster, by, _value(was, what, at, cluster), _value(now, what, at, by))
            if at in was.steps and (found.was, found.now) != (None, None):
                numbers.append(found)
    again = now.table("loss").loc[: step - 1]
    first = was.table("loss").reindex_like(again)
    parted = where(((again - first).abs() > _ROUNDING * first).any(axis=1))
    parted_at = parted[0] if parted else None
    verdict = _verdict(numbers, step, how, parted_at)
    return Replayed(step, how, str(replay.paths[0]), int(now.steps[0]) - 1, parted_at, (*numbers,), verdict)


def _value(evidence: Evidence, scalar: str, step: int, cluster: str) -> float | None:
    value = float(evidence.table(scalar).reindex(index=[step], columns=[cluster]).iloc[0, 0])
    return None if math.isnan(value) else value


def _verdict(numbers: list[Compared], step: int, how: How, parted_at: int | None) -> str:
    if parted_at is not None:
        return (
            f"The replay parts from the run in step {parted_at} already: something happened there or just before that "
            f"recipe, checkpoint and data do not bring about, such as a fault, a lost cluster or another recipe."
        )
    differing = [each for each in numbers if each.differs and each.what != "codec_error"]
    own = [each for each in differing if (each.step, each.what) == (step, "loss")]
    if how == "uncompressed":
        after = [each.now - each.was for each in numbers if each.step > step and each.was and each.now]
        if not differing:
            return "Without compression nothing changes: it has no part in this step."
        if not after:
            return "Without compression the step has other numbers; no later one shows what its update did."
        change = sum(after) / len(after)
        return (
            f"Without compression the loss of the next step is {abs(change):.2g} "
            f"{'lower' if change < 0 else 'higher'}, on average over the clusters."
        )
    if how == "elsewhere":
        if not own:
            return "Every micro-batch has the same loss on another cluster: it goes with the data, not with the host."
        pairs = listed(f"those of {each.cluster} on {each.computed_by}" for each in own)
        return (
            f"Micro-batches have another loss elsewhere ({pairs}): it goes with the host, not with the data."
        )
    if not differing:
        return "The step comes again as it was: what happened in it follows from weights, data and hosts as they are."
    whose = listed(dict.fromkeys(each.cluster for each in own or differing))
    return (
        f"The step does not come again on {whose}: what happened in it is not in the checkpoint or the data, but was a "
        f"passing fault."
    )
