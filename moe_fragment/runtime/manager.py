"""Training of one rank, from joining the fleet over its first step and its last to leaving."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Sequence
from dataclasses import asdict

from moe_fragment.callbacks.run_logger import Recorder
from moe_fragment.callbacks.log_writer import Journal
from moe_fragment.checkpoint.checkpointer import Saver
from moe_fragment.checkpoint.format import CheckpointError
from moe_fragment.checkpoint.progress import Position
from moe_fragment.checkpoint.rng_state import random_state, restore_random_state
from moe_fragment.checkpoint.schedule import CheckpointSchedule
from moe_fragment.fabric import FAILED, OK, Fabric, FleetError, connect
from moe_fragment.fault_tolerance.catch_up_diloco import ArrivalsApart
from moe_fragment.fault_tolerance.expert_backup import Copies
from moe_fragment.fault_tolerance.failover import Adoption
from moe_fragment.fault_tolerance.rejoin import Returning
from moe_fragment.fault_tolerance.resume import Beginning
from moe_fragment.fault_tolerance.watchdog import Peer, PeerWatch
from moe_fragment.launch.preemption import AFTER_A_MERGE, NOW, STAY, Notice
from moe_fragment.launch.startup_phases import tell
from moe_fragment.models.loss import Batch
from moe_fragment.observe import STEP_DISCARDED, STEP_SKIPPED
from moe_fragment.optim.lr_schedule import learning_rate
from moe_fragment.run_directory import (
    adopted_by,
    ask_again,
    asked_again,
    check_cluster_list,
    checkpoint_path,
    saved_steps,
    write_adopted,
    write_profile,
)
from moe_fragment.runtime.batch_balancing import Pacing
from moe_fragment.runtime.optimizer_step import StepReport
from moe_fragment.runtime.process_group import World
from moe_fragment.runtime.rank import Place
from moe_fragment.runtime.traffic_budget import Budget
from moe_fragment.settings.recipe import Recipe
from moe_fragment.sync import SyncReport
from moe_fragment.sync.health import MergeFailures, slow_sync_warning
from moe_fragment.train.base_agreement import agree_on_base
from moe_fragment.train.data_agreement import agree_on_data, open_data, record_data
from moe_fragment.train.fingerprint import joining_facts
from moe_fragment.train.model_builder import check_model
from moe_fragment.train.preflight.profiling import profile
from moe_fragment.train.train_module import Trained

log = logging.getLogger(__name__)


class ClusterRun:
    """One rank's part of a run; every method is collective over the fleet unless it says otherwise.

    It joins the fleet and takes up what was saved when it is made.

    Args:
        recipe: the run.
        world: this rank's place; the default group exists already.
        watch: told who the other ranks are.
    """

    def __init__(self, recipe: Recipe, world: World, watch: PeerWatch) -> None:
        topology = recipe.fleet()
        index = topology.index(world.cluster)
        place = Place(world.cluster, index, world.local_rank, topology.sizes, recipe.stages_of(world.cluster))
        self._place, self._topology = place, topology
        check_cluster_list(recipe.run_directory, topology.names)
        check_model(recipe, topology)
        tell("reading the text")
        self.data = open_data(recipe, world.cluster)
        tell("meeting the other clusters")
        rates = recipe.copy_rates(world.cluster)
        directory = recipe.run_directory / world.cluster
        recipe = recipe.adopting({*recipe.placement.adopted, *adopted_by(directory)})
        self._copies = Copies(directory, topology.names, rates) if rates and place.is_first else None
        self._fabric: Fabric = connect(
            topology,
            recipe.fabric.model_copy(update={"min_clusters": recipe.least_clusters}),
            cluster=world.cluster,
            coordinator=world.coordinator,
            facts=joining_facts(recipe, self.data.facts),
            adopted=recipe.placement.adopted,
            side=not recipe.sync.only_mixes,
            copies=self._copies.meet if self._copies is not None else None,
            stages=recipe.stages if recipe.chain is None else 1,  # a chain's rails belong to no stage
            address=world.address,
        )
        recipe, self.data = agree_on_data(recipe, self.data, self._fabric)
        self._recipe = recipe = recipe.adopting(self._fabric.adopted)
        self._fabric.pace = 0.0 if recipe.train.shares == "auto" else None
        self._watch = watch
        watch.end_if_stuck(lambda: self._fabric.is_given_up, recipe.fabric.quorum_timeout_s)
        own = self._fabric.cluster_gather(asdict(watch.this))
        # One launcher ends all clusters with a rank that dies, several end their own.
        everybody = [own] if world.store is None else self._fabric.gather("peers", own)
        watch.peers = [Peer(**peer) for cluster in everybody for peer in cluster]
        tell("building the model")
        base = agree_on_base(recipe, self._fabric)
        with self._fabric.busy(recipe.fabric.load_timeout_s, loading=True):
            self.trained = Trained(recipe, place, self.data, self._fabric, base)
        if recipe.fabric.emulate or not topology.is_local:
            replicas = [(each.among, sum(each.sizes.values())) for each in self.trained.stepper.sync.domains]
            if warning := slow_sync_warning(recipe.sync, topology, replicas):
                self.trained.notes.append(("slow_sync", warning))
        keep = recipe.train.keep_checkpoints
        self.saver = Saver(directory, place, self.data, self._fabric, self.trained, keep=keep)
        self._journal = Journal(directory, world.cluster, topology.names)
        self._recorder = Recorder(recipe, self._fabric, self.trained, self._journal)
        self._skipped = 0
        """Steps in a row that were given up."""
        self._clusters = topology.names
        self._present = self._fabric.everybody
        try:
            self.position, self._notes = self._begin()
        except BaseException:
            self.saver.close()
            raise
        self._checkpoints = CheckpointSchedule(recipe.train, self._fabric)
        self._merge_failures = MergeFailures(recipe.fabric.max_retries)
        self._pacing = Pacing(recipe, topology, place, self._fabric, self.position)
        if recipe.experts.is_limited and len(topology.names) > 1:
            fragmented = self.trained.stepper.engine.fragmented
            self.trained.stepper.budget = Budget(
                recipe.experts, topology, self._fabric, fragmented, self.position
            )
        self._notice = Notice(directory)
        if place.is_first:
            self._notice.begin()
            record_data(recipe, self.data)
            asked_again(directory)  # by an earlier life
            self._fabric.is_sent_away = lambda: self._notice.read() != STAY
        needs_copy = recipe.chain is not None or not self.trained.has_frozen_experts
        self._adoption = Adoption(recipe, self._fabric, self.trained.needed, directory, needs_copy=needs_copy)
        if self._copies is not None and self.position.step:
            self._copies.saved(checkpoint_path(directory, self.position.step))

    def _begin(self) -> tuple[Position, list[str]]:
        """Take up what was saved, or come to others that train; see `Beginning.begin`."""
        recipe, place, fabric = self._recipe, self._place, self._fabric
        beginning = Beginning(recipe, place, self.data, fabric, self.trained, self.saver, self._journal)
        self._returning = Returning(recipe, place, fabric, self.trained, self.saver, beginning)
        return self._returning.join() if fabric.comes_late else beginning.begin()

    def train(self) -> None:
        """Run the steps that are left; evaluate and checkpoint on the way and at the end.

        Raises:
            FleetError: a cluster is gone, or steps keep failing; this cluster's state is saved first.
        """
        tell("taking the first step")
        train = self._recipe.train
        if self._place.index == 0 and self._place.is_first:
            self._journal.show_progress(
                train.steps, self._recipe.name, emulated=self._fabric.emulated, notes=self._notes
            )
        try:
            self._train()
        except FleetError:
            self._watch.end_if_stuck(None)  # saving may take long
            if self.position.step not in saved_steps(self.saver.directory):
                self._save_what_there_is()
            raise
        finally:
            self._journal.hide_progress()

    def _train(self) -> None:
        train = self._recipe.train
        if self.position.step == train.steps and not self.trained.stepper.sync.ended:
            self._last_sync(0.0)
            self._evaluate()
            self.save()
        while self.position.step < train.steps:
            if why := self._look_who_comes():
                self._start_again(why)
                return
            self._checkpoints.before_step()
            self.step()
            last = self.position.step == train.steps
            if last:
                self._finish_arrivals()
            if last or (train.eval_every and self.position.step % train.eval_every == 0):
                self._evaluate()
            if self._checkpoints.is_due(self.position.step, asynchronous=self._recipe.sync.is_asynchronous):
                self.save()
            if not last and self._ends_early():
                return

    def _ends_early(self) -> bool:
        """Save if this life is to end here: the fleet stops, this cluster leaves, or a lost one is given up."""
        if self._fabric.is_to_stop(alone=not self.trained.stepper.meets):
            self._stop()
        elif self._is_to_leave():
            self._leave()
        elif adopted := self._adoption.agreed():
            if self._place.is_first:
                write_adopted(self.saver.directory, [*self._recipe.placement.adopted, *adopted])
            what = "experts" if self.trained.cut is None else "layers"
            self._start_again(f"the others take over the {what} of cluster {' and '.join(adopted)}")
        else:
            return False
        return True

    def _stop(self) -> None:
        """Save before the run ends early, as it was told to."""
        if self._recipe.sync.is_gradient:
            self._finish_arrivals()
        if self.position.step not in saved_steps(self.saver.directory):
            self.save(scheduled=self.trained.stepper.meets)
        self._journal.event(
            "stopped", f"stopped after step {self.position.step}, as it was told to", self.position.step
        )

    def _start_again(self, why: str) -> None:
        """Save, and end; who has started this cluster starts it again."""
        if self.position.step not in saved_steps(self.saver.directory):
            self.save(scheduled=self.trained.stepper.meets)
        if self._place.is_first:
            ask_again(self.saver.directory, why)
        said = f"stopped after step {self.position.step}, to start again: {why}"
        self._journal.event("stopped", said, self.position.step)

    def _is_to_leave(self) -> bool:
        """Whether this cluster has been told to leave, and this is the moment; collective over the cluster only.

        Where trunks are apart, what it has trained since the last merge would be lost to the others: it goes on until
        the next one, unless told that there is no time for that.
        """
        if not self._fabric.is_to_leave(alone=not self.trained.stepper.meets):
            return False
        told = self._notice.read() if self._place.is_first else AFTER_A_MERGE
        hurries = self._fabric.cluster_min(told) == NOW
        return hurries or self.position.merged_by == self.position.consumed_by

    def _leave(self) -> None:
        """Leave the fleet, then save, while the others train on; they do not have this step's checkpoint."""
        self._fabric.leave()
        if self.position.step not in saved_steps(self.saver.directory):
            self.save(scheduled=False)
        self._journal.event(
            "left", f"left after step {self.position.step}, as it was told to", self.position.step
        )

    def measure(self) -> None:
        """Measure the fleet instead of training; nothing is saved but what was found."""
        device = self.trained.stepper.engine.device
        found = profile(self._recipe, self._place, self._fabric, device, self.step)
        if self._place.is_first:
            write_profile(self.saver.directory, found)

    def step(self) -> float:
        """Trains until a step is committed or given up; returns for how many seconds it was computed."""
        if self._place.index in self._fabric.arriving and not self.trained.stepper.meets:
            self._follow()
            return 0.0
        retries = 0
        drawn_from = random_state()
        while True:
            report = self.trained.stepper.step(
                self.position.step,
                lambda: self._recorder.witness.read(self._batches),
                learning_rate=learning_rate(self._recipe.train, self.position.step),
            )
            if report.outcome != FAILED:
                break
            retries += 1
            restore_random_state(drawn_from)
            message = f"step {self.position.step + 1} failed and is tried again: {report.reason}"
            self._journal.event(STEP_DISCARDED, message, self.position.step)
            if retries > self._recipe.fabric.max_retries:
                raise FleetError(
                    f"step {self.position.step + 1} failed {retries} times in a row (fabric.max_retries): "
                    f"{report.reason}"
                )
        self.position.step += 1
        self.position.consumed += self._pacing.shares(report.reading)[self._place.index]
        try:
            report, syncs = self._sync(report)
        except FleetError:  # the step is saved all the same, and no later life takes it again
            self._recorder.step(self.position.step, report, [])
            raise
        computed_s = self._recorder.step(self.position.step, report, syncs)
        self._pacing.measured(computed_s)
        self._look_who_is_gone(self.position.step - 1)
        self._count_what_was_read(report.reading, syncs)
        self._follow_paces()
        self._check_skipped(report)
        self._check_merges(syncs)
        return computed_s

    def _follow(self) -> None:
        """Let a step pass that the others take: this cluster still lacks some of the trunk, and nobody needs it."""
        self.position.step += 1
        arrivals = self.trained.stepper.arrivals
        assert isinstance(arrivals, ArrivalsApart)
        arrivals.follow(self.position.step)
        reading = self._fabric.reading
        _, syncs = self._sync(StepReport(OK, math.nan, 0, 0.0))
        self._look_who_is_gone(self.position.step - 1)
        self._count_what_was_read(reading, syncs)
        self._follow_paces()
        self._check_merges(syncs)

    def _check_merges(self, syncs: Sequence[SyncReport]) -> None:
        if self.position.step < self._recipe.train.steps:  # the final merge has its own retry loop
            self._merge_failures.check(syncs)

    def _follow_paces(self) -> None:
        if change := self._pacing.follow():
            self._journal.event("shares", change, self.position.step)
        budget = self.trained.stepper.budget
        if budget is not None and (complaint := budget.complaint()):
            self._journal.event("budget", complaint, self.position.step)

    def _finish_arrivals(self) -> None:
        """Have all clusters whole before a checkpoint that all are to have."""
        if (arrivals := self.trained.stepper.arrivals) is not None:
            arrivals.finish(self.position.step, self._recipe.fabric.max_retries)

    def _look_who_comes(self) -> str:
        """Let in the clusters that wait for it, with all that they need; not while copies change, nor while others who
        have come still lack something. Returns why all are to start again, if they are.
        """
        if self.trained.stepper.sync.is_under_way or self._fabric.here(self._fabric.arriving):
            return self._returning.goes_back
        step, newcomers = self._fabric.meet(self.position.step, apart=self._recipe.sync.is_asynchronous)
        if newcomers:
            self._let_in(newcomers, step)
        if self._recipe.sync.is_asynchronous and self._fabric.has_met:
            self.trained.stepper.sync.begin(self.position.step)
            self._look_who_is_gone(self.position.step)
        return self._returning.goes_back

    def _let_in(self, newcomers: Sequence[int], step: int) -> None:
        """Give them a checkpoint of the step that they begin at, which other asynchronous clusters may have passed."""
        names = " and ".join(self._clusters[cluster] for cluster in newcomers)
        gives = step == self.position.step
        try:
            if not self._returning.take_in(step, newcomers, self.position):
                if gives and step not in saved_steps(self.saver.directory):
                    self._write_checkpoint(scheduled=False)
                self._returning.welcome(step, newcomers, gives=gives)
        except FleetError as error:
            self._fabric.meet_anew()
            self._journal.event("not_joined", f"cluster {names} could not come back: {error}", step)
        else:
            self._journal.event("joined", f"cluster {names} is here from step {step + 1} on", step)
        self._present = tuple(sorted({*self._present, *newcomers}))
        self._merge_failures.reset()

    def _look_who_is_gone(self, step: int) -> None:
        """Say so. What it has read for a merge that never came will be read again."""
        present = self._fabric.present
        if present == self._present:
            return
        read = self.trained.stepper.sync.read_by()
        for cluster in self._present:
            if cluster not in present:
                name = self._clusters[cluster]
                why = self._fabric.gone.get(name, "it did not come to meet the others")
                message = f"cluster {name} is gone ({why}); the others go on without it"
                self._journal.event("gone", message, step)
                merged = self.position.merged_by.get(name, 0)
                self.position.consumed_by[name] = merged if read is None else read[cluster]
        self._present = present
        self._merge_failures.reset()

    def _count_what_was_read(self, reading: Sequence[int], syncs: Sequence[SyncReport]) -> None:
        """Counts for all clusters that are here and have read; it holds for good once it is in everybody's trunk."""
        consumed, shares = self.position.consumed_by, self._pacing.shares(reading)
        usual = self._recipe.batches(self._topology)
        for cluster in self._fabric.here(reading) if self.trained.cut is None else self._fabric.everybody:
            name = self._clusters[cluster]
            consumed[name] = consumed.get(name, (self.position.step - 1) * usual[cluster]) + shares[cluster]
        if self._recipe.sync.is_gradient or any(sync.outcome == "merged" for sync in syncs):
            self.position.merged_by = dict(consumed)
            if not self._recipe.sync.is_asynchronous:
                self.saver.come_together(self.position.step)

    def save(self, *, scheduled: bool = True) -> None:
        """Checkpoint this cluster, if it has the whole trunk; collective over the cluster only. See `Saver.save`."""
        if self._place.index not in self._fabric.reading:
            return
        began_s = time.monotonic()
        self._write_checkpoint(scheduled=scheduled)
        if self._copies is not None:
            self._copies.saved(checkpoint_path(self.saver.directory, self.position.step))
        step, took_s = self.position.step, time.monotonic() - began_s
        self._journal.event("checkpoint", f"saved step {step}", step, took_s=took_s)
        self._checkpoints.record_save(took_s)

    def _write_checkpoint(self, *, scheduled: bool) -> None:
        with self._fabric.busy(self._recipe.fabric.join_timeout_s):  # peers with faster disks wait
            self.saver.save(self.position, scheduled=scheduled)

    def close(self) -> None:
        """Leave the fleet."""
        if self._place.is_first:
            self._notice.end()
        if self._copies is not None:
            self._copies.close()
        self._journal.close()
        self.saver.close()
        self._fabric.close()

    def _batches(self) -> list[Batch]:
        """This rank's micro-batches of the next step."""
        count = self._pacing.shares(self._fabric.reading)[self._place.index]
        return [
            self.data.collate(self.data.sequences(self.position.consumed + first, end - first))
            for first, end in self._place.shares(count, self._recipe.train.accumulation)
        ]

    def _sync(self, report: StepReport) -> tuple[StepReport, list[SyncReport]]:
        """What the strategy does after this step, its time booked on the step."""
        started = time.monotonic()
        self._fabric.clock.reset()
        tokens = report.own_tokens * (report.outcome == OK)
        if self.position.step == self._recipe.train.steps:
            syncs = self._last_sync(tokens)
        else:
            syncs = self.trained.stepper.sync.after_step(
                self.position.step, tokens, read=self.position.consumed, tell=self._journal.syncs
            )
            balance = self.trained.stepper.balance
            merged = any(sync.outcome == "merged" and sync.fragment == 0 for sync in syncs)
            if balance.drifts and merged and not self._recipe.sync.is_asynchronous:
                balance.merge(self.position.step)  # or with the next merge
        if isinstance(arrivals := self.trained.stepper.arrivals, ArrivalsApart):
            arrivals.after_step(self.position.step, merged=bool(syncs))
        return report.plus(time.monotonic() - started, self._fabric.clock.reset()), syncs

    def _last_sync(self, tokens: float) -> list[SyncReport]:
        """Merge everything, and try again what fails.

        Raises:
            FleetError: it keeps failing.
        """
        syncs: list[SyncReport] = []
        for _ in range(self._recipe.fabric.max_retries + 1):
            self._come_together(last=True)
            batch = self.trained.stepper.sync.after_step(
                self.position.step, tokens, last=True, tell=self._journal.syncs
            )
            syncs += batch
            failed = [sync.reason for sync in batch if sync.outcome == "failed"]
            if not failed:
                return syncs
            tokens = 0.0
        raise FleetError(
            f"the last merge failed {self._recipe.fabric.max_retries + 1} times (fabric.max_retries): {failed[0]}"
        )

    def _check_skipped(self, report: StepReport) -> None:
        if report.outcome == OK:
            self._skipped = 0
            return
        self._skipped += 1
        message = f"step {self.position.step} was given up: {report.reason}"
        self._journal.event(STEP_SKIPPED, message, self.position.step)
        if self._skipped >= self._recipe.train.max_skipped_steps:
            raise FleetError(
                f"{self._skipped} steps in a row were given up (train.max_skipped_steps), last: {report.reason}"
            )

    def _come_together(self, *, last: bool = False) -> None:
        """Wait for asynchronous clusters, while others come and go.

        Raises:
            FleetError: the others have been told to stop on their way.
        """
        while not self.trained.stepper.sync.come_together(self.position.step, last=last):
            if self._fabric.is_to_stop(alone=True):
                raise FleetError(
                    f"the run was stopped while this cluster waited for others at step {self.position.step}"
                )
            self._look_who_comes()

    def _evaluate(self) -> None:
        step = self.position.step
        if step == self._recipe.train.steps or self._recipe.sync.is_asynchronous:  # meet at no other time
            self.trained.merge_biases(step, self._come_together)
        found = self.trained.evaluate(step, self._come_together, self._recorder.witness.recompute)
        self._recorder.evaluation(step, *found)

    def _save_what_there_is(self) -> None:
        """Saves before the run ends badly; the other clusters may not have this step, so no checkpoint goes for it."""
        try:
            self.save(scheduled=False)
        except CheckpointError as error:
            log.error("%s", error)
