"""Rebuilds a cluster's checkpoint from its peers after a lost disk, an absence or a change of placement.

The receiver gets an ordinary checkpoint, so the rank layouts of donor and receiver may differ. It holds weights,
optimizer state, buffers and sync state. Under DiLoCo the receiver starts from the global weights with a token count of
zero. Its error-feedback residual is reset, it keeps its own RNG seed, and its data loader skips to the expected
position. Parameters that no peer holds, such as pinned experts, come from its own older checkpoint or an expert backup.

When experts move, one cluster may need what another gives up. No old checkpoint is therefore replaced before all new
ones are complete, or deleted before all clusters accept the start (`start_agreement.py`). After an interruption, all
clusters can use either the old checkpoints or the new ones. Clusters that had none commit last, as they cannot go back.

The transfer is JSON and safetensors on the first rail's `heal` channel.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError

from moe_fragment.checkpoint.canonical_state import WEIGHT
from moe_fragment.checkpoint.format import (
    Checkpoint,
    Manifest,
    checkpoint_path,
    first_whole,
    partial_path,
    saved_steps,
    seal,
)
from moe_fragment.checkpoint.progress import Position
from moe_fragment.checkpoint.retention import take_place
from moe_fragment.fabric import Fabric, FleetError
from moe_fragment.fabric.rails import ExchangeError, Rail
from moe_fragment.fault_tolerance.checkpoint_transport import Inbox, serialize_checkpoint, split_chunks
from moe_fragment.fault_tolerance.donors import Contents, Donation, Stock, parcels_for
from moe_fragment.fault_tolerance.expert_backup import kept_copy
from moe_fragment.run_directory import step_of
from moe_fragment.schema import ConfigError
from moe_fragment.sync.factory import FleetSync

_EXPECTED_ERRORS = (ConfigError, FleetError, OSError, ValueError, SafetensorError)


class Healing:
    """Builds a checkpoint of `step` on each of the `receivers` from the checkpoints of all present clusters.

    Args:
        directory: this cluster's run directory.
        batches: each cluster's number of sequences per step.
        earlier: a receiver's own checkpoint of an earlier step or placement, which supplies the experts that peers
            lack.
        timeout_s: how long peers wait while this cluster verifies or assembles a checkpoint. Transfers have no limit.
        gives: whether this cluster, if it is not a receiver, has saved `step`. An asynchronous cluster may not have.
    """

    def __init__(
        self,
        fabric: Fabric,
        directory: Path,
        step: int,
        receivers: Sequence[int],
        *,
        batches: Sequence[int],
        first: bool,
        earlier: Path | None = None,
        gives: bool = True,
        timeout_s: float = 0.0,
    ) -> None:
        self._timeout_s = timeout_s
        self._fabric = fabric
        self._directory = directory
        self._partial = partial_path(directory, step)
        self._step = step
        self._receivers = receivers
        self._batches = batches
        self._first = first
        self._earlier_path = earlier
        self._gives = gives
        self._earlier: Checkpoint | None = None
        self._backups: dict[str, Checkpoint] = {}
        self._checkpoint: Checkpoint | None = None
        self._inboxes: list[Inbox] = []
        self.experts_step: int | None = None
        """The step from which this cluster's experts were restored, if they are older than the trunk."""

    @property
    def receives(self) -> bool:
        """Whether this cluster's checkpoint is being rebuilt."""
        return self._fabric.cluster in self._receivers

    def run(
        self,
        holds: Sequence[str],
        fields: Mapping[str, Any],
        prepare: Callable[[], None],
        check: Callable[..., None],
    ) -> str:
        """Rebuild the checkpoints and return a log message, which is empty on donors. Collective over the fleet.

        Args:
            holds: the names of the parameters that this cluster needs.
            fields: this cluster's manifest fields, which override the donor's.
            prepare: called on a receiver's rank 0 before anything is written.
            check: raises if a checkpoint belongs to another run; with `placed=False` it accepts another placement.

        Raises:
            FleetError: no cluster has a required parameter, or a transfer failed.
        """
        error = self._try_on_rank_zero(self._open, prepare, check)
        inventory = Stock(holds, _contents(self._earlier or self._checkpoint), self._backup_contents())
        gathered = self._all_gather("heal", [error, inventory.to_json()])
        self._raise_root_cause({cluster: message for cluster, (message, _) in gathered.items()})
        inventories = {cluster: Stock.from_json(message) for cluster, (_, message) in gathered.items()}
        chain = bool(fields.get("chain"))
        donations = parcels_for(self._receivers, inventories, self._step, self._fabric.names, chain=chain)
        with self._fabric.meeting(self._step):
            error = None
            for donation in donations:
                if donation.donor != donation.receiver:
                    error = error or self._transfer(donation)
            incoming = [donation for donation in donations if donation.receiver == self._fabric.cluster]
            error = error or self._try_on_rank_zero(self._assemble, fields, incoming)
            errors = self._all_gather("received", error)
            if any(errors.values()):
                self._abort()
            self._raise_root_cause(errors)
            self._promote()
        return self._describe(incoming, "layers" if chain else "experts") if self.receives else ""

    def _promote(self) -> None:
        """Move the new checkpoints into place, first on the clusters that can roll back to an old one."""
        can_roll_back = self._earlier_path is not None and step_of(self._earlier_path) == self._step
        for phase in (True, False):
            error = None
            if self.receives and can_roll_back is phase:
                error = self._try_on_rank_zero(take_place, self._directory, self._step)
            self._raise_root_cause(self._all_gather(f"healed {phase}", error))

    def _describe(self, donations: Sequence[Donation], unit: str) -> str:
        """Describe where this cluster's new checkpoint came from. `unit` is "experts" or "layers"."""
        names, this = self._fabric.names, self._fabric.cluster
        current = [
            donation for donation in donations if donation.step == self._step and donation.backup_of is None
        ]
        donors = " and ".join(names[donation.donor] for donation in current if donation.donor != this)
        message = (
            f"took step {self._step} from cluster {donors}" if current else f"goes on from step {self._step}"
        )
        if current and current[0].donor == this:
            message = f"holds other {unit} from step {self._step} on"
            message += f", some of them from cluster {donors}" if donors else ""
        stale = [donation for donation in donations if donation not in current]
        if stale:
            self.experts_step = min(donation.step for donation in stale)
        elif self._earlier is None:
            message = f"had no checkpoint and {message}"
        for donation in stale:
            owner = donation.backup_of or names[donation.donor]
            whose = f"its own {unit}" if owner == names[this] else f"those of {owner}"
            message += f"; {whose} are of step {donation.step}"
            message += f", of which cluster {names[donation.donor]} had a copy" if donation.backup_of else ""
        return message

    def _backup_contents(self) -> dict[str, Contents]:
        """Return the contents of the expert backups that this cluster can offer, by owner."""
        return {name: contents for name, backup in self._backups.items() if (contents := _contents(backup))}

    def _all_gather(self, key: str, value: Any) -> dict[int, Any]:
        """All-gather `value` across the present clusters and return the results by cluster index."""
        return dict(zip(self._fabric.present, self._fabric.gather(key, value), strict=True))

    def _try_on_rank_zero(self, function: Callable[..., None], *arguments: Any) -> str | None:
        """Call `function` on rank 0 and return its error message, because raising would leave the peers waiting."""
        if not self._first:
            return None
        try:
            with self._fabric.busy(self._timeout_s, loading=True):
                function(*arguments)
        except _EXPECTED_ERRORS as error:
            return str(error)
        return None

    def _raise_root_cause(self, errors: Mapping[int, str | None]) -> None:
        """Raise if any cluster reported an error, preferring a root cause to the interrupted transfers it led to."""
        failures = [(self._fabric.names[cluster], error) for cluster, error in errors.items() if error]
        if failures:
            name, error = min(failures, key=lambda row: row[1].startswith(_BROKEN))
            raise FleetError(f"cluster {name} cannot begin: {error}")

    def _open(self, prepare: Callable[[], None], check: Callable[..., None]) -> None:
        if self.receives:
            prepare()
            shutil.rmtree(self._partial, ignore_errors=True)
            if self._earlier_path is not None:
                # Fall back to an older checkpoint if this one is corrupt.
                saved = [
                    checkpoint_path(self._directory, step) for step in reversed(saved_steps(self._directory))
                ]
                self._earlier = first_whole(path for path in saved if path.name <= self._earlier_path.name)
                if self._earlier is not None:
                    check(self._earlier, placed=False)
        elif self._gives:
            self._checkpoint = Checkpoint(checkpoint_path(self._directory, self._step))
            check(self._checkpoint)
            self._checkpoint.verify()
        for cluster, name in enumerate(self._fabric.names):
            gone = cluster not in self._fabric.present
            if cluster in self._receivers or gone:
                backup = kept_copy(self._directory, name, gone=gone)
                if backup is not None:
                    self._backups[name] = backup

    def _transfer(self, donation: Donation) -> str | None:
        """Send all files of one donation and return an error message, if any.

        The cluster's ranks synchronize after each file, so that none times out during a long transfer.
        """
        receiver, donor = donation.receiver, donation.donor
        files: Iterator[bytes] | None = None
        inbox: Inbox | None = None
        if self._first and self._fabric.cluster == donor:
            files = self._serialize(donation)
        elif self._first and self._fabric.cluster == receiver:
            self._inboxes.append(inbox := self._inbox(donation))
        more = True
        while more:
            status: tuple[bool, str | None] = (False, None)
            if self._first:
                status = self._transfer_file(receiver, donor, files, inbox)
            more, error = self._fabric.cluster_gather(status)[0]
        if inbox is not None:
            inbox.close()
        return error

    def _transfer_file(
        self, receiver: int, donor: int, files: Iterator[bytes] | None, inbox: Inbox | None
    ) -> tuple[bool, str | None]:
        """Transfer one file and return (whether more files may follow, error message)."""
        cause: list[str] = []

        def function(rail: Rail, cluster: int, clusters: int) -> bool:
            try:
                chunks = split_chunks(next(files, b"")) if files is not None else None
                return _stream_file(rail, clusters, receiver, donor, chunks, inbox)
            except _EXPECTED_ERRORS as error:
                cause.append(str(error))
                raise ExchangeError(str(error)) from None  # closes the rail, which unblocks the peers

        arrived, more = self._fabric.collective(function).wait()
        if arrived:
            return bool(more), None
        if cause:
            return False, cause[0]
        return (
            False,
            f"{_BROKEN} {self._fabric.names[receiver]} broke off: {self._fabric.failure}; start again",
        )

    def _serialize(self, donation: Donation) -> Iterator[bytes]:
        source = (
            self._backups[donation.backup_of] if donation.backup_of else self._checkpoint or self._earlier
        )
        assert source is not None
        return serialize_checkpoint(source, donation.names, buffers=donation.first)

    def _inbox(self, donation: Donation) -> Inbox:
        donor = self._fabric.names[donation.donor]
        return Inbox(
            self._partial, f"{donor}-{donation.backup_of}" if donation.backup_of else donor, donation.donor
        )

    def _assemble(self, fields: Mapping[str, Any], donations: Sequence[Donation]) -> None:
        if not self.receives:
            return
        for donation in donations:
            if donation.donor == donation.receiver:
                inbox = self._inbox(donation)
                self._inboxes.insert(0 if donation.first else len(self._inboxes), inbox)
                for file in self._serialize(donation):
                    for chunk in split_chunks(file):
                        inbox.take(chunk)
                inbox.close()
        seal(
            self._directory,
            *_merge_manifests(
                self._inboxes, {**fields, "step": self._step}, self._batches, self._fabric.cluster
            ),
        )

    def _abort(self) -> None:
        for inbox in self._inboxes:
            inbox.close()
        if self._first and self.receives:
            shutil.rmtree(self._partial, ignore_errors=True)


def _contents(checkpoint: Checkpoint | None) -> Contents | None:
    if checkpoint is None:
        return None
    return Contents(checkpoint.manifest.step, frozenset(checkpoint.names(WEIGHT)))


_BROKEN = "the transfer to"


def _stream_file(
    rail: Rail,
    clusters: int,
    receiver: int,
    donor: int,
    chunks: Iterator[torch.Tensor] | None,
    inbox: Inbox | None,
) -> bool:
    """Send one file from donor to receiver and return False for the empty file that ends the stream.

    The other clusters receive one byte per chunk, so that all stay in lockstep.
    """
    empty = torch.empty(0, dtype=torch.uint8)
    has_data = False
    while True:
        if chunks is not None:
            chunk = next(chunks)
            parts = [chunk if peer == receiver else chunk[:1] for peer in range(clusters)]
            rail.exchange("heal", parts, "heal", source=())
        else:
            chunk = rail.exchange("heal", [empty] * clusters, "heal", to=(), source=(donor,))[donor]
        if inbox is not None:
            inbox.take(chunk)
        if not chunk.numel():
            return has_data
        has_data = True


def _merge_manifests(
    inboxes: Sequence[Inbox], fields: Mapping[str, Any], batches: Sequence[int], receiver: int
) -> tuple[Manifest, list[Path]]:
    """Merge the donors' manifests and list their files. The first stream supplies progress and sync state."""
    manifests = [Manifest.from_json(inbox.header["manifest"], f"from {inbox.name}") for inbox in inboxes]

    def merged(field: str) -> dict[str, Any]:
        return {name: value for part in manifests for name, value in getattr(part, field).items()}

    first, donor = manifests[0], inboxes[0].donor
    consumed = first.consumed
    if donor != receiver:
        current = Position(first.step, first.consumed, first.consumed_by)
        consumed = current.read_by(fields["cluster"], share=batches[receiver], own_share=batches[donor])
    manifest = replace(
        first,
        sizes=merged("sizes"),
        steps={  # parameters saved by a different optimizer start with fresh moments
            name: value
            for part in manifests
            if part.optimizer == first.optimizer
            for name, value in part.steps.items()
        },
        shapes=merged("shapes"),
        consumed=consumed,
        sync=FleetSync.afresh(first.sync),
        **fields,
    )
    return manifest, [path for inbox in inboxes for path in inbox.paths]
