"""Finds the checkpoints that belong to a run's current cluster list, and undoes an interrupted topology change.

A change rewrites the checkpoints of one step (`peer_restore.py`). A checkpoint's *lineage* is the list of changes that
led to it. Clusters may be killed at any point:

1. Every cluster of the new list writes its new checkpoint beside the old one.
2. All rename theirs into place, set the old one aside, load the new one, and vote.
3. Each deletes its old checkpoint. The first deletion commits the change.

So either all old checkpoints still exist, and the next start returns to them, or all new ones do. This holds whichever
cluster list that start uses.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path

from moe_fragment.checkpoint.format import Manifest
from moe_fragment.checkpoint.retention import keep_only, restore_replaced
from moe_fragment.fabric import Fabric, FleetError
from moe_fragment.run_directory import (
    CheckpointError,
    checkpoint_path,
    read_manifest,
    replaced_path,
    saved_steps,
)


@dataclass(frozen=True)
class SavedStep:
    """What a resume needs to know about one checkpoint before it is verified."""

    step: int
    clusters: list[str] = field(default_factory=list)
    """The run's cluster list at this step; empty if the manifest is unreadable."""
    absent: list[str] = field(default_factory=list)
    lineage: list[str] = field(default_factory=list)
    """A hash of each topology change so far."""
    former: list[str] = field(default_factory=list)
    """The clusters that the run had before any of these changes."""
    replaced_on: list[str] = field(default_factory=list)
    """If the latest change was made at this step, the clusters on which it replaced a checkpoint."""
    is_reversible: bool = False
    """Whether this cluster still has the checkpoint that the change replaced."""


def current_checkpoints(fabric: Fabric, directory: Path) -> dict[str, list[SavedStep]]:
    """Return each present cluster's checkpoints since the cluster list last changed. Collective over the fleet.

    A change that was interrupted before it became final is undone first.

    Raises:
        FleetError: the directories belong to different runs, or an interrupted change needs an absent cluster.
    """
    saved = _gather(fabric, directory, "saved")
    rewritten = [entry for entries in saved.values() for entry in entries if entry.replaced_on]
    if undone := [entry for entry in rewritten if can_undo(entry, saved, fabric.names)]:
        local = [entry for entry in saved[fabric.names[fabric.cluster]] if entry in undone]
        fabric.run_on_all_ranks(_undo, directory, local if fabric.local_rank == 0 else [])
        saved = _gather(fabric, directory, "restored checkpoints")
    readable = [(name, entry) for name, entries in saved.items() for entry in entries if entry.clusters]
    if not readable:
        return saved
    source, newest = max(readable, key=lambda item: (len(item[1].lineage), item[1].step))
    for name, entry in readable:
        if entry.step and name not in (*newest.clusters, *newest.former):
            raise FleetError(
                f"clusters {source} and {name} have checkpoints of different runs. The first run was trained on "
                f"{', '.join(newest.clusters)}, the second on {', '.join(entry.clusters)}. A cluster that is new "
                "to the run must start with an empty run directory"
            )
    return {
        name: [entry for entry in entries if entry.lineage == newest.lineage or not entry.clusters]
        for name, entries in saved.items()
        if name in newest.clusters
    }


def can_undo(change: SavedStep, saved: Mapping[str, list[SavedStep]], clusters: Sequence[str]) -> bool:
    """Return whether the latest cluster-list change recorded in the checkpoint `change` can safely be undone.

    That requires that no cluster can have committed the change by deleting its old checkpoint.

    `saved` has the checkpoints of the present clusters, and `clusters` lists all that the recipe has.

    Raises:
        FleetError: only an absent cluster knows, and either guess could lose experts.
    """
    changed = {
        name: [entry for entry in entries if change.lineage[-1] in entry.lineage]
        for name, entries in saved.items()
    }
    if any(
        (entry.step, entry.lineage) != (change.step, change.lineage)
        for entries in changed.values()
        for entry in entries
    ):
        return False
    # A cluster that is absent, has lost its disk or has a damaged manifest may have committed.
    known = [
        name
        for name in change.replaced_on
        if saved.get(name) and all(entry.clusters for entry in saved[name] if entry.step >= change.step)
    ]
    if not all(entry.is_reversible for name in known for entry in changed[name]):
        return False
    unchanged = [
        entry for name in known if not changed[name] for entry in saved[name] if entry.step >= change.step
    ]
    absent = [name for name in change.replaced_on if name in clusters and name not in saved]
    if absent and not unchanged and any(changed[name] for name in known):
        raise FleetError(
            f"a change to the run's list of clusters was interrupted at step {change.step}. It cannot be finished "
            f"or undone without cluster {' and '.join(absent)}; start all clusters together"
        )
    return bool(unchanged) or all(name in known and changed[name] for name in change.replaced_on)


def _undo(directory: Path, entries: list[SavedStep]) -> None:
    for entry in entries:
        if entry.is_reversible:
            restore_replaced(directory, entry.step)
        else:
            keep_only(directory, [step for step in saved_steps(directory) if step != entry.step])


def _gather(fabric: Fabric, directory: Path, key: str) -> dict[str, list[SavedStep]]:
    steps = saved_steps(directory) if fabric.local_rank == 0 else []
    gathered = fabric.gather(key, [asdict(_describe(directory, step)) for step in steps])
    return {
        fabric.names[cluster]: [SavedStep(**entry) for entry in entries]
        for cluster, entries in zip(fabric.present, gathered, strict=True)
    }


def _describe(directory: Path, step: int) -> SavedStep:
    manifest, replaced = _read(checkpoint_path(directory, step)), _read(replaced_path(directory, step))
    if manifest is None:
        return SavedStep(step)
    changes = manifest.topology_changes
    return SavedStep(
        step,
        [*manifest.placement.clusters],
        manifest.absent,
        [hashlib.blake2b(json.dumps(change).encode(), digest_size=8).hexdigest() for change in changes],
        sorted({name for change in changes for name in change["before"]}),
        changes[-1]["replaced_on"] if changes and changes[-1]["step"] == step else [],
        replaced is not None and len(replaced.topology_changes) < len(changes),
    )


def _read(path: Path) -> Manifest | None:
    try:
        return Manifest.from_json(read_manifest(path)[0], str(path))
    except CheckpointError:  # verification reports the damage if the checkpoint is needed
        return None
