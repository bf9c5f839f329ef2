"""Selects the latest intact checkpoint that all clusters have."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence

from moe_fragment.fabric import FleetError

Absent = Mapping[int, Collection[int]]
"""The indices of the clusters that did not take part in each saved step."""


def newest_common(
    run: str, clusters: Sequence[str], saved: Sequence[Sequence[int]], absent: Absent | None = None
) -> tuple[int | None, list[int]]:
    """Find the newest checkpoint step from which the fleet can resume.

    `saved` lists each cluster's checkpoint steps. Every cluster must have the chosen step, with two exceptions:
    clusters that were out of the fleet at that step (`absent`), and clusters with no checkpoints at all.

    Returns:
        The step, or None for a new run, and the indices of the clusters that lack its checkpoint.

    Raises:
        FleetError: checkpoints exist, but no step qualifies.
    """
    if not any(saved):
        return None, []
    for step in sorted(set().union(*saved), reverse=True):
        missing = [cluster for cluster, steps in enumerate(saved) if step not in steps]
        if all(not saved[cluster] or cluster in (absent or {}).get(step, ()) for cluster in missing):
            return step, missing
    listing = ", ".join(
        f"{name} has steps {list(steps)}" for name, steps in zip(clusters, saved, strict=True)
    )
    raise FleetError(
        f"run {run} has checkpoints, but none that all clusters have: {listing}; "
        "restore the missing checkpoints or use a new run name"
    )


def newest_intact(
    run: str,
    clusters: Sequence[str],
    saved: Sequence[Sequence[int]],
    verify: Callable[[int], Sequence[str | None]],
    absent: Absent | None = None,
) -> tuple[int | None, list[int], list[str]]:
    """Find the newest checkpoint step from which the fleet can resume, skipping corrupt checkpoints.

    `saved` lists each cluster's checkpoint steps. `absent` maps a step to the clusters that did not take part in it.
    Those clusters need no checkpoint of that step.

    `verify(step)` checks the checkpoints and returns an error message or None for each cluster. Each step is verified
    at most once.

    Returns:
        The step, the indices of the clusters that lack its checkpoint, and a message per corrupt checkpoint found.
        The step is None for a new run.

    Raises:
        FleetError: checkpoints exist, but none is usable.
    """
    candidates = [list(steps) for steps in saved]
    errors: list[str] = []
    known: dict[int, Sequence[str | None]] = {}
    while True:
        try:
            step, missing = newest_common(run, clusters, candidates, absent)
        except FleetError as error:
            raise FleetError("; ".join([*errors, str(error)])) from None
        if step is None and errors:
            raise FleetError(
                f"{'; '.join(errors)}; run {run} has no other checkpoint: use a new run name to start over"
            )
        if step is None:
            return None, [], []
        if step not in known:
            known[step] = verify(step)
        intact = True
        for name, steps, message in zip(clusters, candidates, known[step], strict=True):
            if message and step in steps:  # otherwise it was already reported, and peers supply the step
                intact = False
                steps.remove(step)
                errors.append(f"cluster {name}: {message}")
        if intact:
            return step, missing, errors
