"""What a life of a run goes on from: the newest whole checkpoint that every cluster has, or nothing."""

from __future__ import annotations

import contextlib
import hashlib
import json
import logging
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol, TypeVar

from moe_fragment.checkpoint.canonical_state import trunk_checksum
from moe_fragment.checkpoint.checkpointer import Saver
from moe_fragment.checkpoint.compatibility import check_fits
from moe_fragment.checkpoint.format import (
    Checkpoint,
    CheckpointError,
    DamagedError,
    absent_at,
)
from moe_fragment.checkpoint.progress import Position
from moe_fragment.checkpoint.retention import put_back
from moe_fragment.checkpoint.snapshot import restore_rank, sync_reader
from moe_fragment.checkpoint.train_state import TrainState
from moe_fragment.fabric import Fabric, FleetError
from moe_fragment.fault_tolerance.checkpoint_selection import Absent, newest_whole
from moe_fragment.fault_tolerance.expert_backup import kept_copy
from moe_fragment.fault_tolerance.peer_restore import Healing
from moe_fragment.fault_tolerance.start_agreement import CheckpointTransaction, try_on_cluster, vote
from moe_fragment.placement import Placement
from moe_fragment.run_directory import checkpoint_path, replaced_path, saved_steps
from moe_fragment.schema import ConfigError
from moe_fragment.settings.fleet import FleetConfig

log = logging.getLogger(__name__)
T = TypeVar("T")
_STALE_STEPS = 200
"""What MoEGambit, which restores lost experts from checkpoints too, refuses to exceed."""


class StartListener(Protocol):
    """Validates and logs a start, on every rank. `resumed_step` is None for a new run."""

    def check_start(self, resumed_step: int | None) -> None:
        """Raise to refuse the start on all clusters."""

    def post_start(self, resumed_step: int | None) -> None:
        """Open the run log, after all clusters have accepted the start."""

    def log_event(self, kind: str, message: str, step: int, **fields: Any) -> None:
        """Add an entry to the event log."""


class Beginning:
    """The beginning of one life, done once; every method is collective over the fleet unless it says otherwise."""

    def __init__(
        self,
        config: FleetConfig,
        fabric: Fabric,
        state: TrainState,
        saver: Saver,
        listener: StartListener,
    ) -> None:
        self._config, self._fabric, self._name = config, fabric, fabric.names[fabric.cluster]
        self._state, self._saver, self._directory = state, saver, saver.directory
        self.listener = listener
        self._clusters = config.fleet().names
        self.position = Position()
        self.notes: list[tuple[str, str]] = []
        """Events before there is a log to write them into: kind and message."""
        self.experts_step: int | None = None
        """See `Healing`."""
        self._checkpoint: Checkpoint | None = None
        """The last one that was looked at and is whole: what was read once is not read again."""

    def begin(self) -> Position:
        """Open the log, and continue from a checkpoint if there is any.

        Returns:
            where the cluster is, and what there is to say about it.

        Raises:
            ConfigError: the run directory or checkpoint does not fit, here.
            FleetError: it does not fit elsewhere, or no step was saved by all clusters.
        """
        own = {str(step): absent_at(self._directory, step) for step in saved_steps(self._directory)}
        heard = self.hear("saved", own, {})
        saved = [list(map(int, steps)) for steps in heard]
        absent = {
            int(step): {self._clusters.index(name) for name in names if name in self._clusters}
            for steps in heard
            for step, names in steps.items()
        }
        saved = self._usable(saved, absent)
        shares = any(saved) and bool(set.intersection(*map(set, filter(None, saved))))
        if self._config.sync.is_asynchronous and self._config.train.checkpoints_by_time:
            shares = False  # each cluster follows its own timer, so a common step may be arbitrarily old
        if not self._state.lockstep and not shares:
            # Stopped each at a step of its own, before any that all were to save: the one that is furthest goes on, and
            # the others come back to it like lost ones.
            absent = {own: {at for at, steps in enumerate(saved) if own not in steps} for own in absent}
        step, without, damages = newest_whole(self._config.name, self._clusters, saved, self._damages, absent)
        if shares and step is not None and (age := self._stalest(step, without, absent, saved)) is not None:
            common, lacking, more = newest_whole(self._config.name, self._clusters, saved, self._damages)
            if common is not None and common != step:
                said = f"goes back from step {step} to {common}, which all clusters have, because {age}"
                self.notes.append(("went_back", said))
                step, without, damages = common, lacking, more
        if damages:
            self.notes.append(("went_back", f"goes on from step {step}: {'; '.join(damages)}"))
        without = [*self._fabric.here(without)]  # others come later
        moved = self._placed_anew(step) if step is not None else []
        if not (without or moved):
            return self.go_on_from(step)
        assert step is not None
        receivers = [*without, *moved]
        rebuild = CheckpointTransaction(
            self._fabric, self._directory, step, receives=self._fabric.cluster in receivers
        )
        earlier = None
        if self._fabric.cluster in moved:
            earlier = checkpoint_path(self._directory, step)
        elif self._fabric.cluster in without and self._fabric.cluster in absent[step]:
            earlier = self.earlier(step)
        try:
            self.heal(step, receivers, earlier)
        except FleetError as lost:
            rebuild.discard_initial_weights()
            raise FleetError("; without it, ".join([*damages, str(lost)])) from None
        return self.go_on_from(step, rebuild)

    @property
    def trains_experts(self) -> bool:
        """Whether this cluster holds trainable expert parameters. Frozen experts cannot become stale."""
        return bool(self._state.shards.sizes(experts=True))

    def loading(self) -> contextlib.AbstractContextManager[None]:
        """Keep the other clusters waiting while this one reads a checkpoint. Not collective."""
        return self._fabric.busy(self._config.fabric.load_timeout_s, loading=True)

    def _usable(self, saved: list[list[int]], absent: Absent) -> list[list[int]]:
        """The steps to choose from, of those that each cluster has saved."""
        if not self._config.sync.is_asynchronous:
            return saved
        # What a lost cluster had saved before others came as far without it is not what they went on from.
        return [[step for step in steps if at not in absent.get(step, ())] for at, steps in enumerate(saved)]

    def _stalest(
        self, step: int, without: Sequence[int], absent: Absent, saved: Sequence[Sequence[int]]
    ) -> str | None:
        """A sentence about a cluster whose own experts are too old to go on with at a step; None without one."""
        bound = self._config.fabric.stale_experts
        trains = self.hear("trainable experts", self.trains_experts, False) if without else []
        ages = {
            cluster: step - max((own for own in saved[cluster] if own <= step), default=0)
            for cluster in self._fabric.here(without)
            if cluster in absent.get(step, ()) and trains[cluster]
        }
        return self.too_old(ages, min(step // 10, _STALE_STEPS) if bound is None else bound)

    def too_old(self, ages: Mapping[int, int], bound: int | None) -> str | None:
        """A sentence about one of these clusters whose own experts are more steps old than allowed."""
        for cluster, age in ages.items():
            if bound is not None and age > bound and self._state.placement.is_needed(cluster):
                return (
                    f"the experts that cluster {self._clusters[cluster]} alone has are {age} steps older "
                    f"(fabric.stale_experts: {bound})"
                )
        return None

    def earlier(self, step: int | None) -> Path:
        """This cluster's newest checkpoint, up to a step that it took no part in."""
        steps = [saved for saved in saved_steps(self._directory) if step is None or saved <= step]
        if not steps:  # what a run begins with is all that there is of its experts
            self._saver.lock()
            with self.loading():
                self._saver.save(self.position, scheduled=False)
            steps = [self.position.step]
        return checkpoint_path(self._directory, max(steps))

    def go_on_from(self, step: int | None, rebuild: CheckpointTransaction | None = None) -> Position:
        """Load a step. The log is opened, and `rebuild` committed, only after every cluster has accepted the start."""
        with self.loading():
            error = try_on_cluster(self._fabric, self._take_up, step)
        if refusal := self._compare(error, fresh=step is None):
            if rebuild is not None:
                rebuild.roll_back()
            raise refusal
        error = try_on_cluster(self._fabric, self.listener.post_start, step)
        if refusal := vote(self._fabric, "log status", error, {}):
            raise refusal
        if rebuild is not None:
            rebuild.commit()
        self._saver.common_step = step
        self.say_notes()
        if step is not None:
            self._state.shards.publish_masters()
        self._state.sync.begin(self.position.step)
        return self.position

    def say_notes(self) -> None:
        for kind, message in self.notes:
            old = (
                {"experts_step": self.experts_step}
                if kind == "healed" and self.experts_step is not None
                else {}
            )
            self.listener.log_event(kind, message, self.position.step, **old)

    def confirm_rejoin(self) -> None:
        """Take part in the votes of clusters that call `go_on_from` to rejoin.

        Raises:
            FleetError: one of them cannot start.
        """
        if refusal := self._compare(None) or vote(self._fabric, "log status", None, {}):
            raise refusal

    def _compare(self, error: Exception | None, *, fresh: bool = False) -> Exception | None:
        """Return the reason to refuse the start: an error on any cluster, or weights that differ."""
        agreement = self._state.sync.agreement()
        if (fresh or self._config.sync.is_gradient) and not self._state.info.pipeline_layers:
            agreement["trunk"] = trunk_checksum(self._state.shards, self._fabric)
        return vote(self._fabric, "begin", error, agreement)

    def _damages(self, step: int) -> list[str | None]:
        """What is wrong with each cluster's checkpoint of a step; its ranks share out the files."""
        found = None
        self._checkpoint = None
        if step in saved_steps(self._directory):
            try:
                self._checkpoint = Checkpoint(checkpoint_path(self._directory, step))
                with self.loading():
                    self._checkpoint.verify(self._fabric.local_rank, self._fabric.local_ranks)
            except DamagedError as error:
                found = error.damage
            except CheckpointError:
                pass  # it is of no use here, which whoever takes it up will say
        own = next(filter(None, self._fabric.cluster_gather(found)), None)
        if own is not None:
            self._checkpoint = None
        return self.hear(f"damage of step {step}", own, None)

    def hear(self, key: str, value: T, nothing: T) -> list[T]:
        """What each cluster says, or `nothing` of one that is not here yet."""
        heard = dict(zip(self._fabric.present, self._fabric.gather(key, value), strict=True))
        return [heard.get(cluster, nothing) for cluster in self._fabric.everybody]

    def _placed_anew(self, step: int) -> list[int]:
        """Clusters whose checkpoint of a step has other experts than they are to hold now.

        Experts may have been on their way to other clusters when the life before ended: some clusters have their new
        checkpoint already, and their old one aside. They take that up again, so that all have what belongs together.
        """
        own: list[str] = []
        if self._fabric.local_rank == 0 and step in saved_steps(self._directory):
            with contextlib.suppress(CheckpointError):  # which whoever takes it up will say
                own.append(_placement_of(checkpoint_path(self._directory, step)))
                own.append(_placement_of(replaced_path(self._directory, step)))
        heard = self.hear("experts", own, [])
        have = [found for found in heard if found]
        if len({found[0] for found in have}) > 1 and (common := set.intersection(*map(set, have))):
            together = min(common)
            self._fabric.everyone(self._put_back, step, own, together)
            heard = [[together] if found else [] for found in heard]
        wanted = _digest(self._state.placement, self._state.info.pipeline_layers)
        return [cluster for cluster, found in enumerate(heard) if found and found[0] != wanted]

    def _put_back(self, step: int, own: Sequence[str], together: str) -> None:
        self._checkpoint = None  # it may be the one that goes
        if own and own[0] != together:
            Checkpoint(replaced_path(self._directory, step)).verify()
            put_back(self._directory, step)

    def heal(
        self, step: int, without: Sequence[int], earlier: Path | None = None, *, gives: bool = True
    ) -> None:
        """Give the clusters without a checkpoint of the step what the others have.

        `earlier` is this cluster's own of another step, if it is one of them; else it `gives` its own of this step.

        Raises:
            FleetError: they cannot have it.
        """
        batches = self._config.batches(self._config.fleet())
        first = self._fabric.local_rank == 0
        healing = Healing(
            self._fabric,
            self._directory,
            step,
            without,
            batches=batches,
            first=first,
            earlier=earlier,
            gives=gives,
            timeout_s=self._config.fabric.load_timeout_s,
        )
        own: dict[str, object] = {
            "cluster": self._name,
            "data": self._state.data_fingerprint,
            "placement": self._state.placement,
            "chain": self._state.info.pipeline_layers,
        }
        if self._state.info.pipeline_layers:
            own["absent"] = [name for name in self._clusters if name not in self._state.info.pipeline_layers]
        sizes = self._state.shards.canonical_sizes
        note = healing.run(list(sizes), own, self._saver.lock, self._check_fits)
        if note:
            self.notes.append(("healed", note))
        self.experts_step = healing.experts_step
        self._checkpoint = None  # there may be another one in its place

    def _take_up(self, step: int | None) -> None:
        """What may fail on one rank alone."""
        self._saver.lock()
        train = self._config.train
        if step is not None:
            path, seen = checkpoint_path(self._directory, step), self._checkpoint
            self.load(seen if seen is not None and seen.path == path else Checkpoint(path))
            self._checkpoint = None
        self.listener.check_start(step)
        if step is not None and step > train.steps:
            raise ConfigError(
                f"train.steps: expected at least {step}, where run {self._config.name} is already, got "
                f"{train.steps}; raise it, or choose another name"
            )

    def load(self, checkpoint: Checkpoint, *, owes: bool = True) -> None:
        """Take weights, optimizer, data position and random state from a checkpoint of this cluster; `owes`: and what
        its codec has lost.
        """
        manifest = checkpoint.manifest
        self._check_fits(checkpoint)
        if manifest.data != self._state.data_fingerprint:
            message = f"the data changed since step {manifest.step}; its position {manifest.consumed} is kept"
            self.notes.append(("data_changed", message))
        state = self._state
        if manifest.optimizer != state.shards.optimizer:
            there, here = manifest.optimizer, state.shards.optimizer
            message = f"train.optimizer was {there} and is {here}, whose moments begin anew"
            self.notes.append(("optimizer_changed", message))
        restore_rank(checkpoint, state.shards, state.model, self._fabric.local_rank)
        try:
            state.sync.restore(sync_reader(checkpoint, owes=owes), manifest.sync, checkpoint.holds)
        except CheckpointError:
            raise
        except ValueError as error:
            raise ConfigError(f"{checkpoint.path}: {error}") from None
        read, merged = manifest.consumed_by, manifest.merged_by
        self.position = Position(
            manifest.step,
            manifest.consumed,
            {**read},
            {**(read if merged is None else merged)},
            {**manifest.paces},
            {**manifest.prices},
            {**manifest.debts},
        )

    def _check_fits(self, checkpoint: Checkpoint, *, placed: bool = True) -> None:
        trained = self._state
        sizes = self._state.shards.canonical_sizes
        placement = trained.placement if placed else None
        check_fits(checkpoint, self._name, placement, sizes, trained.info.config)


class ChainBeginning(Beginning):
    """All layers are to be of one step; see `Beginning`."""

    def _usable(self, saved: list[list[int]], absent: Absent) -> list[list[int]]:
        newest = max(step for steps in (*saved, [0]) for step in steps)
        if not newest:
            return [[] for _ in saved]  # what a run begins with, which some may not have saved
        lacking = [at for at, steps in enumerate(saved) if not steps and at not in absent[newest]]
        if not lacking:
            return saved
        own = {}
        for cluster in lacking if self._fabric.local_rank == 0 else ():
            name = self._clusters[cluster]
            if (
                copy := kept_copy(self._directory, name, gone=cluster not in self._fabric.present)
            ) is not None:
                own[name] = copy.manifest.step
        heard: list[dict[str, int]] = self.hear("copies", own, {})
        copied = min(max(kept.get(self._clusters[at], -1) for kept in heard) for at in lacking)
        if all(copied in steps for steps in saved if steps):
            return [[step for step in steps if step <= copied] for steps in saved]
        return saved  # those layers are older than the others, which is said

    def _stalest(self, *_: object) -> None:
        """A cluster that was absent gets its layers from those who have trained them."""


def _placement_of(checkpoint: Path) -> str:
    manifest = Checkpoint(checkpoint).manifest
    return _digest(manifest.placement, manifest.chain)


def _digest(placement: Placement, chain: Mapping[str, int]) -> str:
    said = json.dumps([placement.to_dict(), sorted(chain.items())])
    return hashlib.blake2b(said.encode(), digest_size=16).hexdigest()
