"""The product's exchange of backups and its guard against reset experts, with their files and threads replaced."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Collection, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING

import pytest

from moe_fragment.catalog.identity import Identity
from moe_fragment.catalog.pieces import Catalog, Kind, Piece
from moe_fragment.catalog.restore import Plan
from moe_fragment.fault_tolerance import expert_backup
from moe_fragment.fault_tolerance.restore import Restorer
from tests.catalog.histories.world import placement_of

if TYPE_CHECKING:
    from tests.catalog.histories.backup_fleet import BackupFleet

_ROOT = Path(os.devnull)
"""The parent of the run directories. No file below it can be read or written."""


def replace_files(patch: pytest.MonkeyPatch, fleet: BackupFleet) -> None:
    """Let `expert_backup` use the fleet's disks in memory."""

    def list_backups(folder: Path) -> dict[int, Piece]:
        host, _, owner = folder.parts[-3:]
        return {
            piece.step: piece
            for piece in fleet.disks[host].pieces
            if piece.kind is Kind.BACKUP and piece.cluster == owner and not piece.is_set_aside
        }

    # A piece stands for the path of a checkpoint.
    patch.setattr(expert_backup, "saved_steps", lambda folder: sorted(list_backups(folder)))
    patch.setattr(expert_backup, "checkpoint_path", lambda folder, step: list_backups(folder)[step])
    patch.setattr(expert_backup, "Checkpoint", lambda piece: _open(fleet, piece))
    patch.setattr(expert_backup, "store_copy", lambda _, manifest, *__: fleet.store_copy(manifest.piece))


def _open(fleet: BackupFleet, piece: Piece) -> SimpleNamespace:
    """Return what `expert_backup` uses of a `Checkpoint`."""
    saved = fleet.world.truth(piece)
    manifest = SimpleNamespace(
        piece=piece,
        cluster=piece.cluster,
        step=piece.step,
        identity=piece.identity,
        absent=fleet.absent,
        chain={},
        sync={},
        placement=placement_of(saved.layout),
        sizes={f"model.layers.0.mlp.experts.down_proj#{expert}": 1 for expert in saved.experts},
    )
    return SimpleNamespace(manifest=manifest, digest=piece.digest, open_files=lambda: None)


class MemoryBackup(expert_backup.ExpertBackup):
    """One cluster's side of the exchange, from one rendezvous to the next."""

    def __init__(self, fleet: BackupFleet, cluster: str) -> None:
        clusters = fleet.layout.clusters
        super().__init__(_ROOT / cluster, clusters, {})
        self.present = lambda: [clusters.index(name) for name in fleet.running]
        self.cluster = cluster
        self.holder: MemoryBackup | None = None
        self.queue: deque[tuple[Piece, set[int]]] = deque()
        """The pieces to send, each with the experts to take from it. The first is in transit."""
        self._fleet = fleet
        self._holder_inventory: tuple[str, dict[str, expert_backup.Version]] = ("", {})
        self._unsent: Piece | None = None

    def connect(self, holder: MemoryBackup) -> None:
        stored = holder._stored(self._clusters)
        kept = stored[self.cluster].digest if self.cluster in stored else ""
        versions = {name: expert_backup._version(backup.manifest) for name, backup in stored.items()}
        self.holder = holder
        self._holder_inventory = (kept, versions)

    def saved(self, checkpoint: Piece, identity: Identity) -> None:
        self._identity = identity
        self._unsent = checkpoint
        self.advance()

    def advance(self) -> None:
        """Choose the next transfers, once the previous ones are complete."""
        if self.holder is not None and not self.queue:
            self._send(None, self._clusters.index(self.holder.cluster), *self._holder_inventory)

    def receive(self, sender: str, backup: Piece) -> None:
        manifest = _open(self._fleet, backup).manifest
        header = {"source": backup.digest, "current": expert_backup._to_json(self._fleet.identity)}
        self._store(
            SimpleNamespace(name=sender, manifest=lambda: manifest, header=header, files=[], directory=None)
        )

    def _wait_for_checkpoint(self, mailbox: None, sent: Piece | None) -> Piece | None:
        checkpoint = self._unsent
        self._unsent = None
        return checkpoint

    def _transfer(
        self, mailbox: None, partner: int, checkpoint: SimpleNamespace, names: Sequence[str]
    ) -> None:
        experts = {int(name.partition("#")[2]) for name in names}
        self.queue.append((checkpoint.manifest.piece, experts))


def check_initial_experts(catalog: Catalog, plan: Plan, cluster: str, reset_experts: Collection[str]) -> None:
    """Raise `FleetConfigError` if a cluster refuses the initial weights that `plan` gives it."""
    restorer = SimpleNamespace(
        _name=cluster,
        _catalog=SimpleNamespace(catalog=catalog),
        _config=SimpleNamespace(placement=SimpleNamespace(reset_experts=reset_experts)),
        _save_initial_weights=lambda: None,
    )
    Restorer._supply_initial_experts(restorer, plan)
