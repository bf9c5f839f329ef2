"""Rebuilds a cluster's checkpoint from the checkpoints of other clusters.

This is needed after a lost disk, an outage, or a change of the expert placement or topology. The result is an ordinary
checkpoint with weights, optimizer state, buffers and sync state, so sender and receiver may be sharded differently.
The catalog's plan says where each parameter comes from.

Under DiLoCo, the restored cluster starts from the global weights. Its count of tokens since the last outer step is
reset, and so is the codec's error-feedback residual. The exception is a cluster that has its own checkpoint of the same
step: it keeps its local progress and residual. Every restored cluster keeps its own RNG seed. The samples of
dropped local steps are trained again.

When experts move, one cluster's old checkpoint may hold experts that another cluster needs. Old checkpoints are
therefore deleted only after all clusters have loaded their new ones and agreed to start (`transaction.py`).

The data is streamed over all rails (`rail_transfer.py`). Traffic statistics list it under `heal`.
"""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import torch

from moe_fragment.catalog.pieces import Kind
from moe_fragment.catalog.restore import Plan
from moe_fragment.checkpoint.canonical_state import WEIGHT
from moe_fragment.checkpoint.checkpointer import Checkpointer
from moe_fragment.checkpoint.format import (
    Checkpoint,
    Manifest,
    partial_path,
    seal,
)
from moe_fragment.checkpoint.rank_file import write_rank_file
from moe_fragment.checkpoint.user_state import USER
from moe_fragment.fabric import FleetError
from moe_fragment.fault_tolerance.checkpoint_transport import Inbox, serialize_checkpoint
from moe_fragment.fault_tolerance.donors import Donation, plan_donations
from moe_fragment.fault_tolerance.rail_transfer import EXPECTED_ERRORS, root_cause, transfer
from moe_fragment.fault_tolerance.topology_change import TopologyChange
from moe_fragment.observe.expert_age import describe_age
from moe_fragment.placement import Placement
from moe_fragment.prose import join_names
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.sync.protocol import Rebuild


class PeerRestore:
    """Writes a checkpoint to the temporary path of each cluster that cannot load one as it is.

    Peers wait up to `fabric.load_timeout` while a cluster assembles files. Transfers have no time limit.

    Args:
        opened: the pieces of `plan` that this cluster reads, by key.
        change: a change of the fleet's topology to apply to the new checkpoints, if any.
    """

    def __init__(
        self,
        config: FleetConfig,
        checkpointer: Checkpointer,
        plan: Plan,
        opened: Mapping[str, Checkpoint],
        change: TopologyChange | None = None,
    ) -> None:
        assert plan.state is not None
        self._config = config
        self._checkpointer = checkpointer
        self._fabric = checkpointer.fabric
        self._plan = plan
        self._opened = opened
        self._change = change
        self._state = plan.state
        self._step = plan.state.step
        self._directory = checkpointer.directory
        self._partial = partial_path(checkpointer.directory, self._step)
        self._name = self._fabric.names[self._fabric.cluster]
        self._is_rank_zero = self._fabric.local_rank == 0
        self._is_receiver = self._name in plan.assignments and not plan.assignments[self._name].is_direct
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
        if self._is_receiver and self._is_rank_zero:
            with self._fabric.busy(self._config.fabric.load_timeout_s):
                shutil.rmtree(self._partial, ignore_errors=True)
        donations = self._plan_donations()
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
        for donation in sorted(donations, key=lambda donation: -donation.piece.step):
            if donation.receiver != self._fabric.cluster and donation.piece.step < self._step:
                self.peer_steps[donation.receiver] = donation.piece.step
        return self._describe(incoming) if self._is_receiver else ""

    def _plan_donations(self) -> list[Donation]:
        own = {
            "needs": [*self._checkpointer.state.shards.canonical_sizes] if self._is_receiver else None,
            "stored": {key: checkpoint.names(WEIGHT) for key, checkpoint in self._opened.items()},
        }
        needs = {}
        stored = {}
        for cluster, report in self._all_gather("heal", own).items():
            stored.update(report["stored"])
            if report["needs"] is not None:
                needs[self._fabric.names[cluster]] = report["needs"]
        return plan_donations(self._plan, self._fabric.names, needs, stored)

    def _describe(self, donations: Sequence[Donation]) -> str:
        """Return a log message that says which clusters and steps this cluster was restored from."""
        assert self._plan.state is not None
        unit = "layers" if self._checkpointer.state.info.pipeline_layers else "experts"
        pieces = [donation.piece for donation in donations]
        current = [piece for piece in pieces if piece.step == self._step and piece.kind is not Kind.BACKUP]
        stale = [piece for piece in pieces if piece not in current]
        donors = join_names(piece.cluster for piece in current if piece.cluster != self._name)
        if not current:
            message = f"resumed from step {self._step}"
        elif current[0].cluster == self._name:
            message = f"was assigned different {unit} at step {self._step}"
            message += f", some of them from cluster {donors}" if donors else ""
        else:
            message = f"restored step {self._step} from cluster {donors}"
        if stale:
            self.experts_step = min(piece.step for piece in stale)
        elif not any(piece.cluster == self._name for piece in self._plan.state.copies):
            message = f"had no checkpoint and {message}"
        for piece in stale:
            whose = f"its own {unit}" if piece.cluster == self._name else f"the {unit} of {piece.cluster}"
            message += f"; {whose} {describe_age(piece.step)}"
            if piece.host not in ("", piece.cluster):
                message += f" (backup on cluster {piece.host})"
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

    def _transfer(self, index: int, donation: Donation) -> str | None:
        """Send the state that one cluster supplies to another; return an error message or None."""
        serialize = partial(self._serialize, donation)
        timeout_s = self._config.fabric.load_timeout_s
        inbox = self._inbox(index, donation)
        return transfer(self._fabric, donation.donor, donation.receiver, serialize, inbox, timeout_s)

    def _serialize(self, donation: Donation, share: tuple[int, int]) -> Iterator[torch.Tensor]:
        source = self._opened[donation.piece.key]
        local = donation.first and self._keeps_inner_steps(donation)
        return serialize_checkpoint(source, donation.names, buffers=donation.first, local=local, share=share)

    def _keeps_inner_steps(self, donation: Donation) -> bool:
        """Return whether a restored cluster keeps its training progress since the last outer step.

        It does if the trunk comes from its own checkpoint, and the strategy allows it.
        """
        is_own = donation.piece.cluster == self._fabric.names[donation.receiver]
        return is_own and donation.piece.has_trunk and self._checkpointer.state.sync.resumes_local_progress

    def _inbox(self, index: int, donation: Donation) -> Inbox:
        inbox = Inbox(self._partial, f"{donation.piece.cluster}-{index}", self._fabric.local_rank)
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
        return self._try_on_rank_zero(self._seal, donations[min(self._inboxes)], files)

    def _seal(self, first: Donation, files: list[dict[str, Any]]) -> None:
        manifest = self._merge_manifests(first)
        if self._change is not None:
            manifest = self._change.apply(manifest)
        if (piece := self._plan.assignments[self._name].user_state) is not None:
            earlier = self._opened[piece.key]
            manifest = replace(manifest, user_state=earlier.manifest.user_state)
            files.append(write_rank_file(self._partial / "user_state.safetensors", earlier.tensors(USER)))
        seal(self._directory, manifest, files)

    def _merge_manifests(self, donation: Donation) -> Manifest:
        """Build the manifest of the restored checkpoint.

        The parameters may come from several source checkpoints, whose manifests are merged. The training progress and
        the sync state are taken from the first source, `donation`.
        """
        parts = [self._inboxes[index].manifest() for index in sorted(self._inboxes)]
        state = self._checkpointer.state
        names = self._fabric.names
        this = self._fabric.cluster
        first = parts[0]
        layers = state.info.pipeline_layers
        consumed = first.consumed
        if first.cluster != self._name:
            donor = names.index(first.cluster) if first.cluster in names else this
            batches = self._config.batches(self._config.fleet())
            consumed = first.progress().position_of(
                names[this], share=batches[this], own_share=batches[donor]
            )
        rebuild = Rebuild(
            drops_local_progress=not self._keeps_inner_steps(donation),
            has_new_groups=_replicated(first.placement) != _replicated(state.placement),
            former_clusters=None if self._change is None else self._change.record["before"],
        )
        data_state = first.progress().data_state
        if rebuild.drops_local_progress:
            data_state["local"] = None
        # Parameters that a different optimizer saved start with fresh moments.
        with_moments = [part for part in parts if part.optimizer == first.optimizer]
        is_evaluated = self._plan.assignments[self._name].keeps_evaluation(self._state)
        return replace(
            first,
            evaluation=first.evaluation if is_evaluated else None,
            step=self._step,
            cluster=names[this],
            consumed=consumed,
            data=state.data_fingerprint,
            placement=state.placement,
            sizes={name: size for part in parts for name, size in part.sizes.items()},
            steps={name: count for part in with_moments for name, count in part.steps.items()},
            shapes={name: shape for part in parts for name, shape in part.shapes.items()},
            sync=state.sync.adapt_state_dict(first.sync, rebuild),
            data_split=self._checkpointer.data_split,
            data_state=data_state,
            absent=[name for name in names if name not in layers] if layers else first.absent,
            chain=layers,
            identity=self._checkpointer.identity,
        )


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
