"""A cluster without a checkpoint gets one from the others before a run goes on: it lost its disk, or is another one.

What it receives has the canonical form of any checkpoint, so the layouts of donor and receiver do not matter: weights,
moments and step counts of the trunk and of its experts, router biases, the sync's global copy, outer momentum and
schedule, a mean pseudo-gradient under way. Where clusters train apart it starts from the global copy, not from what the
donor has made of it since, with no tokens to its credit. It does not receive what the donor's codec still owes (error
feedback): that is about the donor's data. It owes nothing, draws its own random numbers, and reads its data from where
it would be. What no other cluster holds, such as a pinned expert, is of an earlier step: from its own last checkpoint,
or from the copy that another cluster keeps (`copies.py`).

A cluster whose checkpoint has other experts than it is to hold gets another one in the same way. What one of them
gives away another may need. So no old checkpoint makes room before all new ones are there, and none is removed before
all have accepted the start (`start_agreement.py`): whenever this is broken off, all clusters have either the old ones,
to which `Beginning` goes back, or the new ones. Those that had none come last, since they have nothing to go back to.

On the wire are JSON and safetensors, over the first rail, on the channel `heal`.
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
from moe_fragment.fault_tolerance.checkpoint_transport import Inbox, files_of, pieces
from moe_fragment.fault_tolerance.donors import Contents, Parcel, Stock, parcels_for
from moe_fragment.fault_tolerance.expert_backup import kept_copy
from moe_fragment.run_directory import step_of
from moe_fragment.schema import ConfigError
from moe_fragment.sync.factory import FleetSync

_TROUBLE = (ConfigError, FleetError, OSError, ValueError, SafetensorError)


class Healing:
    """One rank's part in bringing clusters without a checkpoint to the step of the others.

    Args:
        fabric: of this rank.
        directory: run directory of this cluster.
        step: that the others go on from.
        receivers: indices of the clusters without a checkpoint, or whose checkpoint has other experts.
        batches: sequences per step of each cluster.
        first: whether this is the cluster's first rank, which reads, sends and writes.
        earlier: this cluster's own checkpoint with other experts, or of an earlier step; the experts that nobody else
            has come from there.
        gives: whether this cluster has a checkpoint of the step, if it is no receiver; asynchronous ones may have none.
        timeout_s: how long peers wait while this cluster verifies or assembles a checkpoint.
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
        self._copies: dict[str, Checkpoint] = {}
        self._checkpoint: Checkpoint | None = None
        self._inboxes: list[Inbox] = []
        self.experts_step: int | None = None
        """Of which step the cluster's own experts are, where they are older than the rest."""

    @property
    def receives(self) -> bool:
        """Whether this cluster is one of those without a checkpoint."""
        return self._fabric.cluster in self._receivers

    def run(
        self,
        holds: Sequence[str],
        fields: Mapping[str, Any],
        prepare: Callable[[], None],
        check: Callable[..., None],
    ) -> str:
        """Bring them there; collective over the fleet.

        Each file takes as long as it takes; reading what there is to give, and sealing what has arrived, at most
        `fabric.load_timeout`.

        Args:
            holds: canonical names of this cluster.
            fields: of the manifest, that are this cluster's and not the donor's.
            prepare: called on the first rank of a receiver before anything is written.
            check: refuses a checkpoint that is not of this run; not `placed`, it may have other experts.

        Returns:
            a sentence for the log, empty on donors.

        Raises:
            FleetError: nobody can give what is needed, or it did not arrive.
        """
        error = self._attempt(self._open, prepare, check)
        stock = Stock(holds, _contents(self._earlier or self._checkpoint), self._keeps())
        heard = self._hear("heal", [error, stock.to_json()])
        self._raise_worst({cluster: said for cluster, (said, _) in heard.items()})
        stocks = {cluster: Stock.from_json(said) for cluster, (_, said) in heard.items()}
        chain = bool(fields.get("chain"))
        parcels = parcels_for(self._receivers, stocks, self._step, self._fabric.names, chain=chain)
        with self._fabric.meeting(self._step):
            error = None
            for parcel in parcels:
                if parcel.donor != parcel.receiver:
                    error = error or self._transfer(parcel)
            own = [parcel for parcel in parcels if parcel.receiver == self._fabric.cluster]
            error = error or self._attempt(self._gather, fields, own)
            errors = self._hear("received", error)
            if any(errors.values()):
                self._give_up()
            self._raise_worst(errors)
            self._make_room()
        return self._note(own, "layers" if chain else "experts") if self.receives else ""

    def _make_room(self) -> None:
        """Have what was received count, first on those that have another checkpoint of the step."""
        has_one = self._earlier_path is not None and step_of(self._earlier_path) == self._step
        for turn in (True, False):
            error = None
            if self.receives and has_one is turn:
                error = self._attempt(take_place, self._directory, self._step)
            self._raise_worst(self._hear(f"healed {turn}", error))

    def _note(self, parcels: Sequence[Parcel], what: str) -> str:
        """A sentence on what this cluster has received; `what` it alone holds are experts, or layers."""
        names, own = self._fabric.names, self._fabric.cluster
        given = [parcel for parcel in parcels if parcel.step == self._step and parcel.copy_of is None]
        donors = " and ".join(names[parcel.donor] for parcel in given if parcel.donor != own)
        said = f"took step {self._step} from cluster {donors}" if given else f"goes on from step {self._step}"
        if given and given[0].donor == own:
            said = f"holds other {what} from step {self._step} on"
            said += f", some of them from cluster {donors}" if donors else ""
        late = [parcel for parcel in parcels if parcel not in given]
        if late:
            self.experts_step = min(parcel.step for parcel in late)
        elif self._earlier is None:
            said = f"had no checkpoint and {said}"
        for parcel in late:
            owner = parcel.copy_of or names[parcel.donor]
            whose = f"its own {what}" if owner == names[own] else f"those of {owner}"
            said += f"; {whose} are of step {parcel.step}"
            said += f", of which cluster {names[parcel.donor]} had a copy" if parcel.copy_of else ""
        return said

    def _keeps(self) -> dict[str, Contents]:
        """Copies of others' experts that are kept here and may be needed, by cluster."""
        return {name: contents for name, copy in self._copies.items() if (contents := _contents(copy))}

    def _hear(self, key: str, value: Any) -> dict[int, Any]:
        """What the clusters present say, by index."""
        return dict(zip(self._fabric.present, self._fabric.gather(key, value), strict=True))

    def _attempt(self, act: Callable[..., None], *arguments: Any) -> str | None:
        """What went wrong on the first rank; others would wait for one that raises."""
        if not self._first:
            return None
        try:
            with self._fabric.busy(self._timeout_s, loading=True):
                act(*arguments)
        except _TROUBLE as error:
            return str(error)
        return None

    def _raise_worst(self, errors: Mapping[int, str | None]) -> None:
        """The cause, if a cluster knows it; that a transfer broke off is what all others know."""
        found = [(self._fabric.names[cluster], error) for cluster, error in errors.items() if error]
        if found:
            name, error = min(found, key=lambda row: row[1].startswith(_BROKEN))
            raise FleetError(f"cluster {name} cannot begin: {error}")

    def _open(self, prepare: Callable[[], None], check: Callable[..., None]) -> None:
        if self.receives:
            prepare()
            shutil.rmtree(self._partial, ignore_errors=True)
            if self._earlier_path is not None:
                # Or, if that one is damaged, one before it.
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
                copy = kept_copy(self._directory, name, gone=gone)
                if copy is not None:
                    self._copies[name] = copy

    def _transfer(self, parcel: Parcel) -> str | None:
        """All files from one cluster to another; what went wrong. All ranks of a cluster count the files, as none can
        wait for hours.
        """
        receiver, donor = parcel.receiver, parcel.donor
        files: Iterator[bytes] | None = None
        inbox: Inbox | None = None
        if self._first and self._fabric.cluster == donor:
            files = self._files_of(parcel)
        elif self._first and self._fabric.cluster == receiver:
            self._inboxes.append(inbox := self._inbox(parcel))
        more = True
        while more:
            said: tuple[bool, str | None] = (False, None)
            if self._first:
                said = self._hand_over(receiver, donor, files, inbox)
            more, error = self._fabric.cluster_gather(said)[0]
        if inbox is not None:
            inbox.close()
        return error

    def _hand_over(
        self, receiver: int, donor: int, files: Iterator[bytes] | None, inbox: Inbox | None
    ) -> tuple[bool, str | None]:
        """One file: whether another may follow, and what went wrong."""
        cause: list[str] = []

        def act(rail: Rail, cluster: int, clusters: int) -> bool:
            try:
                chunks = pieces(next(files, b"")) if files is not None else None
                return _pass_on(rail, clusters, receiver, donor, chunks, inbox)
            except _TROUBLE as error:
                cause.append(str(error))
                raise ExchangeError(str(error)) from None  # closes the rail, so that nobody waits

        arrived, more = self._fabric.collective(act).wait()
        if arrived:
            return bool(more), None
        if cause:
            return False, cause[0]
        return (
            False,
            f"{_BROKEN} {self._fabric.names[receiver]} broke off: {self._fabric.failure}; start again",
        )

    def _files_of(self, parcel: Parcel) -> Iterator[bytes]:
        source = self._copies[parcel.copy_of] if parcel.copy_of else self._checkpoint or self._earlier
        assert source is not None
        return files_of(source, parcel.names, buffers=parcel.first)

    def _inbox(self, parcel: Parcel) -> Inbox:
        donor = self._fabric.names[parcel.donor]
        return Inbox(self._partial, f"{donor}-{parcel.copy_of}" if parcel.copy_of else donor, parcel.donor)

    def _gather(self, fields: Mapping[str, Any], parcels: Sequence[Parcel]) -> None:
        if not self.receives:
            return
        for parcel in parcels:
            if parcel.donor == parcel.receiver:
                inbox = self._inbox(parcel)
                self._inboxes.insert(0 if parcel.first else len(self._inboxes), inbox)
                for file in self._files_of(parcel):
                    for chunk in pieces(file):
                        inbox.take(chunk)
                inbox.close()
        seal(
            self._directory,
            *_together(self._inboxes, {**fields, "step": self._step}, self._batches, self._fabric.cluster),
        )

    def _give_up(self) -> None:
        for inbox in self._inboxes:
            inbox.close()
        if self._first and self.receives:
            shutil.rmtree(self._partial, ignore_errors=True)


def _contents(checkpoint: Checkpoint | None) -> Contents | None:
    if checkpoint is None:
        return None
    return Contents(checkpoint.manifest.step, frozenset(checkpoint.names(WEIGHT)))


_BROKEN = "the transfer to"


def _pass_on(
    rail: Rail,
    clusters: int,
    receiver: int,
    donor: int,
    chunks: Iterator[torch.Tensor] | None,
    inbox: Inbox | None,
) -> bool:
    """A file from one cluster to another; the others hear how far it is, so that all stay in step.

    Returns:
        whether there was one; after the last file comes an empty one.
    """
    nothing = torch.empty(0, dtype=torch.uint8)
    any_of_it = False
    while True:
        if chunks is not None:
            chunk = next(chunks)
            parts = [chunk if peer == receiver else chunk[:1] for peer in range(clusters)]
            rail.exchange("heal", parts, "heal", source=())
        else:
            chunk = rail.exchange("heal", [nothing] * clusters, "heal", to=(), source=(donor,))[donor]
        if inbox is not None:
            inbox.take(chunk)
        if not chunk.numel():
            return any_of_it
        any_of_it = True


def _together(
    inboxes: Sequence[Inbox], fields: Mapping[str, Any], batches: Sequence[int], receiver: int
) -> tuple[Manifest, list[Path]]:
    """One checkpoint of what several clusters gave; the first of them is the `Parcel.first`."""
    manifests = [Manifest.from_json(inbox.head["manifest"], f"from {inbox.name}") for inbox in inboxes]

    def merged(field: str) -> dict[str, Any]:
        return {name: value for one in manifests for name, value in getattr(one, field).items()}

    first, donor = manifests[0], inboxes[0].donor
    consumed = first.consumed
    if donor != receiver:
        given = Position(first.step, first.consumed, first.consumed_by)
        consumed = given.read_by(fields["cluster"], share=batches[receiver], own_share=batches[donor])
    manifest = replace(
        first,
        sizes=merged("sizes"),
        steps={  # what has another optimizer's moments begins anew
            name: value
            for one in manifests
            if one.optimizer == first.optimizer
            for name, value in one.steps.items()
        },
        shapes=merged("shapes"),
        consumed=consumed,
        sync=FleetSync.afresh(first.sync),
        **fields,
    )
    return manifest, [path for inbox in inboxes for path in inbox.paths]
