"""Hands the experts of retiring clusters over to a cluster that stays, before the topology changes.

A hand-over only adds an exact copy, in `handover/CLUSTER` of the receiver's run directory. It can therefore be
interrupted, repeated or abandoned. The topology change then distributes that copy, as it would a dead cluster's backup.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path

from moe_fragment.checkpoint.format import Checkpoint, first_intact
from moe_fragment.fabric import Fabric, FleetError
from moe_fragment.fault_tolerance.checkpoint_transport import Inbox, serialize_checkpoint
from moe_fragment.fault_tolerance.expert_backup import ARRIVING, BACKUPS, held_only_by, store_copy
from moe_fragment.fault_tolerance.rail_transfer import EXPECTED_ERRORS, root_cause, transfer
from moe_fragment.run_directory import checkpoint_path, saved_steps

_HANDOVER = "handover"


def hand_over(
    fabric: Fabric, directory: Path, step: int, retiring: Sequence[str], timeout_s: float
) -> list[str]:
    """Copy the experts that only `retiring` clusters have from the checkpoints of `step`. Collective over the fleet.

    Returns:
        The retiring clusters that were present, and whose experts are now safe.

    Raises:
        FleetError: a copy could not be sent or stored.
    """
    with fabric.commit_scope(step):
        donors = [cluster for cluster in fabric.contributing if fabric.names[cluster] in retiring]
        staying = [cluster for cluster in fabric.contributing if cluster not in donors]
        if not staying:
            return []
        for number, donor in enumerate(donors):
            name, receiver = fabric.names[donor], staying[number % len(staying)]
            target, files, inbox = directory / _HANDOVER / name, None, None
            if fabric.local_rank == 0 and fabric.cluster == donor:
                files = _serialize(checkpoint_path(directory, step), retiring)
            elif fabric.local_rank == 0 and fabric.cluster == receiver:
                shutil.rmtree(target / ARRIVING, ignore_errors=True)
                inbox = Inbox(target / ARRIVING, name, donor)
            with fabric.busy(timeout_s, loading=True):  # both ends hash whole files
                error = transfer(fabric, donor, receiver, files, inbox)
            if inbox is not None and error is None:
                try:
                    with fabric.busy(timeout_s, loading=True):
                        store_copy(target, inbox)
                except EXPECTED_ERRORS as caught:
                    error = str(caught)
            errors = dict(zip(fabric.present, fabric.gather(f"hand-over of {name}", error), strict=True))
            if cause := root_cause(errors):
                raise FleetError(
                    f"cluster {name} is leaving the fleet, but could not transfer its experts to the remaining "
                    f"clusters: {cause[1]}"
                )
    return [fabric.names[donor] for donor in donors]


def _serialize(path: Path, retiring: Sequence[str]) -> Iterator[bytes]:
    checkpoint = Checkpoint(path)
    names = held_only_by(checkpoint.manifest.placement, retiring, checkpoint.manifest.sizes)
    yield from serialize_checkpoint(checkpoint, names, buffers=False)


def retired_experts(directory: Path, cluster: str, step: int) -> Checkpoint | None:
    """Return the best intact copy of a retired cluster's experts on this file system: of `step`, or else the newest."""
    roots = [directory.parent / cluster, directory / _HANDOVER / cluster, directory / BACKUPS / cluster]
    candidates = [(saved, root) for root in roots for saved in saved_steps(root)]
    candidates.sort(key=lambda candidate: (candidate[0] != step, -candidate[0]))
    return first_intact(checkpoint_path(root, saved) for saved, root in candidates)


def delete_obsolete_copies(directory: Path, clusters: Sequence[str], present: Sequence[str]) -> None:
    """Delete the copies of other clusters' experts that are no longer needed once a run has started successfully.

    These are all copies from clusters that are no longer in `clusters`, and copies handed over by clusters that were
    about to retire but are `present` again.
    """
    obsolete = [path for path in (directory / BACKUPS).glob("*") if path.name not in clusters]
    obsolete += [
        path
        for path in (directory / _HANDOVER).glob("*")
        if path.name in present or path.name not in clusters
    ]
    for path in obsolete:
        shutil.rmtree(path, ignore_errors=True)
