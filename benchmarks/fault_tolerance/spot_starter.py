"""The spot campaign for the recipe that `init` writes: four clusters that share only a bucket, under random faults.

Besides the invariants of `SpotRun`, a ledger must find every example in the final model exactly once, and the exported
adapter must equal the weights with which the surviving machines have ended.
"""

from __future__ import annotations

import contextlib
import math
import random
import signal
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from benchmarks.fault_tolerance.spot_platform import CampaignError, Platform
from benchmarks.fault_tolerance.spot_run import SpotRun
from tests.fleet.ledger import read_records
from tests.fleet.spot import OBSERVER, Machine, SpotFleet
from tests.patience import scale_timeout
from tests.s3 import BUCKET
from tests.store_proxy import StoreProxy

_CLUSTERS = 4
_BATCH = 8
_STEPS_PER_FAULT = 15
_STEPS_BEFORE_FAULTS = 110
"""Enough for the first upload, which the recipe schedules after a minute."""
_STEPS_AFTER_FAULTS = 50
_HELD_OUT_FRACTION = 0.05
_HEARTBEAT_S = 12.0
_START_TIMEOUT_S = 20.0


class StarterRun(SpotRun):
    """A run whose clusters each reach the bucket through one of `proxies`."""

    def __init__(
        self, fleet: SpotFleet, platform: Platform, proxies: Mapping[str, StoreProxy], seed: str
    ) -> None:
        super().__init__(fleet.home, platform, fleet.address, None, seed)
        self.fleet = fleet
        self.proxies = proxies
        self.ranks = dict.fromkeys(fleet.clusters, 1)
        self.step_budget = _STEPS_BEFORE_FAULTS
        """The step beyond which the machines slow down, so that the data lasts for all faults."""

    def idle_s(self, *, is_steady: bool) -> float:
        """Return an idle time that grows with the steps beyond the budget."""
        return min(3.0, 0.1 * 2 ** max(0, (self.step - self.step_budget) // 5))

    def choose_victims(self) -> list[str]:
        """Return one cluster, or some or all of them."""
        return self.rng.sample(self.fleet.clusters, self.rng.choice((1, 1, 2, _CLUSTERS)))

    def choose_end_s(self) -> float:
        """Return the end of an outage that begins now. It may be shorter or longer than the heartbeat timeout."""
        return time.monotonic() + self.rng.uniform(0.5, 3.0) * _HEARTBEAT_S

    def wait_for_bucket(self) -> None:
        """Wait until all clusters can use the bucket again."""
        self.wait("the outage to end", lambda: not any(proxy.is_faulty for proxy in self.proxies.values()))


def _reclaim(run: StarterRun, number: signal.Signals) -> None:
    victims = [cluster for cluster in run.choose_victims()[:2] if cluster in run.platform.running]
    for cluster in victims:
        run.platform.reclaim(cluster, number)
    run.wait("reclaimed machines to exit", lambda: run.platform.running.keys().isdisjoint(victims))
    run.platform.unavailable.clear()


def preemption(run: StarterRun) -> None:
    """Give one or two machines their notice, and replace them."""
    _reclaim(run, signal.SIGTERM)


def sudden_loss(run: StarterRun) -> None:
    """Kill one or two machines, and replace them."""
    _reclaim(run, signal.SIGKILL)


def denied_writes(run: StarterRun) -> None:
    """Let some clusters only read from the bucket."""
    end_s = run.choose_end_s()
    for cluster in run.choose_victims():
        run.proxies[cluster].denies_writes_until_s = end_s
        run.platform.note(f"denying the writes of {cluster} for {end_s - time.monotonic():.0f} s")
    run.wait_for_bucket()


def partition(run: StarterRun) -> None:
    """Cut some clusters off from the bucket."""
    end_s = run.choose_end_s()
    for cluster in run.choose_victims():
        run.proxies[cluster].is_cut_until_s = end_s
        run.platform.note(f"cutting {cluster} off for {end_s - time.monotonic():.0f} s")
    run.wait_for_bucket()


def corrupted_weight(run: StarterRun) -> None:
    """Make one weight of one cluster huge."""
    run.recover()
    machine = run.platform.running[run.rng.choice(run.fleet.clusters)]
    since = time.time()
    machine.control(corrupt=since)
    run.platform.note(f"corrupting a weight of {machine.home.name}")

    def is_corrupted() -> bool:
        records = read_records(machine.home)
        return any(record["kind"] == "corruption" and record["time"] > since for record in records)

    run.wait("the corruption", lambda: machine.exit_code is not None or is_corrupted())
    machine.control(corrupt=None)


def other_rank_count(run: StarterRun) -> None:
    """Replace a cluster's machine by one with another number of ranks. All clusters restart with the new topology."""
    run.platform.unavailable.update(run.fleet.clusters)
    run.reclaim(*run.platform.running)
    cluster = run.rng.choice(run.fleet.clusters)
    run.ranks[cluster] = 1 if run.ranks[cluster] > 1 else 2
    run.fleet.edit_cluster(cluster, processes=run.ranks[cluster])
    run.platform.note(f"{cluster} now has {run.ranks[cluster]} ranks")
    run.resume()


_FAULTS = (preemption, denied_writes, partition, corrupted_weight, other_rank_count, sudden_loss)
_FREQUENCIES = (4, 3, 3, 1, 1, 2)


def choose_faults(count: int, rng: random.Random) -> list[Callable[[StarterRun], None]]:
    """Return `count` faults in random order, with every kind among them if there are enough."""
    faults = [*_FAULTS[:count], *rng.choices(_FAULTS, _FREQUENCIES, k=max(0, count - len(_FAULTS)))]
    rng.shuffle(faults)
    return faults


def run_campaign(
    home: Path, server_url: str, faults: int, seed: str, sync: Sequence[str] = ()
) -> Counter[str]:
    """Train one run through random faults, and return their numbers by kind. The environment has the S3 credentials.

    `sync` holds overrides of the recipe's sync settings.

    Raises:
        CampaignError: an invariant is violated. `timeline.log` in `home` says what led to it.
    """
    examples = _BATCH * (_STEPS_BEFORE_FAULTS + faults * _STEPS_PER_FAULT + _STEPS_AFTER_FAULTS)
    rows = math.ceil(examples / (1 - _HELD_OUT_FRACTION))
    overrides = [f"fabric.heartbeat_timeout={_HEARTBEAT_S} s", f"fabric.start_timeout={_START_TIMEOUT_S} s"]
    with contextlib.ExitStack() as stack:
        bucket = f"s3://{BUCKET}/{home.name}"
        fleet = SpotFleet(
            home, bucket, clusters=_CLUSTERS, examples=rows, overrides=[*overrides, *sync], preload=[OBSERVER]
        )
        proxies = {cluster: StoreProxy(server_url) for cluster in fleet.clusters}
        for cluster, proxy in proxies.items():
            stack.callback(proxy.close)
            fleet.edit_cluster(cluster, grace_period=f"{scale_timeout(15):.0f} s")
        stack.enter_context(fleet)

        def start(cluster: str) -> Machine:
            return fleet.join(cluster, AWS_ENDPOINT_URL=proxies[cluster].url)

        run = StarterRun(fleet, Platform(home, fleet.clusters, start), proxies, seed)
        schedule = choose_faults(faults, run.rng)
        run.recover()
        run.wait("the first upload", lambda: run.safe_step)
        for number, fault in enumerate(schedule, 1):
            if run.rng.random() < 0.5:  # otherwise, this fault strikes during the recovery from the last one
                run.recover()
                run.train_to(run.step + run.rng.randint(1, 10))
            run.platform.note(f"fault {number}: {fault.__name__}")
            run.step_budget += _STEPS_PER_FAULT
            fault(run)
        run.recover()
        run.step_budget = 10 * examples
        run.finish()
        _check_model(run, rows - round(rows * _HELD_OUT_FRACTION))
    return Counter(fault.__name__ for fault in schedule)


def _check_model(run: StarterRun, examples: int) -> None:
    """Check the export against the survivors' last weights, and the ledger against the first `examples` rows."""
    exported = run.fleet.exported_weights()
    survivors = [machine for machine in run.platform.machines if machine.step == run.safe_step]
    final = {machine.home.name: machine.weights for machine in survivors if machine.exit_code == 0}
    if not final or any(weights != exported for weights in final.values()):
        raise CampaignError(f"the export has the weights {exported}, but the survivors have {final}")
    if wrong := run.fleet.miscounted_examples(exported, examples):
        raise CampaignError(f"{len(wrong)} of {examples} examples are not in the model once: {wrong}")
    run.platform.note(f"the export of step {run.safe_step} has each of {examples} examples once")
