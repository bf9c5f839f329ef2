"""Rebuilds a cluster's checkpoint from the checkpoints of other clusters.

This is needed after a lost disk, an outage, or a change of the expert placement or topology. The result is an ordinary
checkpoint with weights, optimizer state, buffers and sync state, so sender and receiver may be sharded differently.
Parameters that no peer holds come from the receiver's older checkpoint or from a backup of its experts.

Under DiLoCo, the restored cluster starts from the global weights. Its count of tokens since the last outer step is
reset, and so is the codec's error-feedback residual. The exception is a cluster that has its own checkpoint of the same
step: it keeps its local progress and residual. Every restored cluster keeps its own RNG seed, and its data loader skips
to the position for the restored step.

When experts move, one cluster's old checkpoint may hold experts that another cluster needs. Old checkpoints are
therefore replaced only after all new ones are complete. They are deleted only after all clusters agree to start
training (`start_agreement.py`). Clusters without an old checkpoint to fall back to finalize their new one last. After
an interruption, the fleet thus has a full set of either old or new checkpoints.

The data is streamed over all rails (`rail_transfer.py`). Traffic statistics list it under `heal`.
"""

from __future__ import annotations

import contextlib
import logging
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch

from moe_fragment.checkpoint.canonical_state import WEIGHT
from moe_fragment.checkpoint.checkpointer import Checkpointer
from moe_fragment.checkpoint.format import (
    Checkpoint,
    Manifest,
    checkpoint_path,
    partial_path,
    saved_steps,
    seal,
)
from moe_fragment.checkpoint.rank_file import write_rank_file
from moe_fragment.checkpoint.retention import promote_checkpoint
from moe_fragment.checkpoint.user_state import USER
from moe_fragment.fabric import FleetError
from moe_fragment.fault_tolerance.checkpoint_transport import Inbox, serialize_checkpoint
from moe_fragment.fault_tolerance.donors import Contents, Donation, Inventory, plan_donations
from moe_fragment.fault_tolerance.expert_backup import BACKUPS, backup_paths
from moe_fragment.fault_tolerance.handover import retired_expert_paths
from moe_fragment.fault_tolerance.rail_transfer import EXPECTED_ERRORS, root_cause, transfer
from moe_fragment.fault_tolerance.topology_change import TopologyChange
from moe_fragment.placement import Placement
from moe_fragment.run_directory import step_of
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.sync.saved_state import with_new_expert_groups
from moe_fragment.sync.strategies import without_local_progress

log = logging.getLogger(__name__)


class PeerRestore:
    """Restores clusters from the checkpoints of their peers.

    Each cluster in `receivers` gets a new checkpoint of `step`. Peers wait up to `fabric.load_timeout` while a cluster
    verifies or assembles files. Transfers have no time limit.

    Args:
        earlier: this cluster's outdated checkpoint, if it is a receiver. It supplies the experts that no other cluster
            holds, and the objects that the user registered for checkpointing.
        is_donor: whether this cluster has a checkpoint of `step` to send. Under asynchronous sync, some clusters may
            not have saved that step. Ignored on receivers.
        change: a change of the fleet's topology to apply to the new checkpoints, if any.
    """

    def __init__(
        self,
        config: FleetConfig,
        checkpointer: Checkpointer,
        step: int,
        receivers: Sequence[int],
        earlier: Path | None,
        *,
        is_donor: bool,
        change: TopologyChange | None = None,
    ) -> None:
        self._change = change
        self._config, self._checkpointer, self._fabric = config, checkpointer, checkpointer.fabric
        self._step, self._receivers, self._earlier_path, self._is_donor = step, receivers, earlier, is_donor
        self._directory, self._partial = checkpointer.directory, partial_path(checkpointer.directory, step)
        self._is_rank_zero, self._is_receiver = (
            self._fabric.local_rank == 0,
            self._fabric.cluster in receivers,
        )
        self._earlier: Checkpoint | None = None
        self._backups: dict[str, Checkpoint] = {}
        self._checkpoint: Checkpoint | None = None
        self._inboxes: dict[int, Inbox] = {}
        """This rank's part of the incoming data, by position in the list of donations."""
        self.experts_step: int | None = None
        """The step from which this cluster's experts were restored, if they are older than the trunk."""
        self.peer_steps: dict[int, int] = {}
        """The `experts_step` of each other receiver that has one."""

    def run(self) -> str:
        """Rebuild the checkpoints of the clusters that are being restored.

        All ranks of the fleet must call this. On a restored cluster, the return value is a log message that says where
        the state came from. On other clusters, the return value is an empty string.

        Raises:
            FleetError: no cluster has a required parameter, or a transfer failed.
        """
        state, error = self._checkpointer.state, self._open()
        source, backups = self._earlier or self._checkpoint, self._backups.items()
        inventory = Inventory(
            list(state.shards.canonical_sizes),
            _contents(source) if source else None,
            {name: _contents(backup) for name, backup in backups},
        )
        gathered = self._all_gather("heal", [error, inventory.to_json()])
        self._raise_root_cause({cluster: message for cluster, (message, _) in gathered.items()})
        inventories = {cluster: Inventory.from_json(message) for cluster, (_, message) in gathered.items()}
        if self._change is not None:
            self._change.check_sources(inventories, self._config.placement.retire_from_backup)
        chain = bool(state.info.pipeline_layers)
        donations = plan_donations(self._receivers, inventories, self._step, self._fabric.names, chain=chain)
        with self._fabric.commit_scope(self._step):
            error = None
            for index, donation in enumerate(donations):
                if donation.donor != donation.receiver:
                    error = error or self._transfer(index, donation)
            incoming = [donation for donation in donations if donation.receiver == self._fabric.cluster]
            if self._is_receiver:
                error = (
                    error or self._try_on_all_ranks(self._copy_own, donations) or self._assemble(donations)
                )
            errors = self._all_gather("received", error)
            if any(errors.values()) and self._is_rank_zero and self._is_receiver:
                shutil.rmtree(self._partial, ignore_errors=True)
            self._raise_root_cause(errors)
            self._promote()
        for donation in sorted(donations, key=lambda donation: -donation.step):
            if donation.receiver != self._fabric.cluster and donation.step < self._step:
                self.peer_steps[donation.receiver] = donation.step
        return self._describe(incoming, "layers" if chain else "experts") if self._is_receiver else ""

    def _promote(self) -> None:
        """Rename the rebuilt checkpoints from their temporary paths to their final paths.

        Clusters that are replacing an old checkpoint of the same step rename first, because they can fall back to it
        after a failure. The other clusters have no such fallback, so they wait until those renames have succeeded.
        """
        can_roll_back = self._earlier_path is not None and step_of(self._earlier_path) == self._step
        for phase in (True, False):
            error = None
            if self._is_receiver and can_roll_back is phase:
                error = self._try_on_rank_zero(promote_checkpoint, self._directory, self._step)
            self._raise_root_cause(self._all_gather(f"healed {phase}", error))

    def _describe(self, donations: Sequence[Donation], unit: str) -> str:
        """Return a log message that says which clusters and steps this cluster was restored from.

        `unit` is the message's word for the parts of the model that are divided among clusters: "experts" or "layers".
        """
        names, this = self._fabric.names, self._fabric.cluster
        current = [
            donation for donation in donations if donation.step == self._step and donation.backup_of is None
        ]
        donors = " and ".join(names[donation.donor] for donation in current if donation.donor != this)
        message = (
            f"restored step {self._step} from cluster {donors}"
            if current
            else f"resumed from step {self._step}"
        )
        if current and current[0].donor == this:
            message = f"was assigned different {unit} at step {self._step}"
            message += f", some of them from cluster {donors}" if donors else ""
        retired = self._change.retired if self._change is not None else []
        current += [item for item in donations if item.step == self._step and item.backup_of in retired]
        stale = [donation for donation in donations if donation not in current]
        if stale:
            self.experts_step = min(donation.step for donation in stale)
        elif self._earlier is None:
            message = f"had no checkpoint and {message}"
        for donation in stale:
            owner = donation.backup_of or names[donation.donor]
            whose = f"its own {unit}" if owner == names[this] else f"the {unit} of {owner}"
            message += f"; {whose} are from step {donation.step}"
            message += f" (backup on cluster {names[donation.donor]})" if donation.backup_of else ""
        return message

    def _all_gather(self, key: str, value: Any) -> dict[int, Any]:
        """All-gather `value` across the currently connected clusters.

        `key` is a name that identifies this collective call. Returns a dict from cluster index to that cluster's value.
        """
        return dict(zip(self._fabric.present, self._fabric.gather(key, value), strict=True))

    def _try_on_all_ranks(self, function: Callable[..., None], *arguments: Any) -> str | None:
        """Call `function` on all ranks of this cluster, and return the first error message, or None.

        The error is not raised, because the other clusters would be left waiting.
        """
        message = None
        with self._fabric.busy(self._config.fabric.load_timeout_s, loading=True):
            try:
                function(*arguments)
            except EXPECTED_ERRORS as error:
                message = str(error)
            return next(filter(None, self._fabric.cluster_gather(message)), None)

    def _try_on_rank_zero(self, function: Callable[..., None], *arguments: Any) -> str | None:
        """Call `function` on rank 0, and return its error message or None. Collective over the cluster."""
        return self._try_on_all_ranks(function if self._is_rank_zero else lambda *_: None, *arguments)

    def _raise_root_cause(self, errors: Mapping[int, str | None]) -> None:
        """Raise if any cluster reported an error. Report the original failure, not a transfer that it interrupted."""
        if cause := root_cause(errors):
            raise FleetError(f"cluster {self._fabric.names[cause[0]]} cannot start: {cause[1]}")

    def _open(self) -> str | None:
        """Open this cluster's checkpoint and its backups of other clusters' experts. Return an error message or None.

        Sources that have an older fallback are verified now. A donor's checkpoint is verified as it is sent.
        """
        own: list[Path] = []
        backups: dict[str, list[Path]] = {}
        if error := self._try_on_rank_zero(self._find_sources, own, backups):
            return error
        own, backups = self._fabric.cluster_broadcast((own, backups))
        self._earlier = self._first_intact(own)
        self._backups = {
            name: found for name, paths in backups.items() if (found := self._first_intact(paths))
        }
        return self._try_on_all_ranks(self._open_own)

    def _find_sources(self, own: list[Path], backups: dict[str, list[Path]]) -> None:
        """Fill in this cluster's older checkpoints and the backups by owner, each in order of preference."""
        if self._is_receiver:
            self._checkpointer.lock()
            shutil.rmtree(self._partial, ignore_errors=True)
            if self._earlier_path is not None:
                saved = [checkpoint_path(self._directory, step) for step in saved_steps(self._directory)]
                own += [path for path in reversed(saved) if path.name <= self._earlier_path.name]
        for cluster, name in enumerate(self._fabric.names):
            gone = cluster not in self._fabric.present
            if cluster in self._receivers or gone:
                backups[name] = backup_paths(self._directory, name, gone=gone)
        for name in self._change.retired if self._change is not None else ():
            backups[name] = retired_expert_paths(self._directory, name, self._step)

    def _first_intact(self, paths: Sequence[Path]) -> Checkpoint | None:
        """Return the first intact checkpoint. The ranks of this cluster divide the verification among themselves."""
        opened: dict[Path, Checkpoint] = {}

        def verify(path: Path) -> None:
            opened[path] = Checkpoint(path)
            opened[path].verify(self._fabric.local_rank, self._fabric.local_ranks)

        for path in paths:
            if not (error := self._try_on_all_ranks(verify, path)):
                return opened[path]
            if self._is_rank_zero:
                log.warning("%s", error)
        return None

    def _open_own(self) -> None:
        if self._earlier is not None:
            self._checkpointer.validate(self._earlier, any_placement=True)
        elif self._is_donor and not self._is_receiver:
            self._checkpoint = Checkpoint(checkpoint_path(self._directory, self._step))
            self._checkpointer.validate(self._checkpoint)

    def _transfer(self, index: int, donation: Donation) -> str | None:
        """Send the state that one cluster supplies to another; return an error message or None."""
        serialize, timeout_s = partial(self._serialize, donation), self._config.fabric.load_timeout_s
        inbox = self._inbox(index, donation)
        return transfer(self._fabric, donation.donor, donation.receiver, serialize, inbox, timeout_s)

    def _serialize(self, donation: Donation, share: tuple[int, int]) -> Iterator[torch.Tensor]:
        owner = donation.backup_of
        source = self._backups[owner] if owner else self._checkpoint or self._earlier
        assert source is not None
        local = donation.first and self._keeps_inner_steps(donation.donor, donation.receiver)
        return serialize_checkpoint(source, donation.names, buffers=donation.first, local=local, share=share)

    def _keeps_inner_steps(self, donor: int, receiver: int) -> bool:
        """Return whether a restored cluster keeps its training progress since the last outer step.

        `receiver` is the cluster being restored, and `donor` is the cluster that supplies the checkpoint. The progress
        is kept only if they are the same cluster. Under asynchronous sync it is always dropped, because the parameter
        server may already have received that progress.
        """
        return donor == receiver and not self._config.sync.is_asynchronous

    def _inbox(self, index: int, donation: Donation) -> Inbox:
        donor, owner = self._fabric.names[donation.donor], donation.backup_of
        inbox = Inbox(self._partial, f"{donor}-{owner}" if owner else donor, self._fabric.local_rank)
        if donation.receiver == self._fabric.cluster:
            self._inboxes[index] = inbox
        return inbox

    def _copy_own(self, donations: Sequence[Donation]) -> None:
        """Copy this rank's share of the parameters that are already on this cluster's disk."""
        fabric = self._fabric
        for index, donation in enumerate(donations):
            if donation.donor == donation.receiver == fabric.cluster:
                with contextlib.closing(self._inbox(index, donation)) as inbox:
                    for message in self._serialize(donation, (fabric.local_rank, fabric.local_ranks)):
                        inbox.take(message)

    def _assemble(self, donations: Sequence[Donation]) -> str | None:
        """Write the manifest for the files of all ranks; return an error message or None."""
        written = [file for inbox in self._inboxes.values() for file in inbox.files]
        files = [file for part in self._fabric.cluster_gather(written) for file in part]
        return self._try_on_rank_zero(self._seal, donations[min(self._inboxes)].donor, files)

    def _seal(self, first_donor: int, files: list[dict[str, Any]]) -> None:
        manifest = self._merge_manifests(first_donor)
        if self._change is not None:
            manifest = self._change.apply(manifest)
        if self._earlier is not None and self._earlier.manifest.user_state:
            manifest = replace(manifest, user_state=self._earlier.manifest.user_state)
            files.append(
                write_rank_file(self._partial / "user_state.safetensors", self._earlier.tensors(USER))
            )
        seal(self._directory, manifest, files)

    def _merge_manifests(self, donor: int) -> Manifest:
        """Build the manifest of the restored checkpoint.

        The parameters may come from several source checkpoints, whose manifests are merged. The training progress and
        the sync state are taken from the first source, which is on cluster `donor`.
        """
        parts = [self._inboxes[index].manifest() for index in sorted(self._inboxes)]
        state, names, this = self._checkpointer.state, self._fabric.names, self._fabric.cluster
        first, layers = parts[0], state.info.pipeline_layers
        consumed = first.consumed
        if donor != this:
            batches = self._config.batches(self._config.fleet())
            consumed = first.progress().position_of(
                names[this], share=batches[this], own_share=batches[donor]
            )
        sync = first.sync if self._keeps_inner_steps(donor, this) else without_local_progress(first.sync)
        if _replicated(first.placement) != _replicated(state.placement):
            sync = with_new_expert_groups(sync, len(state.sync.layout.groups) - 1)
        # Parameters that a different optimizer saved start with fresh moments.
        with_moments = [part for part in parts if part.optimizer == first.optimizer]
        return replace(
            first,
            step=self._step,
            cluster=names[this],
            consumed=consumed,
            data=state.data_fingerprint,
            placement=state.placement,
            sizes={name: size for part in parts for name, size in part.sizes.items()},
            steps={name: count for part in with_moments for name, count in part.steps.items()},
            shapes={name: shape for part in parts for name, shape in part.shapes.items()},
            sync=sync,
            data_split=self._checkpointer.data_split,
            absent=[name for name in names if name not in layers] if layers else first.absent,
            chain=layers,
        )


def _contents(checkpoint: Checkpoint) -> Contents:
    is_backup = checkpoint.path.parent.parent.parent.name == BACKUPS
    return Contents(checkpoint.manifest.step, frozenset(checkpoint.names(WEIGHT)), is_backup)


def _replicated(placement: Placement) -> list[list[tuple[int, int]]]:
    """Group the replicated experts by the set of clusters that hold them.

    Each group is a list of (layer, expert) pairs. Groups are sorted by their cluster indices, which is also the order
    that the sync strategy uses.
    """
    groups: dict[tuple[int, ...], list[tuple[int, int]]] = {}
    for layer in placement.layers:
        for expert in range(placement.num_experts):
            groups.setdefault(placement.holders(layer, expert), []).append((layer, expert))
    return [groups[holders] for holders in sorted(groups) if len(holders) > 1]
