"""Backs up a cluster's unreplicated experts on a partner cluster, so that they survive the loss of a disk.

After each checkpoint, a background thread sends these experts over a separate, rate-limited connection. The partner
stores the newest backup as a partial checkpoint in `copies/CLUSTER` of its run directory, where the catalog lists it.
Weights are exact, and optimizer moments are stored in bf16. The backup of an absent cluster may be the last copy of
its experts, so its holder passes it on in the same way. At the end of a run, the last backup is sent at full speed.
"""

from __future__ import annotations

import contextlib
import json
import logging
import math
import re
import secrets
import shutil
import threading
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch

from moe_fragment.catalog.disk import BACKUPS, list_folder
from moe_fragment.catalog.identity import Identity
from moe_fragment.catalog.manifests import IDENTITY, describe_manifest, is_asynchronous
from moe_fragment.catalog.pieces import Kind
from moe_fragment.catalog.retention import is_replaced_by
from moe_fragment.catalog.run import publish_listing
from moe_fragment.checkpoint.format import (
    Checkpoint,
    CheckpointError,
    Manifest,
    seal,
)
from moe_fragment.checkpoint.retention import keep_only, promote_checkpoint
from moe_fragment.fabric.async_messages import Mailbox
from moe_fragment.fabric.rails import ExchangeError
from moe_fragment.fault_tolerance.checkpoint_transport import END_OF_STREAM, Inbox, serialize_checkpoint
from moe_fragment.models.moe_layers import locate
from moe_fragment.placement import Placement
from moe_fragment.run_directory import checkpoint_path, partial_path, saved_steps
from moe_fragment.schema import ConfigError
from moe_fragment.sync.sharded_state import is_expert

log = logging.getLogger(__name__)

ARRIVING = "arriving"
_SOURCE = "source"
"""Name of the file that holds the hash of the checkpoint from which a backup was made."""
_LAST = torch.zeros(1, dtype=torch.uint8)
"""Sent once after a cluster's last backup, and once more when it has stored the last backups of its partners."""
_POLL_S = 0.2
_BYTES_PER_PARAMETER = 8
"""A weight in fp32, and the two moments of AdamW in bf16."""

Version = dict[str, Any]


def _directory(directory: Path, cluster: str) -> Path:
    return directory / BACKUPS / cluster


def _source_hash(backups: Path) -> bytes:
    """Return the hash of the checkpoint from which a backup was made, or `b"none"` if the backup is incomplete."""
    try:
        source = (backups / _SOURCE).read_bytes()
        Checkpoint(checkpoint_path(backups, max(saved_steps(backups))))
    except OSError, ValueError:
        return b"none"
    return source if re.fullmatch(rb"[0-9a-f]{32}", source) else b"none"


def _newest_checkpoint(directory: Path) -> Checkpoint | None:
    try:
        return Checkpoint(checkpoint_path(directory, max(saved_steps(directory))))
    except OSError, ValueError:
        return None


def _version(manifest: Manifest) -> Version:
    """Return what `_rank` needs to know of a backup."""
    return {
        "identity": _to_json(manifest.identity or Identity()),
        "step": manifest.step,
        "is_asynchronous": is_asynchronous(manifest.sync),
    }


def _rank(version: Version, current: Identity) -> tuple[int, ...]:
    """Return a key that orders the backups of one cluster. Those of abandoned histories rank lowest."""
    identity = IDENTITY.validate_python(version["identity"])
    step = version["step"]
    if current.includes(identity, step) or (version["is_asynchronous"] and current.descends_from(identity)):
        return 1, step
    return 0, identity.number, step


def _to_json(identity: Identity) -> dict[str, Any]:
    return dict(IDENTITY.dump_python(identity, mode="json"))


def _to_message(data: bytes) -> torch.Tensor:
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)


class ExpertBackup:
    """Sends this cluster's expert backups and stores those of other clusters. Runs on the cluster's rank 0.

    `rates` maps a destination cluster's index to the bandwidth limit for backups, in bytes per second.

    Attributes:
        present: returns the indices of the clusters in the fleet. Set it before the first call of `saved`.
    """

    def __init__(self, directory: Path, clusters: Sequence[str], rates: Mapping[int, float]) -> None:
        self._directory, self._clusters, self._rates = directory, clusters, rates
        self._changed = threading.Condition()
        self._storing = threading.Lock()
        """Two partners may send the backup of the same cluster."""
        self._saved: Path | None = None
        self._identity = Identity()
        self._mailbox: Mailbox | None = None
        self._sessions: list[threading.Thread] = []
        self.present: Callable[[], Collection[int]] = lambda: range(len(clusters))
        self._is_finishing = False
        self._deadline_s = 0.0
        self._patience_s = 0.0
        self._active_at_s = 0.0
        """When the latest message was sent or received."""

    def saved(self, checkpoint: Path, identity: Identity) -> None:
        """Schedule a backup of a newly saved or restored checkpoint. `identity` describes the current start."""
        with self._changed:
            self._identity = identity
            self._saved = checkpoint
            self._changed.notify_all()

    @property
    def size_bytes(self) -> int:
        """The approximate size of this cluster's newest backup, or 0 if it has none."""
        checkpoint = _newest_checkpoint(self._directory)
        if checkpoint is None:
            return 0
        manifest = checkpoint.manifest
        return _BYTES_PER_PARAMETER * sum(manifest.sizes[name] for name in unreplicated_parameters(manifest))

    def meet(self, mailbox: Mailbox | None, partners: Sequence[int] = ()) -> None:
        """Restart backup transfers after the clusters have reconnected.

        Args:
            mailbox: the new connection to the other clusters, or None to stop all transfers.
            partners: the indices of the clusters to exchange backups with. This cluster's backup goes to `partners[0]`.
        """
        with self._changed:
            previous, self._mailbox = self._mailbox, mailbox
            self._changed.notify_all()
        if previous is not None:
            previous.hang_up()
        self._sessions = [session for session in self._sessions if session.is_alive()]
        if mailbox is not None and partners:
            session = threading.Thread(
                target=self._exchange, args=(mailbox, partners), name="copies", daemon=True
            )
            self._sessions.append(session)
            session.start()

    def finish(self, patience_s: float, limit_s: float = math.inf) -> None:
        """Announce that no checkpoint follows, and lift the bandwidth limit. The partners must call this too.

        `close` then waits for the last backups, for at most `limit_s`, or until nothing has moved for `patience_s`.
        """
        with self._changed:
            self._is_finishing = True
            self._patience_s = patience_s
            self._active_at_s = time.monotonic()
            self._deadline_s = self._active_at_s + limit_s
            self._changed.notify_all()

    def close(self) -> None:
        """Stop all transfers. Without `finish`, a backup in transit is dropped, and the previous one is kept."""
        for session in self._sessions:
            while session.is_alive() and time.monotonic() < self._wait_until_s():
                session.join(_POLL_S)
        self.meet(None)
        for session in self._sessions:
            session.join()

    def _wait_until_s(self) -> float:
        return min(self._deadline_s, self._active_at_s + self._patience_s)

    def _exchange(self, mailbox: Mailbox, partners: Sequence[int]) -> None:
        receiving = [
            threading.Thread(target=self._receive, args=(mailbox, partner), name="copies", daemon=True)
            for partner in partners
        ]
        with contextlib.suppress(ExchangeError):  # the next rendezvous reconnects
            versions = {
                name: _version(backup.manifest) for name, backup in self._stored(self._clusters).items()
            }
            for partner in partners:
                source = _source_hash(_directory(self._directory, self._clusters[partner]))
                mailbox.send(partner, _to_message(json.dumps([source.decode(), versions]).encode()))
            inventory, *_ = [mailbox.receive(partner).numpy().tobytes() for partner in partners]
            for thread in receiving:
                thread.start()
            self._send(mailbox, partners[0], *json.loads(inventory))
        if self._is_finishing:
            _send_last(mailbox, partners)
        for thread in receiving:
            if thread.ident is not None:
                thread.join()
        if self._is_finishing:  # A machine may be switched off as soon as its cluster exits.
            _send_last(mailbox, partners)
            for partner in partners:
                with contextlib.suppress(ExchangeError):
                    mailbox.receive(partner)
        mailbox.close()

    def _stored(self, clusters: Iterable[str]) -> dict[str, Checkpoint]:
        """Return the backups of these clusters that this one stores."""
        backups = {name: _newest_checkpoint(_directory(self._directory, name)) for name in clusters}
        return {name: backup for name, backup in backups.items() if backup is not None}

    def _send(self, mailbox: Mailbox, partner: int, kept: str, versions: dict[str, Version]) -> None:
        """Send `partner` an expert backup after each new checkpoint.

        `kept` is the hash of the checkpoint whose backup the partner already stores, and `versions` describes all its
        backups.
        """
        sent: Path | None = None
        while (path := self._wait_for_checkpoint(mailbox, sent)) is not None:
            sent = path
            try:
                checkpoint = Checkpoint(path)
                checkpoint.open_files()  # so that retention may delete them meanwhile
            except CheckpointError:
                continue  # superseded by a newer checkpoint
            current = self._identity
            present = self.present()
            absent = [name for index, name in enumerate(self._clusters) if index not in present]
            for name, backup in self._stored(absent).items():
                version = _version(backup.manifest)
                if name not in versions or _rank(version, current) > _rank(versions[name], current):
                    versions[name] = version
                    self._transfer(mailbox, partner, backup, [*backup.manifest.sizes])
            if checkpoint.digest != kept and (names := unreplicated_parameters(checkpoint.manifest)):
                self._transfer(mailbox, partner, checkpoint, names)

    def _transfer(self, mailbox: Mailbox, partner: int, checkpoint: Checkpoint, names: Sequence[str]) -> None:
        began_s = time.monotonic()
        size = 0
        # The partner may not have restored its state yet, and thus not know the current start.
        notes = {"current": _to_json(self._identity)}
        try:
            for message in serialize_checkpoint(
                checkpoint, names, buffers=False, half_moments=True, notes=notes
            ):
                mailbox.send(partner, message)
                size += len(message)
                self._active_at_s = time.monotonic()
                self._throttle(mailbox, began_s + size / self._rates[partner])
        except CheckpointError as error:  # the partner keeps the previous backup
            log.warning("could not back up the experts of cluster %s: %s", checkpoint.manifest.cluster, error)
        mailbox.send(partner, END_OF_STREAM)

    def _wait_for_checkpoint(self, mailbox: Mailbox, sent: Path | None) -> Path | None:
        """Wait for a checkpoint newer than `sent` and return its path.

        Return None if there will be none, or if the clusters reconnect first, which replaces `mailbox`.
        """
        with self._changed:
            self._changed.wait_for(
                lambda: self._mailbox is not mailbox or self._saved != sent or self._is_finishing
            )
            return self._saved if self._mailbox is mailbox and self._saved != sent else None

    def _throttle(self, mailbox: Mailbox, until_s: float) -> None:
        with self._changed:
            self._changed.wait_for(
                lambda: self._mailbox is not mailbox or self._is_finishing,
                timeout=max(0.0, until_s - time.monotonic()),
            )

    def _receive(self, mailbox: Mailbox, partner: int) -> None:
        """Store the backups that `partner` sends until its last one, or until the connection closes."""
        name = self._clusters[partner]
        directory = _directory(self._directory, name)
        incoming = directory / ARRIVING
        try:
            while True:
                shutil.rmtree(incoming, ignore_errors=True)
                with contextlib.closing(Inbox(incoming, name)) as inbox:
                    while len(message := mailbox.receive(partner)):
                        if len(message) == len(_LAST):
                            return
                        inbox.take(message)
                        self._active_at_s = time.monotonic()
                if inbox.files:
                    with self._storing:
                        self._store(inbox)
        except ExchangeError:
            pass
        except (ConfigError, OSError, ValueError, KeyError) as error:
            log.warning("could not store the expert backup of cluster %s: %s", name, error)
            mailbox.hang_up(partner, f"the expert backup could not be stored: {error}")
        shutil.rmtree(incoming, ignore_errors=True)

    def _store(self, inbox: Inbox) -> None:
        """Keep a complete backup. One that was passed on never replaces one of a higher rank."""
        manifest = inbox.manifest()
        if manifest.cluster not in self._clusters:
            raise ValueError(f"it belongs to the unknown cluster {manifest.cluster!r}")
        directory = _directory(self._directory, manifest.cluster)
        stored = _newest_checkpoint(directory)
        if manifest.cluster != inbox.name and stored is not None:
            current = IDENTITY.validate_python(inbox.header["current"])
            if _rank(_version(stored.manifest), current) >= _rank(_version(manifest), current):
                return
        store_copy(directory, manifest, inbox.files, inbox.directory)
        with contextlib.suppress(OSError):  # without this file, the same backup is only sent again
            (directory / _SOURCE).write_text(inbox.header["source"])
        publish_listing(self._directory)


def _send_last(mailbox: Mailbox, partners: Sequence[int]) -> None:
    for partner in partners:
        with contextlib.suppress(ExchangeError):
            mailbox.send(partner, _LAST)


def unreplicated_parameters(manifest: Manifest) -> list[str]:
    """Return the names of the parameters in a cluster's checkpoint that no other cluster holds.

    With pipeline parallelism across clusters, each cluster has its own layers, so all names are returned.
    """
    if manifest.chain:
        return [*manifest.sizes]
    return held_only_by(manifest.placement, [manifest.cluster], manifest.sizes)


def held_only_by(placement: Placement, clusters: Collection[str], names: Iterable[str]) -> list[str]:
    """Return the expert parameters among `names` that no cluster outside `clusters` holds."""
    indices = {index for index, cluster in enumerate(placement.clusters) if cluster in clusters}
    return [
        name for name in names if is_expert(name) and indices.issuperset(placement.holders(*locate(name)))
    ]


def store_copy(
    directory: Path, manifest: Manifest, files: Sequence[dict[str, Any]], received: Path | None = None
) -> None:
    """Turn the files in the folder `received` into the checkpoint that replaces those in `directory`.

    `files` holds their manifest entries. The default folder is `directory/arriving`.
    """
    partial = partial_path(directory, manifest.step)
    shutil.rmtree(partial, ignore_errors=True)
    partial.parent.mkdir(parents=True, exist_ok=True)
    (received or directory / ARRIVING).rename(partial)
    seal(directory, manifest, files)
    parts = describe_manifest(manifest.to_json(), partial).parts
    for copy in [*list_folder(partial.parent, Kind.BACKUP, manifest.cluster, "")]:
        if not copy.is_set_aside and not is_replaced_by(copy, parts):
            Path(copy.path).rename(partial.with_name(f"step-{copy.step:08d}-{secrets.token_hex(4)}"))
    promote_checkpoint(directory, manifest.step)
    keep_only(directory, [manifest.step])
