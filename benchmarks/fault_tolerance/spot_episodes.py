"""The patterns of faults in the spot campaign. The run's seed chooses their victims, signals and moments."""

from __future__ import annotations

from collections.abc import Callable

from benchmarks.fault_tolerance.spot_run import CHECKPOINT_EVERY, CLUSTERS, SpotRun
from moe_fragment.launch.startup_phases import PHASES

Episode = Callable[[SpotRun], None]
_WAITING = PHASES.index("waiting for the other clusters")
_BUILDING = PHASES.index("building the model")


def _train(run: SpotRun) -> None:
    run.train_to(run.step + run.rng.randint(1, 3 * CHECKPOINT_EVERY // 2))


def _begin(run: SpotRun) -> list[str]:
    """Let the complete fleet train for a while, and return the clusters in random order."""
    run.recover()
    run.wait("the first upload", lambda: run.safe_step)
    _train(run)
    return run.rng.sample(CLUSTERS, len(CLUSTERS))


def _start(run: SpotRun, cluster: str, phase: int) -> None:
    """Wait until a new machine of `cluster` has reached a startup phase."""
    run.platform.unavailable.discard(cluster)
    running = run.platform.running
    run.wait(f"{cluster} to start", lambda: cluster in running and running[cluster].phase >= phase)


def fault_during_startup(run: SpotRun) -> None:
    """Lose one machine while the fleet starts."""
    cluster = run.rng.choice(CLUSTERS)
    _start(run, cluster, run.rng.choice((_WAITING, _BUILDING)))
    run.reclaim(cluster)
    run.platform.unavailable.clear()


def single_fault(run: SpotRun) -> None:
    """Lose one machine."""
    run.reclaim(_begin(run)[0])


def overlapping_faults(run: SpotRun) -> None:
    """Lose a second machine while the first is away."""
    for cluster in _begin(run)[:2]:
        run.reclaim(cluster)
        _train(run)


def fault_during_rejoin(run: SpotRun) -> None:
    """Lose one machine, and then its replacement or a survivor during the rejoin."""
    first, second, _ = _begin(run)
    run.reclaim(first)
    _start(run, first, _BUILDING)
    run.train_to(run.step + run.rng.randint(0, 2))
    run.reclaim(run.rng.choice((first, second)))


def stranded_joiner(run: SpotRun) -> None:
    """Lose one machine, and then both survivors while its replacement is about to join them."""
    first, *survivors = _begin(run)
    run.reclaim(first)
    _start(run, first, _BUILDING)
    run.reclaim(*survivors)


def donors_lost(run: SpotRun) -> None:
    """Lose one machine, and then both survivors while its replacement receives their weights."""
    first, *survivors = _begin(run)
    run.reclaim(first)
    _start(run, first, _BUILDING + 1)
    run.reclaim(*survivors)


def sudden_outage(run: SpotRun) -> None:
    """Lose all machines at once, and one more while the fleet resumes."""
    run.reclaim(*_begin(run))
    run.resume(lambda: fault_during_startup(run))


def gradual_outage(run: SpotRun) -> None:
    """Lose all machines in turn, while the survivors train on."""
    *earlier, last = _begin(run)
    for cluster in earlier:
        run.reclaim(cluster)
        _train(run)
    run.reclaim(last)
    run.resume()


def absence_at_the_end(run: SpotRun) -> None:
    """Lose one machine near the end, and replace it only after the other clusters have finished."""
    cluster = _begin(run)[0]
    assert run.steps is not None
    run.train_to(run.steps - run.rng.randint(CHECKPOINT_EVERY, 2 * CHECKPOINT_EVERY))
    run.reclaim(cluster)
    run.wait("the survivors to finish", lambda: not run.platform.running)


def outage_at_the_end(run: SpotRun) -> None:
    """Lose all machines during the last steps or the last upload."""
    clusters = _begin(run)
    assert run.steps is not None
    run.train_to(run.steps - run.rng.randint(0, 3))
    run.reclaim(*(cluster for cluster in clusters if cluster in run.platform.running))
    run.resume()


SCHEDULES: tuple[tuple[Episode, ...], ...] = (
    (fault_during_startup, overlapping_faults, sudden_outage, fault_during_rejoin, absence_at_the_end),
    (gradual_outage, single_fault, stranded_joiner, outage_at_the_end),
    (donors_lost, gradual_outage, donors_lost, absence_at_the_end),
)
"""The episodes of a mode's runs, which take these schedules in turn. Each has ten faults."""
