"""Finds experts that missed training steps because they were restored from an older checkpoint.

This module reads event logs rather than checkpoints. Logs are copied to the host that launched the run, whereas
checkpoints may stay on the clusters.

When a cluster rejoins the fleet, it logs a `healed` event. The event's `experts_step` field is the step of the
checkpoint that supplied the experts. The field is omitted if the experts are frozen, since they miss no training.

The other clusters record the same step in a `peer_restored` event. Missed steps can thus be found even if the log of
the rejoining cluster is lost.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from moe_fragment.observe.layout import EVENTS_FILE, PEER_RESTORED
from moe_fragment.prose import join_names

_NEGLIGIBLE_FRACTION = 0.01
"""Experts that missed less than this fraction of the run's steps, and have been trained since, are not reported."""


def stale_expert_warnings(run: Path, step: int) -> list[str]:
    """Return one warning for each cluster that holds untrained or stale experts at `step`.

    Args:
        run: the run directory, which contains one directory per cluster.
    """
    return staleness_warnings(read_events(run), step)


def staleness_warnings(logs: Mapping[str, Iterable[Mapping[str, Any]]], step: int) -> list[str]:
    """Return a warning for each cluster whose experts have missed training steps as of `step`.

    Experts miss steps when they are restored from an older checkpoint. `logs` maps each cluster's name to its events,
    in the order in which they were logged.
    """
    gaps: dict[str, list[tuple[int, int]]] = {}
    for cluster, events in logs.items():
        restores: list[tuple[str, int, int]] = []
        for event in events:
            if event["kind"] == "resumed":  # after a rollback, later steps are trained again
                restores = [restore for restore in restores if restore[2] <= event["step"]]
            elif event["kind"] in ("healed", PEER_RESTORED):
                restored = event["fields"].get("experts_step")
                if isinstance(restored, int) and restored < event["step"] <= step:
                    restores.append((str(event["fields"].get("cluster", cluster)), restored, event["step"]))
        for owner, start, end in restores:
            gaps.setdefault(owner, []).append((start, end))
    return [text for owner in sorted(gaps) if (text := _warning(owner, gaps[owner], step))]


def describe_age(step: int) -> str:
    """Complete a sentence about experts or layers that were restored to their state of `step`."""
    return f"are from step {step}" if step else "were reset to their initial weights"


def _warning(cluster: str, gaps: Sequence[tuple[int, int]], step: int) -> str | None:
    missed = last = 0
    for start, end in sorted(gaps):
        missed += max(0, end - max(start, last))
        last = max(last, end)
    if not missed or (last < step and missed < _NEGLIGIBLE_FRACTION * step):
        return None
    advice = "To train them, launch the run again with more steps or epochs."
    if missed >= step:
        return (
            f"Cluster {cluster} holds untrained experts: they have their initial weights at step {step:,}, because no "
            f"checkpoint of them survived a failure. {advice}"
        )
    # A reset discards all earlier training, so it matters more than any later restore.
    if reset_at := max((end for start, end in gaps if not start), default=0):
        cause = (
            f"After step {reset_at:,}, they were reset to their initial weights, because no copy survived."
        )
    else:
        restored = min(start for start, end in gaps if end == last)
        cause = f"After step {last:,}, they went back to their checkpoint of step {restored:,}."
    return (
        f"Cluster {cluster} holds stale experts: they missed {missed:,} of {step:,} steps. {cause} {advice}"
    )


def recovery_advice(clusters: Sequence[str]) -> str:
    """Return advice for the user on recovering the experts of `clusters`, which have left the fleet.

    The user can let these clusters rejoin, or move their experts to the remaining clusters.
    """
    return f"Let {join_names(clusters)} rejoin, or launch with placement.failed_over=[{','.join(clusters)}]."


def read_events(run: Path) -> dict[str, list[dict[str, Any]]]:
    """Read a run's event logs, and return a list of events for each cluster name.

    Each event is a dict with the keys `kind`, `step` and `fields`. Events keep the order in which they were logged.
    """
    return {path.parent.name: [*_read_events(path)] for path in sorted(run.glob(f"*/{EVENTS_FILE}"))}


def _read_events(path: Path) -> Iterator[dict[str, Any]]:
    """Yield each event of a JSON Lines log as a dict.

    Malformed lines and read errors are ignored, so that a model can be exported even if its run's log is damaged.
    """
    with contextlib.suppress(OSError), path.open("rb") as file:
        for line in file:
            with contextlib.suppress(ValueError, KeyError, TypeError, OverflowError, RecursionError):
                event = json.loads(line)
                yield {"kind": event["kind"], "step": int(event["step"]), "fields": dict(event["fields"])}
