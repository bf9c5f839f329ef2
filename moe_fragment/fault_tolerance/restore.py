"""Shared code for resuming a run and for rejoining a running fleet.

A cluster that lacks the required checkpoint first rebuilds it from the other clusters. After loading, the clusters
confirm to each other that training can start.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import lru_cache
from pathlib import Path
from typing import Any, Protocol

import torch

from moe_fragment.catalog.assignment import Fleet
from moe_fragment.catalog.disk import SET_ASIDE
from moe_fragment.catalog.lost_experts import describe_loss, lost_clusters
from moe_fragment.catalog.parts import layout_of
from moe_fragment.catalog.pieces import Catalog, Piece
from moe_fragment.catalog.restore import Plan, RestoreError
from moe_fragment.checkpoint.canonical_state import WEIGHT, restore
from moe_fragment.checkpoint.checkpointer import Checkpointer
from moe_fragment.checkpoint.format import Checkpoint
from moe_fragment.checkpoint.progress import Progress
from moe_fragment.fabric import FleetConfigError, FleetError
from moe_fragment.fault_tolerance.donors import initial_piece
from moe_fragment.fault_tolerance.fleet_catalog import FleetCatalog
from moe_fragment.fault_tolerance.peer_restore import PeerRestore
from moe_fragment.fault_tolerance.start_agreement import gather_or_raise, try_on_cluster, vote
from moe_fragment.fault_tolerance.storage import Storage
from moe_fragment.fault_tolerance.topology_change import TopologyChange
from moe_fragment.fault_tolerance.transaction import CheckpointTransaction
from moe_fragment.observe.expert_age import describe_age
from moe_fragment.observe.layout import PEER_RESTORED
from moe_fragment.run_directory import (
    DOWNLOADS,
    DamagedError,
    checkpoint_path,
    partial_path,
    read_manifest,
)
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.sync.replicas import trunk_checksum
from moe_fragment.sync.state import OUTER


class StartListener(Protocol):
    """Hooks that validate and log the start of training.

    The hooks run on every rank. Their `resumed_step` argument is the step of the loaded checkpoint, or None for a new
    run.
    """

    def check_start(self, resumed_step: int | None) -> None:
        """Validate the run before training starts. Raising an error here aborts the start on all clusters."""

    def check_progress(self, progress: Progress) -> None:
        """Like `check_start`, for the length and data of the run whose checkpoint has been loaded."""

    def post_start(self, resumed_step: int | None) -> None:
        """Open the run log, after all clusters have accepted the start."""

    def post_commit(self, step: int, catalog: Catalog) -> None:
        """Begin to upload, once this cluster has recorded the start. `catalog` has the damage that was found."""

    def log_event(self, kind: str, message: str, step: int, **fields: Any) -> None:
        """Add an entry to the event log."""


class Restorer:
    """Base class that restores the training state when a cluster resumes a run or rejoins the fleet.

    Methods are collective over the fleet unless noted.
    """

    def __init__(self, config: FleetConfig, checkpointer: Checkpointer, listener: StartListener) -> None:
        self._config = config
        self._checkpointer = checkpointer
        self._listener = listener
        self._fabric = checkpointer.fabric
        self._state = checkpointer.state
        self._directory = checkpointer.directory
        self._clusters = self._fabric.names
        self._trains_experts = bool(self._state.shards.sizes(experts=True))  # frozen experts cannot be stale
        self._name = self._clusters[self._fabric.cluster]
        self._storage = Storage(self._directory, config.remote_storage_path, config.fabric.join_timeout_s)
        self._catalog = FleetCatalog(self._fabric, self._storage, config.fabric.load_timeout_s)
        self._transaction = CheckpointTransaction(self._directory)
        self._opened: dict[str, Checkpoint] = {}
        """The pieces that this cluster has verified, by key."""
        self._progress = Progress()
        self._events: list[tuple[str, str]] = []
        """The (kind, message) pairs to log once the run log is open."""
        self._experts_step: int | None = None
        self._peer_steps: dict[int, int] = {}
        """The older step from which each other cluster has just restored its experts."""
        self._loaded: tuple[str, Progress, list[tuple[str, str]]] | None = None
        """The digest, progress and warnings of the checkpoint whose state this rank holds."""

    def _loading(self) -> AbstractContextManager[None]:
        """Keep the other clusters from timing out while this one reads a checkpoint. Not collective."""
        return self._fabric.busy(self._config.fabric.load_timeout_s, loading=True)

    def _all_gather(self, key: str, value: Any, default: Any) -> list[Any]:
        """Return every cluster's `value`, with `default` for the clusters that are absent."""
        values = dict(zip(self._fabric.present, self._fabric.gather(key, value), strict=True))
        return [values.get(cluster, default) for cluster in self._fabric.all_clusters]

    def _describe_fleet(self, receivers: Sequence[int]) -> Fleet:
        """Describe the fleet for a plan that restores the clusters `receivers`. Not collective."""
        state = self._state
        names = [self._clusters[cluster] for cluster in receivers]
        return Fleet(
            clusters=tuple(self._clusters),
            needs={name: state.parts_of([name]) for name in names},
            layout=layout_of(state.placement, state.info.pipeline_layers),
            base=state.base_fingerprint,
            is_pipeline=bool(state.info.pipeline_layers),
        )

    def _settle(self, make_plan: Callable[[Catalog], Plan]) -> Plan:
        """Return a plan whose pieces are downloaded and intact."""
        try:
            return self._catalog.settle(make_plan, self._open)
        except (
            RestoreError
        ) as error:  # not bad input: a restart succeeds once the missing cluster or disk is back
            raise FleetError(str(error)) from None

    def _open(self, plan: Plan, piece: Piece, path: Path) -> None:
        if piece.key in self._opened:
            return
        if not path.exists():
            raise DamagedError(f"{path}: has just been deleted")
        checkpoint = Checkpoint(path)
        self._checkpointer.validate(checkpoint, as_source=True)
        self._verify(plan, piece, path)
        self._opened[piece.key] = checkpoint

    def _verify(self, plan: Plan, piece: Piece, path: Path) -> None:
        """Verify this rank's share of a piece. Not collective."""
        Checkpoint(path).verify(self._fabric.local_rank, self._fabric.local_ranks)

    def _supply_initial_experts(self, plan: Plan) -> None:
        """Provide the experts of which `plan` has no copy, if this cluster holds any. Collective over the cluster."""
        assert plan.state is not None
        assignment = plan.assignments.get(self._name)
        if assignment is None or not assignment.initial:
            return
        lost = lost_clusters(self._catalog.catalog, plan.state, [self._name])
        if refused := [name for name in lost if name not in self._config.placement.reset_experts]:
            raise FleetConfigError(describe_loss(refused))
        self._save_initial_weights()

    def _save_initial_weights(self) -> None:
        """Write the initial weights to a temporary checkpoint, as a source of experts. Collective over the cluster."""
        with self._loading():
            self._initialize()
            path = self._checkpointer.save_temporary(self._directory / DOWNLOADS / "initial")
        self._opened[initial_piece(self._name).key] = Checkpoint(path)

    def _initialize(self) -> None:
        """Load the initial weights if the model was built without them. Collective over the cluster."""
        state = self._state
        if state.info.skipped_weights is None:
            return
        self._loaded = None
        initial = lru_cache(maxsize=1)(state.info.skipped_weights.read)

        def read(kind: str, name: str, offset: int, size: int) -> torch.Tensor:
            return initial(name)[offset : offset + size] if kind in (WEIGHT, OUTER) else torch.zeros(size)

        def load(sync: Mapping[str, Any]) -> None:
            restore(state.shards, read, {}, moments=False)
            state.sync.load_state_dict(sync, read, lambda kind, _: kind == OUTER)

        self._fabric.run_on_all_ranks(load, state.sync.state_dict())
        state.shards.publish_masters()

    def _prepare_checkpoint(self, plan: Plan, change: TopologyChange | None = None) -> Path | None:
        """Rebuild the checkpoints that no cluster can load as they are, and return the directory of this cluster's.

        A cluster that only supplies others returns None. An entry about a rebuild is queued for the event log.
        """
        assert plan.state is not None
        assignment = plan.assignments.get(self._name)
        if any(other.initial for other in plan.assignments.values()):
            gather_or_raise(self._fabric, "initial weights", self._supply_initial_experts, plan)
        if not all(other.is_direct for other in plan.assignments.values()):
            restore = PeerRestore(self._config, self._checkpointer, plan, self._opened, change)
            if message := restore.run():
                self._events.append(("healed", message))
            self._experts_step = restore.experts_step
            self._peer_steps = restore.peer_steps
        self._opened = {}
        if assignment is None:
            return None
        if assignment.is_direct:
            return self._storage.path_of(assignment.sources[0].piece)
        return partial_path(self._directory, plan.state.step)

    def _arrange(self, step: int, checkpoint: Path | None) -> None:
        """Move `checkpoint` into place, and later ones aside. Collective over the cluster."""
        catalog = self._catalog.catalog
        identity = self._checkpointer.identity
        moved = self._catalog.on_first_rank(
            lambda: self._transaction.apply(catalog, identity, step, checkpoint)
        )
        if moved:
            steps = ", ".join(str(piece.step) for piece in moved)
            self._events.append(
                (SET_ASIDE, f"moved the checkpoint of step {steps} to {self._directory / SET_ASIDE}")
            )

    def _commit(self, step: int) -> None:
        """Make the start final on this cluster. Collective over the cluster."""
        identity = self._checkpointer.identity
        is_complete = len(self._fabric.present) == len(self._clusters)
        self._catalog.on_first_rank(lambda: self._transaction.commit(identity, is_fleet_complete=is_complete))
        self._catalog.on_first_rank(self._storage.discard_downloads)
        self._listener.post_commit(step, self._catalog.catalog)

    def _start_from(self, step: int | None, checkpoint: Path | None) -> Progress:
        """Load `checkpoint`, which is of `step`, and return the training progress. Both are None for a new run.

        After loading, all clusters must confirm that they can start training. Only then is the run log opened.
        """
        with self._loading():
            if step is None:
                self._initialize()
            error = try_on_cluster(self._fabric, self._arrange, step or 0, checkpoint)
            error = error or try_on_cluster(self._fabric, self._load_and_check, step)
        if refusal := self._compare(error, fresh=step is None):
            self._catalog.on_first_rank(self._transaction.roll_back)
            self._fabric.gather("rollback", None)  # a launch ends all clusters as soon as one exits
            raise refusal
        error = try_on_cluster(self._fabric, self._listener.post_start, step)
        if refusal := vote(self._fabric, "log status", error, {}):
            raise refusal
        self._commit(step or 0)
        self._checkpointer.protected.common = step
        self._log_events()
        if step is not None:
            self._state.shards.publish_masters()
        self._state.sync.start(self._progress.step)
        return self._progress

    def _confirm_start(self) -> None:
        """Confirm to rejoining clusters that training can continue.

        Clusters that are already training call this method while the rejoining clusters call `_start_from`. It raises
        if any cluster reports an error or the clusters' replicated state differs.
        """
        if refusal := self._compare(None):
            self._fabric.gather("rollback", None)
            raise refusal
        if refusal := vote(self._fabric, "log status", None, {}):
            raise refusal

    def _compare(self, error: Exception | None, *, fresh: bool = False) -> Exception | None:
        """Check with the other clusters that training can start.

        `error` is this cluster's startup error, if any. Return an exception if any cluster has an error or the
        clusters' replicated state differs, and None otherwise. Set `fresh` for a new run, so that the initial trunk
        weights are compared too.
        """
        fingerprint = self._state.sync.fingerprint()
        if fresh and "trunk" not in fingerprint and not self._state.info.pipeline_layers:
            fingerprint["trunk"] = trunk_checksum(self._state.shards, self._fabric)
        return vote(self._fabric, "begin", error, fingerprint)

    def _load(self, path: Path) -> tuple[Progress, list[tuple[str, str]]]:
        """Load this rank's part of a checkpoint, unless it holds that state already. Not collective."""
        if self._loaded is None or self._loaded[0] != read_manifest(path)[1]:
            checkpoint = Checkpoint(path)
            self._loaded = None
            self._loaded = (checkpoint.digest, *self._checkpointer.load(checkpoint))
        return self._loaded[1:]

    def _load_and_check(self, step: int | None) -> None:
        """Load the checkpoint of `step` and check that training can start from it.

        Nothing is loaded if `step` is None. This method is not collective and may raise on a single rank.
        """
        if step is not None:
            self._progress, events = self._load(checkpoint_path(self._directory, step))
            self._checkpointer.load_registered()
            self._events += events
        self._listener.check_start(step)
        if step is not None:
            self._listener.check_progress(self._progress)

    def _log_peer_restores(self, step: int) -> None:
        """Log which other clusters restored their experts from a checkpoint older than `step`.

        The entries go to this cluster's event log, because the other clusters' logs may not be accessible from here.
        """
        for cluster, restored in self._peer_steps.items():
            name = self._clusters[cluster]
            message = (
                f"cluster {name} continues after step {step}; its oldest experts {describe_age(restored)}"
            )
            self._listener.log_event(PEER_RESTORED, message, step, cluster=name, experts_step=restored)

    def _log_events(self) -> None:
        step = self._progress.step
        self._log_peer_restores(step)
        stale = {} if self._experts_step is None else {"experts_step": self._experts_step}
        for kind, message in self._events:
            self._listener.log_event(kind, message, step, **(stale if kind == "healed" else {}))
        for name, saved in self._checkpointer.restored_steps.items():
            if saved != step:
                source = f"was restored from step {saved}" if saved else "keeps its initial value"
                message = f"the registered state {name!r} has no usable copy from step {step} and {source}"
                self._listener.log_event("user_state", message, step)
