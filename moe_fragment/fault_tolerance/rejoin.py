"""Elastic rejoin: adds a cluster to a fleet that is training.

A cluster whose own checkpoint has the newest copy of its experts joins at once, and receives the current weights while
the fleet trains. Otherwise the running clusters save a checkpoint and wait while the newcomer restores from it.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from moe_fragment.catalog.disk import write_identity
from moe_fragment.catalog.manifests import IDENTITY
from moe_fragment.catalog.ownership import ForeignRunError, check_newcomer, check_ownership
from moe_fragment.catalog.pieces import Catalog, Listing, Piece
from moe_fragment.catalog.restore import Plan, describe_staleness, plan_rejoin
from moe_fragment.catalog.states import find_copies, is_newest_copy
from moe_fragment.checkpoint.checkpointer import Checkpointer
from moe_fragment.checkpoint.format import Checkpoint
from moe_fragment.checkpoint.progress import Progress
from moe_fragment.fabric import FleetError
from moe_fragment.fault_tolerance.live_state import pack_buffers, unpack_buffers
from moe_fragment.fault_tolerance.restore import Restorer, StartListener
from moe_fragment.fault_tolerance.start_agreement import try_on_cluster
from moe_fragment.run_directory import DamagedError, saved_steps
from moe_fragment.schema import ConfigError
from moe_fragment.settings.fleet import FleetConfig

log = logging.getLogger(__name__)


class Rejoin(Restorer):
    """Both sides of a rejoin: newcomers call `join` while the running clusters call `admit`."""

    def __init__(self, config: FleetConfig, checkpointer: Checkpointer, listener: StartListener) -> None:
        super().__init__(config, checkpointer, listener)
        self._catch_up = self._state.sync.catch_up
        self._bucket_listings: list[Listing] | None = None
        self._has_initial_weights = True
        self.newcomers: Sequence[int] = ()
        """The clusters that were admitted together with this one, including itself."""
        self.members: Sequence[int] = ()
        """All clusters of the quorum that admitted this one."""
        self.rollback_reason = ""
        """Why the fleet must restart from its last common checkpoint, or an empty string. Equal on all clusters."""

    def join(self) -> Progress:
        """Join the running fleet, and return the step count and data positions to continue from.

        Raise `FleetError` if the fleet does not admit this cluster.
        """
        with self._loading():
            loaded = self._preload()
        step, newcomers = self._fabric.join()
        self.newcomers = newcomers
        self.members = self._fabric.present
        self._introduce(newcomers)
        is_current = loaded is not None and self._has_newest_experts(loaded, step)
        loaded_step = loaded.step if loaded is not None and is_current else None
        if not self._start_catch_up(step, newcomers, self._progress, loaded_step):
            self._events = []
            self._start_from(step, self._restore_newcomers(step, newcomers))
            return self._progress
        assert loaded is not None
        self._state.sync.start(step)
        if loaded.step <= step:
            self._arrange(loaded.step, self._storage.path_of(loaded))
        else:
            self._arrange(step, None)
            self._checkpointer.save(self._progress, scheduled=False, alone=True)
        for saved_step in saved_steps(self._directory):  # they may be newer than the donor's common step
            self._checkpointer.protected.add_uncertain(saved_step)
        message = f"rejoined after step {step} and catches up while the fleet trains"
        if self._state.placement.is_sole_holder(self._fabric.cluster) and self._trains_experts:
            self._experts_step = loaded_step
            message += f"; its own experts are from step {loaded_step}"
        self._events.append(("healed", message))
        self._listener.post_start(step)
        self._commit(step)
        self._log_events()
        return self._progress

    def admit(self, step: int, newcomers: Sequence[int], progress: Progress) -> None:
        """Send the training state to the rejoining clusters, `newcomers`.

        `step` is the last step completed before they join. Raise `FleetError` if the rejoin fails.
        """
        self._checkpointer.protected.record_rejoin()
        self._bucket_listings = None
        self._catalog.damage = {}
        self._opened = {}
        self._introduce(newcomers)
        if self._start_catch_up(step, newcomers, progress):
            self._finish_admission(step, newcomers)
            return
        is_donor = step == progress.step  # an asynchronous cluster may have passed that step
        with self._fabric.busy(self._config.fabric.load_timeout_s):
            self._checkpointer.wait()
            if is_donor and step not in saved_steps(self._directory):
                self._checkpointer.save(progress, scheduled=False, newcomers=newcomers)
        self._restore_newcomers(step, newcomers)
        self._confirm_start()
        self._finish_admission(step, newcomers)

    def _finish_admission(self, step: int, newcomers: Sequence[int]) -> None:
        self._log_peer_restores(step)
        for cluster in newcomers if self._fabric.local_rank == 0 else ():
            self._storage.discard_experts(self._clusters[cluster])

    def _introduce(self, newcomers: Sequence[int]) -> None:
        """Tell the newcomers the fleet's identity, and check that they belong to its run."""
        is_new = self._fabric.cluster in newcomers
        own = None if is_new else IDENTITY.dump_python(self._checkpointer.identity, mode="json")
        reports = self._fabric.gather("identity", [own, self._state.base_fingerprint])
        identity = IDENTITY.validate_python(next(known for known, _ in reports if known))
        self._checkpointer.identity = identity
        self._catalog.gather("checkpoints", lambda: self._bucket_listings)
        try:
            for _, base in reports:
                check_newcomer(self._catalog.catalog, identity, base)
        except ForeignRunError as error:
            raise error if is_new else FleetError(str(error)) from None

    def _has_newest_experts(self, loaded: Piece, step: int) -> bool:
        running = [
            self._clusters[cluster] for cluster in self._fabric.present if cluster not in self.newcomers
        ]
        pinned = loaded.parts & ~self._state.parts_of(running)
        return is_newest_copy(self._catalog.catalog, loaded, pinned, self._checkpointer.identity, step)

    def _restore_newcomers(self, step: int, newcomers: Sequence[int]) -> Path | None:
        self._catalog.gather("new checkpoints", lambda: self._bucket_listings)
        fleet = self._describe_fleet(newcomers)
        identity = self._checkpointer.identity
        return self._prepare_checkpoint(
            self._settle(lambda catalog: plan_rejoin(catalog, fleet, identity, step))
        )

    def _verify(self, plan: Plan, piece: Piece, path: Path) -> None:
        """Verify only the sources that have a fallback. A donor's new checkpoint is verified as it is sent."""
        assert plan.state is not None
        if piece is not plan.state.members.get(piece.cluster):
            super()._verify(plan, piece, path)

    def _save_initial_weights(self) -> None:
        if not self._has_initial_weights and self._state.info.skipped_weights is None:
            self._arrange(0, None)
            self._catalog.on_first_rank(lambda: write_identity(self._directory, self._checkpointer.identity))
            raise FleetError(
                "none of its checkpoints can be continued; restart it to rejoin with its initial experts"
            )
        super()._save_initial_weights()

    def _list_own_storage(self) -> Catalog:
        self._checkpointer.lock()
        if self._storage.wait_for_previous_uploads(None):
            self._bucket_listings = self._storage.list_bucket()
        catalog = Catalog((*self._storage.list_disks(self._clusters), *(self._bucket_listings or ())))
        check_ownership(catalog, self._state.base_fingerprint)
        return catalog

    def _preload(self) -> Piece | None:
        """Download and load this cluster's newest intact checkpoint, so that the running clusters need not wait."""
        catalog = self._catalog.on_first_rank(self._list_own_storage)
        for piece in find_copies(catalog, catalog.latest, sys.maxsize):
            if piece.cluster != self._name or not piece.has_trunk:
                continue
            damage = self._catalog.download(piece)
            if not damage:
                if not self._catch_up.is_live or piece.layout != self._describe_fleet([]).layout:
                    return None
                is_loaded, damage = self._try_load(piece)
                if not damage:
                    return piece if is_loaded else None
            log.warning("%s", damage)
            self._catalog.damage[piece.key] = damage
        return None

    def _try_load(self, piece: Piece) -> tuple[bool, str]:
        """Return whether a checkpoint was loaded, and its damage, if any. Collective over the cluster."""
        events = None
        damage = ""
        self._has_initial_weights = False
        try:
            progress, events = self._checkpointer.load(
                Checkpoint(self._storage.path_of(piece)), residuals=False
            )
        except DamagedError as error:
            damage = error.damage
        except (ConfigError, FleetError) as error:  # the restore from peers reports why
            log.warning("%s", error)
        if not self._fabric.cluster_min(int(events is not None)):
            return False, max(self._fabric.cluster_gather(damage))
        if refusal := try_on_cluster(self._fabric, self._checkpointer.load_registered):
            log.warning("%s", refusal)
            return False, ""
        self._progress = progress
        self._events += events or []
        self._state.shards.publish_masters()
        return True, ""

    def _start_catch_up(
        self, step: int, newcomers: Sequence[int], progress: Progress, loaded_step: int | None = None
    ) -> bool:
        """Try to start sending weights to the rejoining clusters, `newcomers`, while training continues.

        Return whether the transfer started. It requires a sync strategy that supports it, and a usable checkpoint on
        every rejoining cluster. A rejoining cluster passes the step of its checkpoint as `loaded_step`.
        """
        if not self._catch_up.is_live:
            return False
        this = self._fabric.cluster
        offer: Any = None
        if this in newcomers:
            if loaded_step is not None:
                offer = {"age": step - loaded_step if self._trains_experts else 0}
        elif this == next(cluster for cluster in self._fabric.contributing if cluster not in newcomers):
            offer = {
                "progress": {**asdict(progress), "step": step},
                "buffers": pack_buffers(self._state.model, self._fabric),
                "common_step": self._checkpointer.protected.common,
                "catch_up": self._catch_up.metadata(),
            }
        offers = self._all_gather("rejoin", offer, None)
        if not all(offers[cluster] for cluster in newcomers):
            return False
        self._peer_steps = {
            cluster: step - offers[cluster]["age"]
            for cluster in newcomers
            if cluster != this
            and offers[cluster]["age"] > 0
            and self._state.placement.is_sole_holder(cluster)
        }
        if self._state.sync.has_common_step:  # otherwise a checkpoint may be newer than `step`
            ages = {
                self._clusters[cluster]: offers[cluster]["age"]
                for cluster in newcomers
                if self._state.placement.is_sole_holder(cluster)
            }
            self.rollback_reason = describe_staleness(ages, self._config.fabric.max_expert_staleness)
        donor = next(cluster for cluster, value in enumerate(offers) if value and cluster not in newcomers)
        if this in newcomers:
            unpack_buffers(offers[donor]["buffers"], self._state.model)
            batches = self._config.batches(self._config.fleet())
            self._progress = progress = Progress(**offers[donor]["progress"])
            progress.data_state["local"] = None
            progress.consumed = progress.position_of(
                self._name, share=batches[this], own_share=batches[donor]
            )
            self._checkpointer.protected.common = offers[donor]["common_step"]
        self._catch_up.start(newcomers, step, offers[donor]["catch_up"])
        return True
