"""Asynchronous clusters train each sample once, whatever their speeds and failures.

The clusters are the product's data assignments. This module stands in for the fabric and the parameter server, and
keeps its own record of which samples each update contains.
"""

from __future__ import annotations

import contextlib
import copy
import json
import random
from collections import Counter
from types import SimpleNamespace

import pytest

from moe_fragment.checkpoint.progress import Progress
from moe_fragment.data.site_local import SHARED, SITE_LOCAL
from moe_fragment.fabric import OK, SKIPPED
from moe_fragment.runtime.data_plan import RunData
from moe_fragment.runtime.run_length import RunLength
from moe_fragment.sync import SyncReport
from moe_fragment.sync.asynchronous.data import AsyncDataAssignment
from tests.data.test_site_local import Mixture


class Offered(Exception):
    """Interrupts a cluster at the gather, until all have reached it."""


class Samples(Mixture):
    def read_shared(self, samples, ranges):
        return [[*map(samples.order.locate, samples.own[first:end])] for first, end in ranges]


class Cluster:
    """One process. It serves as its own fabric, sync client and batch balancer."""

    def __init__(self, fleet, name, progress):
        self.fleet = fleet
        self.name = name
        self.progress = progress
        self.unmerged = []
        """The samples that only this cluster's weights contain."""
        self.names = [*fleet.shares]
        self.cluster = self.names.index(name)
        self.all_clusters = tuple(range(len(self.names)))
        self.attachments = {}
        self.catching_up = ()
        self.ended = False
        config = SimpleNamespace(
            batches=lambda _: fleet.shares.values(),
            mode=SimpleNamespace(splits_batch=True),
            fabric=SimpleNamespace(load_timeout_s=0),
            train=SimpleNamespace(
                steps=fleet.steps,
                global_batch_size=sum(fleet.shares.values()),
                is_diagnostic=True,
                skip_batches=None,
            ),
        )
        rank = SimpleNamespace(cluster=name)
        context = SimpleNamespace(config=config, fabric=self, rank=rank, topology=None, directory=None)
        length = RunLength(context, progress, None, fleet.source, finishes_data=True)
        self.plan = RunData(context, progress, self, length, fleet.source)
        self.data = AsyncDataAssignment(SimpleNamespace(fabric=self, groups=[]), self.plan, self)

    @property
    def present(self):
        return sorted(map(self.names.index, self.fleet.clusters))

    last_voters = present

    def busy(self, *_, **__):
        return contextlib.nullcontext()

    def request_rendezvous(self):
        pass

    def shares(self, readers):
        return [share * (index in readers) for index, share in enumerate(self.fleet.shares.values())]

    def gather(self, _key, value):
        offers = self.fleet.offers
        if self.name not in offers:
            offers[self.name] = json.dumps(value)
            raise Offered
        return [json.loads(offers[name]) for name in sorted(offers)]

    def merged_positions_by_part(self):
        return [[*self.fleet.counts.values()]]

    def discard_local_progress(self):
        self.unmerged = []

    def train(self, outcome):
        self.data.before_step()
        count = self.plan.count(self.data)
        (samples,) = self.plan.read(self.data, [(0, count)])
        assert all(sample[0] == self.name for sample in samples if self.fleet.source.is_site_local(*sample))
        if outcome == OK:
            self.unmerged += samples
        else:
            self.fleet.skipped += samples
        self.progress.step += 1
        self.data.record_step([self.cluster], is_applied=outcome == OK or not count)

    def push(self, *, is_rejected):
        if is_rejected:
            self.discard_local_progress()
        elif self.unmerged:
            self.fleet.counts[self.name] = self.data.position
            self.merge()
        poisoned = (self.cluster,) if is_rejected else ()
        self.data.record_syncs([SyncReport(0, 0, "merged", poisoned=poisoned)], is_final=False)

    def merge(self):
        self.fleet.model.update(self.unmerged)
        self.unmerged = []


class Fleet:
    def __init__(self, seed, *, is_mixed):
        self.rng = rng = random.Random(seed)
        self.shares = {name: rng.randint(1, 4) for name in "abcd"[: rng.randint(2, 4)]}
        self.steps = rng.randint(5, 40)
        self.speeds = {name: rng.choice((1, 1, 5)) for name in self.shares}
        pattern = SHARED + SITE_LOCAL * 2 if is_mixed else SHARED
        self.source = Samples(self.shares, dict.fromkeys(self.shares, pattern))
        self.source.is_shared = not is_mixed
        if not is_mixed:
            self.source.site_local_patterns = lambda _: {}
        self.model = Counter()
        self.skipped = []
        self.counts = dict.fromkeys(self.shares, 0)
        self.checkpoints = {}
        self.clusters = {name: Cluster(self, name, Progress()) for name in self.shares}
        for cluster in self.clusters.values():
            cluster.data.resume()

    def agree(self, actions=()):
        """Run each cluster's entry of `actions`, by default `agree`, up to the gather and then to its end."""
        actions = {name: cluster.data.agree for name, cluster in self.clusters.items()} | dict(actions)
        self.offers = {}
        for action in actions.values():
            with pytest.raises(Offered):
                action()
        for action in actions.values():
            action()
        assert len({cluster.progress.last_step for cluster in self.clusters.values()}) == 1

    def lose(self, name):
        if len(self.clusters) > 1:
            del self.clusters[name]
            self.agree()

    def admit(self, name):
        """Start `name` on a new machine, which may replace a running one."""
        if running := [cluster for other, cluster in self.clusters.items() if other != name]:
            cluster = Cluster(self, name, Progress(min(each.progress.step for each in running)))
            self.clusters[name] = cluster
            self.agree({name: lambda: cluster.data.join((), ())})

    def save(self, name):
        cluster = self.clusters[name]
        self.checkpoints[name] = copy.deepcopy((cluster.progress, cluster.unmerged))

    def resume_stale(self, name):
        """Restart `name` from an older checkpoint, and the other clusters from their current state."""
        if name not in self.checkpoints or len(self.clusters) == 1:
            return
        saved = {other: (cluster.progress, cluster.unmerged) for other, cluster in self.clusters.items()}
        progress, unmerged = copy.deepcopy(self.checkpoints[name])
        if progress.data_state["local"]["last_applied"] == self.counts[name]:
            unmerged = []  # as `AsyncFragment.rebase` does for a push that was merged
        saved[name] = (progress, unmerged)
        for other, (progress, unmerged) in saved.items():
            self.clusters[other] = Cluster(self, other, progress)
            self.clusters[other].unmerged = unmerged
        self.agree({other: cluster.data.resume for other, cluster in self.clusters.items()})

    def final_sync(self):
        for cluster in self.clusters.values():
            cluster.data.before_syncs()
            cluster.merge()
        for cluster in self.clusters.values():
            cluster.attachments.update({other.cluster: other.attachment for other in self.clusters.values()})
            cluster.ended = True
            cluster.data.record_syncs([SyncReport(0, 0, "merged")], is_final=True)
            cluster.ended = False
        self.checkpoints = {}

    def run(self, faults):
        """Train until a final sync ends the run, through `faults` random faults."""
        rng = self.rng
        while True:
            if any(cluster.data.needs_agreement for cluster in self.clusters.values()):
                self.agree()
            training = [
                each for each in self.clusters.values() if each.progress.step < each.progress.last_step
            ]
            if not training:
                self.final_sync()
                if not any(cluster.data.needs_agreement for cluster in self.clusters.values()):
                    return
                continue
            (cluster,) = rng.choices(training, [self.speeds[each.name] for each in training])
            fault = (
                rng.choice(("lose", "admit", "reject", "skip", "resume"))
                if faults and rng.random() < 0.15
                else ""
            )
            faults -= bool(fault)
            cluster.train(SKIPPED if fault == "skip" else OK)
            if fault == "reject" or rng.random() < 0.3:
                cluster.push(is_rejected=fault == "reject")
            elif rng.random() < 0.2:
                self.save(cluster.name)
            if fault == "lose":
                self.lose(rng.choice([*self.clusters]))
            elif fault == "admit":
                self.admit(rng.choice([*self.shares]))
            elif fault == "resume":
                self.resume_stale(cluster.name)

    @property
    def planned(self):
        return {(name, row) for name, share in self.shares.items() for row in range(self.steps * share)}


@pytest.mark.parametrize("is_mixed", [False, True])
def test_an_undisturbed_run_keeps_its_length(is_mixed):
    for seed in range(20):
        fleet = Fleet(seed, is_mixed=is_mixed)
        fleet.run(faults=0)
        assert fleet.model == Counter(fleet.planned)
        assert {cluster.progress.step for cluster in fleet.clusters.values()} == {fleet.steps}


@pytest.mark.parametrize("is_mixed", [False, True])
def test_each_sample_is_merged_once_or_counted(is_mixed):
    for seed in range(60):
        fleet = Fleet(seed, is_mixed=is_mixed)
        fleet.run(faults=8)
        assert set(fleet.model.values()) == {1}, seed
        assert set(fleet.model) <= fleet.planned, seed
        missed = fleet.planned - set(fleet.model)
        unreachable = {
            sample
            for sample in missed
            if fleet.source.is_site_local(*sample) and sample[0] not in fleet.clusters
        }
        assert missed <= unreachable.union(fleet.skipped), seed
        for cluster in fleet.clusters.values():
            state = cluster.progress.data_state
            counted = sum(state["missed"].values()) + sum(state["ledger"]["skipped"].values())
            # A cluster that is lost may not have reported a skipped step, or that step may be trained again.
            assert (
                len(unreachable.difference(fleet.skipped)) <= counted <= len(unreachable) + len(fleet.skipped)
            ), seed


def test_the_samples_of_a_skipped_step_are_counted():
    fleet = Fleet(0, is_mixed=False)
    fleet.clusters["a"].train(SKIPPED)
    fleet.run(faults=0)
    assert fleet.planned - set(fleet.model) == set(fleet.skipped)
    assert fleet.clusters["b"].progress.data_state["ledger"]["skipped"] == {"a": fleet.shares["a"]}
