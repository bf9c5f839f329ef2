"""Copies of the experts that one cluster alone has, with another cluster, in case that the first one loses its disk.

Whenever a cluster has saved a checkpoint, it sends what nobody else holds to its partner: in the background, over a
connection of its own, at a bounded rate. The partner keeps the newest in `copies/CLUSTER` of its run directory, as a
checkpoint that holds nothing else; `heal.py` gives it back. Weights are as they were saved, moments have half the bits.
"""

from __future__ import annotations

import contextlib
import logging
import re
import shutil
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

import torch
from safetensors import SafetensorError

from moe_fragment.checkpoint.format import (
    Checkpoint,
    CheckpointError,
    Manifest,
    first_whole,
    seal,
)
from moe_fragment.checkpoint.retention import keep_only, take_place
from moe_fragment.fabric.async_messages import Mailbox
from moe_fragment.fabric.rails import ExchangeError
from moe_fragment.fault_tolerance.checkpoint_transport import Inbox, files_of, pieces
from moe_fragment.models.fragment import layer_index
from moe_fragment.run_directory import checkpoint_path, partial_path, saved_steps
from moe_fragment.schema import ConfigError
from moe_fragment.sync.sharded_state import is_expert

log = logging.getLogger(__name__)

_SOURCE = "source"
"""File with the digest of the checkpoint that a copy is of."""
_END = torch.empty(0, dtype=torch.uint8)
"""After the last file."""


def kept_copy(directory: Path, cluster: str, *, gone: bool = False) -> Checkpoint | None:
    """The newest whole copy of a cluster's experts that is kept in another's run directory.

    Of a cluster that is `gone`, its own run directory counts too, if it lies beside that one.
    """
    places = [_directory(directory, cluster), *([directory.parent / cluster] if gone else [])]
    found = [(step, place) for place in places for step in saved_steps(place)]
    return first_whole(checkpoint_path(place, step) for step, place in sorted(found, reverse=True))


def _directory(directory: Path, cluster: str) -> Path:
    return directory / "copies" / cluster


def _source(copies: Path) -> bytes:
    """Digest of the checkpoint that a copy is of; `none` unless all of the copy is there."""
    try:
        source = (copies / _SOURCE).read_bytes()
        Checkpoint(checkpoint_path(copies, max(saved_steps(copies))))
    except (OSError, ValueError):
        return b"none"
    return source if re.fullmatch(rb"[0-9a-f]{32}", source) else b"none"


class Copies:
    """Sends copies, and keeps those of others; on a cluster's first rank.

    Args:
        directory: the cluster's run directory.
        clusters: names of all.
        rates: bytes per second that copies may take to each cluster, by index.
    """

    def __init__(self, directory: Path, clusters: Sequence[str], rates: Mapping[int, float]) -> None:
        self._directory, self._clusters, self._rates = directory, clusters, rates
        self._changed = threading.Condition()
        self._saved: Path | None = None
        self._mailbox: Mailbox | None = None
        self._sessions: list[threading.Thread] = []

    def saved(self, checkpoint: Path) -> None:
        """There is a new checkpoint."""
        with self._changed:
            self._saved = checkpoint
            self._changed.notify_all()

    def meet(self, mailbox: Mailbox | None, partners: Sequence[int] = ()) -> None:
        """The clusters have met: whom this one exchanges copies with from now on, first the one that keeps its own."""
        with self._changed:
            before, self._mailbox = self._mailbox, mailbox
            self._changed.notify_all()
        if before is not None:
            before.hang_up()
        self._sessions = [session for session in self._sessions if session.is_alive()]
        if mailbox is not None and partners:
            session = threading.Thread(
                target=self._exchange, args=(mailbox, partners), name="copies", daemon=True
            )
            self._sessions.append(session)
            session.start()

    def close(self) -> None:
        """Send and keep nothing more; a copy that is under way is lost, the one before it stays."""
        self.meet(None)
        for session in self._sessions:
            session.join()

    def _exchange(self, mailbox: Mailbox, partners: Sequence[int]) -> None:
        receiving = [
            threading.Thread(target=self._keep, args=(mailbox, partner), name="copies", daemon=True)
            for partner in partners
        ]
        with contextlib.suppress(ExchangeError):  # they meet again
            for partner in partners:
                source = _source(_directory(self._directory, self._clusters[partner]))
                mailbox.send(partner, torch.frombuffer(bytearray(source), dtype=torch.uint8))
            kept, *_ = [mailbox.receive(partner).numpy().tobytes() for partner in partners]
            for thread in receiving:
                thread.start()
            self._send(mailbox, partners[0], kept)
        for thread in receiving:
            if thread.ident is not None:
                thread.join()
        mailbox.close()

    def _send(self, mailbox: Mailbox, partner: int, kept: bytes) -> None:
        """Send each new checkpoint; `kept` is the digest of the one that the partner has a copy of."""
        sent: Path | None = None
        while (path := self._next(mailbox, sent)) is not None:
            sent = path
            try:
                checkpoint = Checkpoint(path)
                if checkpoint.digest.encode() == kept:
                    continue
                names = sole_experts(checkpoint.manifest)
                checkpoint.verify()  # opens all files, which may be removed from now on
            except CheckpointError:
                continue  # a newer one has taken its place
            if not names:
                return  # others have all of its experts
            began_s, size = time.monotonic(), 0
            for file in files_of(checkpoint, names, buffers=False, half_moments=True):
                for piece in pieces(file):
                    mailbox.send(partner, piece)
                    size += piece.numel()
                    self._rest(mailbox, began_s + size / self._rates[partner])
            mailbox.send(partner, _END)

    def _next(self, mailbox: Mailbox, sent: Path | None) -> Path | None:
        """The newest checkpoint, when there is one after the last that was sent; None when the clusters meet anew."""
        with self._changed:
            self._changed.wait_for(lambda: self._mailbox is not mailbox or self._saved != sent)
            return self._saved if self._mailbox is mailbox else None

    def _rest(self, mailbox: Mailbox, until_s: float) -> None:
        with self._changed:
            self._changed.wait_for(
                lambda: self._mailbox is not mailbox, timeout=max(0.0, until_s - time.monotonic())
            )

    def _keep(self, mailbox: Mailbox, partner: int) -> None:
        """What a cluster sends, until its link ends."""
        name = self._clusters[partner]
        directory = _directory(self._directory, name)
        arriving = directory / "arriving"
        try:
            while True:
                shutil.rmtree(arriving, ignore_errors=True)
                inbox = Inbox(arriving, name, partner, shows=False)
                try:
                    while not inbox.is_complete:
                        inbox.take(mailbox.receive(partner))
                finally:
                    inbox.close()
                manifest = Manifest.from_json(inbox.head["manifest"], f"from {name}")
                if inbox.paths:
                    partial = partial_path(directory, manifest.step)
                    shutil.rmtree(partial, ignore_errors=True)
                    partial.parent.mkdir(exist_ok=True)
                    arriving.rename(partial)
                    seal(directory, manifest, [partial / path.name for path in inbox.paths])
                    take_place(directory, manifest.step)
                    keep_only(directory, [manifest.step])
                    with contextlib.suppress(OSError):  # without it the same copy is sent again
                        (directory / _SOURCE).write_text(inbox.head["source"])
        except ExchangeError:
            pass
        except (ConfigError, OSError, ValueError, KeyError, SafetensorError) as error:
            log.warning("the experts of cluster %s are not copied here: %s", name, error)
            mailbox.hang_up(partner, f"its copy could not be kept: {error}")
        shutil.rmtree(arriving, ignore_errors=True)


def sole_experts(manifest: Manifest) -> list[str]:
    """Canonical names of what only the cluster of a checkpoint holds; in a chain that is all."""
    if manifest.chain:
        return [*manifest.sizes]
    placement = manifest.placement
    own = (placement.clusters.index(manifest.cluster),)
    return [
        name
        for name in manifest.sizes
        if is_expert(name)
        and placement.holders(layer_index(name.partition("#")[0]), int(name.partition("#")[2])) == own
    ]
