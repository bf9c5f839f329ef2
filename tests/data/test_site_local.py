"""In a mixture with site-local data, other clusters take over exactly the shared samples."""

from __future__ import annotations

import json
import random
from collections import Counter

from moe_fragment.data.data_state import DataState
from moe_fragment.data.ledger import LocalSteps, OuterStepResult
from moe_fragment.data.site_local import SHARED, SITE_LOCAL
from tests.simulation.examples import Source

SEEDS = range(60)


class Mixture(Source):
    is_shared = False

    def __init__(self, shares, patterns):
        super().__init__(0, shares)
        self.patterns = patterns

    def site_local_patterns(self, split):
        return self.patterns

    def is_site_local(self, partition, position):
        pattern = self.patterns[partition]
        return pattern[position % len(pattern)] == SITE_LOCAL


class Run:
    """Random clusters and mixtures, with a sync after each call of `train`."""

    def __init__(self, seed):
        self.rng = rng = random.Random(seed)
        self.shares = {name: rng.randint(1, 5) for name in "abcd"[: rng.randint(2, 4)]}
        patterns = {
            name: "".join(rng.choices((SHARED, SITE_LOCAL), k=rng.randint(1, 9))) for name in self.shares
        }
        patterns["a"] += SHARED
        self.source = Mixture(self.shares, patterns)
        self.steps = rng.randint(5, 30)
        self.step = 0
        self.trained = Counter()
        self.state = DataState([*self.shares], {}, "examples")
        self.restart(self.shares)

    def restart(self, present):
        self.state = DataState.from_json(json.loads(json.dumps(self.state.to_json())))
        self.state.attach(self.source, self.shares, self.step, finishes_data=True)
        self.state.plan(self.steps, sum(self.shares.values()), finishes_data=True)
        self.state.ledger.shares = {name: share * (name in present) for name, share in self.shares.items()}
        self.state.update(self.step)

    def train(self, steps, lost=()):
        """Take up to `steps` steps, after which the clusters `lost` miss the sync. Return each step's batches."""
        ledger = self.state.ledger
        last_step = self.state.last_step
        batches = []
        while len(batches) < steps and self.step < last_step:
            batch = {
                name: [*map(self.state.order.locate, own)] for name, own in ledger.next_indices().items()
            }
            batches.append(batch)
            self.step += 1
            ledger.record_step(self.step)
            self.state.update(self.step)
            assert self.state.last_step == last_step
            for name, samples in batch.items():
                assert len(samples) <= ledger.shares[name]
                assert all(sample[0] == name for sample in samples if self.source.is_site_local(*sample))
                self.trained.update(() if name in lost else samples)
        merged = [name for name in self.shares if name not in lost]
        reports = dict.fromkeys(merged, LocalSteps(self.step))
        ledger.record_outer_step(OuterStepResult({"trunk": self.step}, merged, lost, reports))
        return batches


def test_without_failures_each_cluster_reads_its_own_partition():
    for run in map(Run, SEEDS):
        assert run.train(99) == [
            {name: [(name, step * share + row) for row in range(share)] for name, share in run.shares.items()}
            for step in range(run.steps)
        ]


def test_only_the_site_local_samples_of_absent_clusters_stay_untrained():
    for run in map(Run, SEEDS):
        present = [*run.shares]
        while run.step < run.state.last_step:
            run.train(run.rng.randint(1, 6), lost=[name for name in present[1:] if run.rng.random() < 0.3])
            present = run.rng.sample([*run.shares], run.rng.randint(1, len(run.shares)))
            run.restart(present)
        assert run.state.full_steps == run.steps
        run.state.finish()
        planned = {(name, row) for name, share in run.shares.items() for row in range(run.steps * share)}
        assert set(run.trained.values()) == {1}
        assert set(run.trained) <= planned
        missed = planned - set(run.trained)
        assert all(run.source.is_site_local(*sample) and sample[0] not in present for sample in missed)
        assert (run.state.describe_untrained() or [0])[0] == len(missed)
        run.restart(run.shares)
        assert run.state.last_step == run.step, "a cluster that returns must not reopen the finished run"


def test_positions_of_an_earlier_release_convert_to_a_pool_and_back():
    for run in map(Run, SEEDS):
        read = {name: run.rng.randint(0, run.steps * share) for name, share in run.shares.items()}
        merged = {name: run.rng.randint(0, position) for name, position in read.items()}
        run.state = DataState.from_positions(
            step=1,
            clusters=[*read],
            read=read,
            merged=merged,
            split=run.source.split,
            fingerprint="examples",
            divisions=[],
        )
        run.restart(run.shares)
        run.state.ledger.release("b")
        run.source.patterns = {}
        run.restart(run.shares)
        assert run.state.order is None
        assert run.state.ledger.read == read | {"b": merged["b"]}
        assert not run.state.missed
