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

Files are sent as JSON and safetensors over the first rail. Traffic statistics list them under `heal`.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from moe_fragment.checkpoint.canonical_state import WEIGHT
from moe_fragment.checkpoint.checkpointer import Checkpointer
from moe_fragment.checkpoint.format import (
    Checkpoint,
    Manifest,
    checkpoint_path,
    first_intact,
    partial_path,
    saved_steps,
    seal,
)
from moe_fragment.checkpoint.retention import promote_checkpoint
from moe_fragment.checkpoint.safetensors_writer import save_file
from moe_fragment.checkpoint.user_state import USER
from moe_fragment.fabric import FleetError
from moe_fragment.fault_tolerance.checkpoint_transport import Inbox, serialize_checkpoint, split_chunks
from moe_fragment.fault_tolerance.donors import Contents, Donation, Inventory, plan_donations
from moe_fragment.fault_tolerance.expert_backup import BACKUPS, latest_backup
from moe_fragment.fault_tolerance.handover import retired_experts
from moe_fragment.fault_tolerance.rail_transfer import EXPECTED_ERRORS, root_cause, transfer
from moe_fragment.fault_tolerance.topology_change import TopologyChange
from moe_fragment.placement import Placement
from moe_fragment.run_directory import step_of
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.sync.saved_state import with_new_expert_groups
from moe_fragment.sync.strategies import without_local_progress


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
        self._inboxes: list[Inbox] = []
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
        state, error = self._checkpointer.state, self._try_on_rank_zero(self._open)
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
            for donation in donations:
                if donation.donor != donation.receiver:
                    error = error or self._transfer(donation)
            incoming = [donation for donation in donations if donation.receiver == self._fabric.cluster]
            error = error or self._try_on_rank_zero(self._assemble, incoming)
            errors = self._all_gather("received", error)
            if any(errors.values()):
                self._abort()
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

    def _try_on_rank_zero(self, function: Callable[..., None], *arguments: Any) -> str | None:
        """Call `function` on this cluster's rank 0, and return an error message if the call fails.

        The error is not raised, because the other clusters would be left waiting. The result is None on success and on
        all other ranks.
        """
        if not self._is_rank_zero:
            return None
        try:
            with self._fabric.busy(self._config.fabric.load_timeout_s, loading=True):
                function(*arguments)
        except EXPECTED_ERRORS as error:
            return str(error)
        return None

    def _raise_root_cause(self, errors: Mapping[int, str | None]) -> None:
        """Raise if any cluster reported an error. Report the original failure, not a transfer that it interrupted."""
        if cause := root_cause(errors):
            raise FleetError(f"cluster {self._fabric.names[cause[0]]} cannot start: {cause[1]}")

    def _open(self) -> None:
        """Open and verify this cluster's checkpoint and its backups of other clusters' experts.

        These files are the sources from which checkpoints will be rebuilt.
        """
        if self._is_receiver:
            self._checkpointer.lock()
            shutil.rmtree(self._partial, ignore_errors=True)
            if self._earlier_path is not None:
                # Fall back to an older checkpoint if this one is corrupt.
                saved = [
                    checkpoint_path(self._directory, step) for step in reversed(saved_steps(self._directory))
                ]
                self._earlier = first_intact(path for path in saved if path.name <= self._earlier_path.name)
                if self._earlier is not None:
                    self._checkpointer.validate(self._earlier, any_placement=True)
        elif self._is_donor:
            self._checkpoint = Checkpoint(checkpoint_path(self._directory, self._step))
            self._checkpointer.validate(self._checkpoint)
            self._checkpoint.verify()
        for cluster, name in enumerate(self._fabric.names):
            gone = cluster not in self._fabric.present
            if cluster in self._receivers or gone:
                backup = latest_backup(self._directory, name, gone=gone)
                if backup is not None:
                    self._backups[name] = backup
        for name in self._change.retired if self._change is not None else ():
            if (backup := retired_experts(self._directory, name, self._step)) is not None:
                self._backups[name] = backup

    def _transfer(self, donation: Donation) -> str | None:
        """Send the checkpoint files that one cluster supplies to another; return an error message or None."""
        receiver, donor = donation.receiver, donation.donor
        files: Iterator[bytes] | None = None
        inbox: Inbox | None = None
        if self._is_rank_zero and self._fabric.cluster == donor:
            files = self._serialize(donation)
        elif self._is_rank_zero and self._fabric.cluster == receiver:
            self._inboxes.append(inbox := self._inbox(donation))
        return transfer(self._fabric, donor, receiver, files, inbox)

    def _serialize(self, donation: Donation) -> Iterator[bytes]:
        owner = donation.backup_of
        source = self._backups[owner] if owner else self._checkpoint or self._earlier
        assert source is not None
        local = donation.first and self._keeps_inner_steps(donation.donor, donation.receiver)
        return serialize_checkpoint(source, donation.names, buffers=donation.first, local=local)

    def _keeps_inner_steps(self, donor: int, receiver: int) -> bool:
        """Return whether a restored cluster keeps its training progress since the last outer step.

        `receiver` is the cluster being restored, and `donor` is the cluster that supplies the checkpoint. The progress
        is kept only if they are the same cluster. Under asynchronous sync it is always dropped, because the parameter
        server may already have received that progress.
        """
        return donor == receiver and not self._config.sync.is_asynchronous

    def _inbox(self, donation: Donation) -> Inbox:
        donor, owner = self._fabric.names[donation.donor], donation.backup_of
        return Inbox(self._partial, f"{donor}-{owner}" if owner else donor, donation.donor)

    def _assemble(self, donations: Sequence[Donation]) -> None:
        if not self._is_receiver:
            return
        for donation in donations:
            if donation.donor == donation.receiver:
                inbox = self._inbox(donation)
                self._inboxes.insert(0 if donation.first else len(self._inboxes), inbox)
                for file in self._serialize(donation):
                    for chunk in split_chunks(file):
                        inbox.take(chunk)
                inbox.close()
        manifest, paths = self._merge_manifests(), [path for inbox in self._inboxes for path in inbox.paths]
        if self._change is not None:
            manifest = self._change.apply(manifest)
        if self._earlier is not None and self._earlier.manifest.user_state:
            manifest = replace(manifest, user_state=self._earlier.manifest.user_state)
            paths.append(self._partial / "user_state.safetensors")
            save_file(self._earlier.tensors(USER), paths[-1])
        seal(self._directory, manifest, paths)

    def _merge_manifests(self) -> Manifest:
        """Build the manifest of the restored checkpoint.

        The parameters may come from several source checkpoints, whose manifests are merged. The training progress and
        the sync state are taken from the first source.
        """
        parts = [
            Manifest.from_json(inbox.header["manifest"], f"from {inbox.name}") for inbox in self._inboxes
        ]
        state, names, this = self._checkpointer.state, self._fabric.names, self._fabric.cluster
        first, donor, layers = parts[0], self._inboxes[0].donor, state.info.pipeline_layers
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

    def _abort(self) -> None:
        for inbox in self._inboxes:
            inbox.close()
        if self._is_rank_zero and self._is_receiver:
            shutil.rmtree(self._partial, ignore_errors=True)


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
