"""Rebuilds a cluster's checkpoint from its peers after a lost disk, an absence or a change of placement or topology.

The receiver gets an ordinary checkpoint, so the sending cluster may be sharded differently. The checkpoint holds
weights, optimizer state, buffers and sync state. Under DiLoCo the receiver starts from the global weights with a token
count of zero. Its error-feedback residual is reset, it keeps its own RNG seed, and its data loader skips to the
expected position. Parameters that no peer holds, such as unreplicated experts, come from its own older checkpoint or an
expert backup. A receiver that has saved the step itself keeps its inner steps and its residual.

When experts move, one cluster may need what another gives up. No old checkpoint is therefore replaced before all new
ones are complete, or deleted before all clusters accept the start (`start_agreement.py`). After an interruption, all
clusters can use either the old checkpoints or the new ones. Clusters that had none commit last, as they cannot go back.

The transfer is JSON and safetensors on the first rail, counted as `heal` traffic.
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
    """Builds a checkpoint of `step` on each of the `receivers` from the checkpoints of all present clusters.

    Peers wait up to `fabric.load_timeout` while a cluster verifies or assembles files. Transfers have no time limit.

    Args:
        earlier: a receiver's checkpoint of an earlier step or expert placement. It supplies the experts that no
            other cluster holds and the objects that the user registered for checkpointing.
        is_donor: whether this cluster has saved `step`, which asynchronous sync does not ensure. Ignored on receivers.
        change: the topology change that the new checkpoints carry out, if any.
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
        """Rebuild the checkpoints and return a log message (empty if only sending). Collective over the fleet.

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
        """Rename the rebuilt checkpoints to their final paths.

        Clusters that already have a checkpoint of this step go first, because only they can undo the rename.
        """
        can_roll_back = self._earlier_path is not None and step_of(self._earlier_path) == self._step
        for phase in (True, False):
            error = None
            if self._is_receiver and can_roll_back is phase:
                error = self._try_on_rank_zero(promote_checkpoint, self._directory, self._step)
            self._raise_root_cause(self._all_gather(f"healed {phase}", error))

    def _describe(self, donations: Sequence[Donation], unit: str) -> str:
        """Describe where this cluster's new checkpoint came from. `unit` is "experts" or "layers"."""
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
        """All-gather `value` across the present clusters and return the results by cluster index."""
        return dict(zip(self._fabric.present, self._fabric.gather(key, value), strict=True))

    def _try_on_rank_zero(self, function: Callable[..., None], *arguments: Any) -> str | None:
        """Call `function` on rank 0 and return its error message, because raising would leave the peers waiting."""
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
        """Open and verify the local checkpoint and the expert backups that this cluster can contribute."""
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
        """Return whether the receiver keeps its local weights. Asynchronous ones may be part of an unanswered push."""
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
        """Build this cluster's checkpoint manifest from those of the clusters that supplied its parameters.

        The training progress and sync state come from the first of them.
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
    """Return the (layer, expert) pairs in each group of replicated experts, in the order of the sync's groups."""
    groups: dict[tuple[int, ...], list[tuple[int, int]]] = {}
    for layer in placement.layers:
        for expert in range(placement.num_experts):
            groups.setdefault(placement.holders(layer, expert), []).append((layer, expert))
    return [groups[holders] for holders in sorted(groups) if len(holders) > 1]
