"""Copies the experts of a cluster that is about to be removed to a cluster that stays in the fleet.

The receiver stores an exact copy under `handover/CLUSTER` in its run directory. Nothing else changes, so the transfer
can safely be interrupted, repeated or abandoned. When the cluster is removed, its experts are redistributed from this
copy, just as a failed cluster's experts are redistributed from a backup.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

import torch

from moe_fragment.catalog.disk import HANDOVERS
from moe_fragment.checkpoint.format import Checkpoint
from moe_fragment.fabric import Fabric, FleetError
from moe_fragment.fault_tolerance.checkpoint_transport import Inbox, serialize_checkpoint
from moe_fragment.fault_tolerance.expert_backup import ARRIVING, held_only_by, store_copy
from moe_fragment.fault_tolerance.rail_transfer import EXPECTED_ERRORS, root_cause, transfer
from moe_fragment.run_directory import checkpoint_path


def hand_over(
    fabric: Fabric, directory: Path, step: int, retiring: Sequence[str], timeout_s: float
) -> list[str]:
    """Copy the experts of clusters that are leaving the fleet to clusters that stay.

    `retiring` names the leaving clusters. Their experts are read from the checkpoints of `step`. Experts that a staying
    cluster already holds are skipped. All ranks of the fleet must call this.

    Returns:
        The names of the leaving clusters whose experts are now safe. Clusters that are down are not included.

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
            target = directory / HANDOVERS / name
            stores = fabric.local_rank == 0 and fabric.cluster == receiver
            if stores:
                with fabric.busy(timeout_s):
                    shutil.rmtree(target / ARRIVING, ignore_errors=True)
            fabric.cluster_gather(None)  # no gateway may write before the directory is cleared
            inbox = Inbox(target / ARRIVING, name, fabric.local_rank)
            serialize = partial(_serialize, directory, step, retiring)
            error = transfer(fabric, donor, receiver, serialize, inbox, timeout_s)
            files = [file for part in fabric.cluster_gather(inbox.files) for file in part]
            if stores and files and error is None:
                try:
                    with fabric.busy(timeout_s, loading=True):
                        store_copy(target, inbox.manifest(), files)
                except EXPECTED_ERRORS as caught:
                    error = str(caught)
            errors = dict(zip(fabric.present, fabric.gather(f"hand-over of {name}", error), strict=True))
            if cause := root_cause(errors):
                raise FleetError(
                    f"cluster {name} is leaving the fleet, but could not transfer its experts to the remaining "
                    f"clusters: {cause[1]}"
                )
    return [fabric.names[donor] for donor in donors]


def _serialize(
    directory: Path, step: int, retiring: Sequence[str], share: tuple[int, int]
) -> Iterator[torch.Tensor]:
    checkpoint = Checkpoint(checkpoint_path(directory, step))
    names = held_only_by(checkpoint.manifest.placement, retiring, checkpoint.manifest.sizes)
    yield from serialize_checkpoint(checkpoint, names, buffers=False, share=share)
