"""Selects the latest intact checkpoint that all clusters have."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence

from moe_fragment.fabric import FleetError

Absent = Mapping[int, Collection[int]]
"""By step, indices of the clusters that took no part in it."""


def newest_common(
    run: str, clusters: Sequence[str], saved: Sequence[Sequence[int]], absent: Absent | None = None
) -> tuple[int | None, list[int]]:
    """The newest step that all clusters have saved which took part in it and have saved any; and the indices of those
    that have not saved it.

    Args:
        run: its name.
        clusters: their names.
        saved: steps of each.
        absent: see there; None if nobody ever was.

    Returns:
        None and nobody when no cluster has saved any.

    Raises:
        FleetError: there are checkpoints, but no common one.
    """
    if not any(saved):
        return None, []
    for step in sorted(set().union(*saved), reverse=True):
        without = [cluster for cluster, steps in enumerate(saved) if step not in steps]
        if all(not saved[cluster] or cluster in (absent or {}).get(step, ()) for cluster in without):
            return step, without
    each = ", ".join(f"{name} {list(steps)}" for name, steps in zip(clusters, saved, strict=True))
    raise FleetError(f"run {run} has checkpoints, but none that all clusters have: {each}")


def newest_whole(
    run: str,
    clusters: Sequence[str],
    saved: Sequence[Sequence[int]],
    damage: Callable[[int], Sequence[str | None]],
    absent: Absent | None = None,
) -> tuple[int | None, list[int], list[str]]:
    """`newest_common`, passing over steps of which a cluster's checkpoint is damaged.

    Args:
        run, clusters, saved, absent: see there.
        damage: what is wrong with each cluster's checkpoint of a step, if anything is; asked once for each.

    Returns:
        the step, the clusters without any checkpoint, and what is damaged.

    Raises:
        FleetError: nothing is left to go on from.
    """
    left = [list(steps) for steps in saved]
    damages: list[str] = []
    known: dict[int, Sequence[str | None]] = {}
    while True:
        try:
            step, without = newest_common(run, clusters, left, absent)
        except FleetError as error:
            raise FleetError("; ".join([*damages, str(error)])) from None
        if step is None and damages:
            raise FleetError(
                f"{'; '.join(damages)}; run {run} has no other checkpoint: choose another name to begin anew"
            )
        if step is None:
            return None, [], []
        if step not in known:
            known[step] = damage(step)
        whole = True
        for name, steps, sentence in zip(clusters, left, known[step], strict=True):
            if sentence and step in steps:  # where it is not, that has been said, and others will give it
                whole = False
                steps.remove(step)
                damages.append(f"cluster {name}: {sentence}")
        if whole:
            return step, without, damages
