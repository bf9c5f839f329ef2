"""The faults that the fault-injection benchmark can inject.

Each fault is a generator that yields once it has been injected. It yields the process that must stay stopped, if any,
so that the caller can resume a rank that it paused at an injection point. The code after the yield ends the fault.
"""

from __future__ import annotations

import contextlib
import itertools
import random
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

import psutil

from benchmarks.fault_tolerance.fault_fleets import Joined, Run, Setting
from benchmarks.fault_tolerance.fault_rank import REJOIN
from benchmarks.relay import INTERFACE, inside

SLOW_RATE = "1mbit"
Injection = Iterator[psutil.Process | None]
Injector = Callable[[Run, str, random.Random], Injection]


def kill_rank(run: Run, cluster: str, rng: random.Random) -> Injection:
    """Kill one rank of the cluster."""
    rng.choice(run.ranks(cluster)).kill()
    yield None


def kill_cluster(run: Run, cluster: str, rng: random.Random) -> Injection:
    """Kill all of the cluster's processes at once, as in a power failure."""
    for process in run.ranks(cluster, launcher=True):
        process.kill()
    yield None


def lose_disk(run: Run, cluster: str, rng: random.Random) -> Injection:
    """Kill the cluster and delete its checkpoints, so that its experts survive only in a backup."""
    yield from kill_cluster(run, cluster, rng)
    for directory in ("checkpoints", "copies"):
        shutil.rmtree(run.directory / cluster / directory, ignore_errors=True)


def delete_run_directory(run: Run, cluster: str, rng: random.Random) -> Injection:
    """Kill the cluster and delete its whole run directory, as when a spot instance is replaced."""
    yield from kill_cluster(run, cluster, rng)
    for log in ("metrics", "events"):
        run.deleted_rows[cluster, log] = run.rows(cluster, log)
    shutil.rmtree(run.directory / cluster, ignore_errors=True)  # a mount point is only emptied


def freeze(run: Run, cluster: str, rng: random.Random) -> Injection:
    """Stop one rank permanently with SIGSTOP."""
    rank = rng.choice(run.ranks(cluster))
    rank.send_signal(signal.SIGSTOP)
    yield rank


def pause(run: Run, cluster: str, rng: random.Random) -> Injection:
    """Stop one rank for less than the heartbeat timeout."""
    rank = rng.choice(run.ranks(cluster))
    rank.send_signal(signal.SIGSTOP)
    yield rank
    time.sleep(rng.uniform(0.2, 0.5) * run.setting.heartbeat_s)
    rank.send_signal(signal.SIGCONT)


def kill_coordinator(run: Run, cluster: str, rng: random.Random) -> Injection:
    """Kill the coordinator. `launch` restarts it automatically; under `join` it is restarted after a delay."""
    if isinstance(run, Joined):
        run.coordinator.kill()
        run.coordinator.wait()
        yield None
        time.sleep(rng.uniform(0.0, 2.0) * run.setting.heartbeat_s)
        run.coordinate()
    else:
        run.processes("moe_fragment.coordination")[0].kill()
        yield None


def kill_donor(run: Run, cluster: str, rng: random.Random) -> Injection:
    """Kill the cluster, then kill its donor (the cluster that sends it the weights) during the rejoin."""
    donors = [name for name in run.setting.names if name != cluster]
    yield from kill_cluster(run, cluster, rng)
    for name in donors:
        run.moments[name].ask(REJOIN)
    run.until(lambda: any(run.moments[name].caught() for name in donors), "a cluster rejoins")
    for name in donors:
        if run.moments[name].forget():
            yield from kill_cluster(run, name, rng)


def preempt(run: Run, cluster: str, rng: random.Random) -> Injection:
    """Preempt the cluster's command with SIGTERM and restart it later."""
    command = run.command(cluster)
    command.terminate()
    yield None
    code = command.wait(run.setting.patience_s)
    if code != (0 if isinstance(run, Joined) else 130):
        raise RuntimeError(f"the command exited with code {code} after SIGTERM:\n{run.output()[-1500:]}")
    time.sleep(rng.uniform(0.0, 2.0) * run.setting.heartbeat_s)
    run.begin(cluster)


def join_twice(run: Run, cluster: str, rng: random.Random) -> Injection:
    """Start a second instance of a running cluster and check that it is rejected."""
    assert isinstance(run, Joined)
    second = run.join(cluster, f"out={run.home / 'elsewhere'}")
    yield None
    _refused(run, second, f"cluster {cluster} has joined this fleet already")


def join_with_another_recipe(run: Run, cluster: str, rng: random.Random) -> Injection:
    """Restart a cluster with a different recipe, check that it is rejected, then restart it correctly."""
    assert isinstance(run, Joined)
    run.command(cluster).terminate()
    yield None
    run.command(cluster).wait(run.setting.patience_s)
    _refused(
        run,
        run.join(cluster, "train.learning_rate=2e-3"),
        f"train.learning_rate: 0.002 on {cluster}, 0.001 on ",
    )
    run.begin(cluster)


def _refused(run: Run, command: psutil.Popen, why: str) -> None:
    code = command.wait(run.setting.patience_s)
    if not code or why not in run.output():
        raise RuntimeError(
            f"the command exited with code {code}, instead of being refused with: {why}:\n{run.output()[-1500:]}"
        )


def fill_disk(run: Run, cluster: str, rng: random.Random) -> Injection:
    """Fill the cluster's disk temporarily."""
    ballast = run.directory / cluster / "ballast"
    full = f"the disk of {run.directory / cluster} is full", "No space left on device"

    def fill() -> None:
        with contextlib.suppress(OSError), ballast.open("ab", buffering=0) as file:
            while True:
                file.write(bytes(1 << 12))

    def is_reported() -> bool:
        fill()  # A save that was almost complete deletes an older checkpoint, which makes room for all later ones.
        return any(output in run.output() for output in full)

    fill()
    yield None
    try:
        run.until(is_reported, "the cluster reports a full disk")
        time.sleep(rng.uniform(0.0, 2.0) * run.setting.heartbeat_s)
    finally:
        ballast.unlink()


def cut_link(run: Run, cluster: str, rng: random.Random) -> Injection:
    """Drop all packets between two clusters temporarily."""
    yield from _cut(run, cluster, [rng.choice([name for name in run.setting.names if name != cluster])], rng)


def cut_off(run: Run, cluster: str, rng: random.Random) -> Injection:
    """Partition the cluster from the rest of the fleet temporarily."""
    yield from _cut(run, cluster, [name for name in run.setting.names if name != cluster], rng)


def _cut(run: Run, cluster: str, others: Sequence[str], rng: random.Random) -> Injection:
    places = _places(run)
    rules = [
        (namespace, ("route", "{}", "blackhole", f"{address}/32"))
        for other in others
        for (namespace, _), (_, address) in itertools.permutations((places[cluster], places[other]))
    ]
    yield from _apply_temporarily(rules, rng.uniform(0.5, 3.0) * run.setting.heartbeat_s)


def cut_rail(run: Run, cluster: str, rng: random.Random) -> Injection:
    """Drop all packets on one rail between two clusters temporarily."""
    places = _places(run)
    other = rng.choice([name for name in run.setting.names if name != cluster])
    first, second = sorted((cluster, other), key=run.setting.names.index)  # the later cluster connects
    rank = rng.choice(sorted(run.ranks(first), key=lambda process: process.pid))
    (listens, _), (calls, caller) = places[first], places[second]
    with inside(listens):
        listener_ports = {
            str(each.laddr.port)
            for each in rank.net_connections("tcp")
            if each.raddr and each.raddr.ip == caller and each.status == psutil.CONN_ESTABLISHED
        }
    if not listener_ports:
        raise RuntimeError(f"cluster {second} has no link to rank {rank.pid} of cluster {first}")
    rules = [
        (namespace, ("rule", "{}", "ipproto", "tcp", port, listener_port, "blackhole"))
        for listener_port in listener_ports
        for namespace, port in ((listens, "sport"), (calls, "dport"))
    ]
    yield from _apply_temporarily(rules, rng.uniform(0.5, 3.0) * run.setting.heartbeat_s)


def _apply_temporarily(rules: Sequence[tuple[str, Sequence[str]]], seconds: float) -> Injection:
    for namespace, words in rules:
        subprocess.run(["ip", "-n", namespace, *(word.format("add") for word in words)], check=True)
    yield None
    time.sleep(seconds)
    for namespace, words in rules:
        subprocess.run(["ip", "-n", namespace, *(word.format("del") for word in words)], check=True)


def slow_link(run: Run, cluster: str, rng: random.Random) -> Injection:
    """Throttle the cluster's outgoing traffic to `SLOW_RATE` temporarily."""
    device = ("dev", INTERFACE, "root")
    tc = ("tc", "-n", _places(run)[cluster][0], "qdisc")
    bucket = ("tbf", "rate", SLOW_RATE, "burst", "36000", "limit", "4000000")
    subprocess.run([*tc, "add", *device, *bucket], check=True)
    yield None
    time.sleep(rng.uniform(1.0, 3.0) * run.setting.heartbeat_s)
    subprocess.run([*tc, "del", *device], check=True)


def _places(run: Run) -> dict[str, tuple[str, str]]:
    """Namespace and address of each cluster."""
    assert run.network is not None
    rules = zip(run.network.namespaces, run.network.addresses, strict=True)
    return dict(zip(run.setting.names, rules, strict=True))


@dataclass(frozen=True)
class Fault:
    """A kind of fault.

    Attributes:
        act: injects the fault.
        fits: returns whether the fault applies to a fleet.
        caught: whether the fault may also be injected while a rank is paused at an injection point.
    """

    name: str
    act: Injector
    fits: Callable[[Setting], bool] = lambda _: True
    caught: bool = True


def _joined(setting: Setting) -> bool:
    return setting.joined


FAULTS = {
    fault.name: fault
    for fault in (
        Fault("a rank killed", kill_rank),
        Fault("a cluster killed", kill_cluster),
        Fault("a cluster killed, its disk lost", lose_disk),
        Fault("a cluster killed, its run directory deleted", delete_run_directory),
        Fault("a cluster killed, then its donor", kill_donor, lambda setting: len(setting.sizes) > 2),
        Fault("a rank frozen", freeze),
        Fault("a rank paused", pause),
        Fault("a disk full", fill_disk, lambda setting: setting.disks),
        Fault("the coordinator killed", kill_coordinator),
        Fault("a cluster sent away by SIGTERM", preempt, _joined),
        Fault("the fleet ended by SIGTERM", preempt, lambda setting: not setting.joined),
        Fault("a cluster joined twice", join_twice, _joined, caught=False),
        Fault("a cluster back with another recipe", join_with_another_recipe, _joined, caught=False),
        Fault("a link cut for a while", cut_link, _joined),
        Fault("a cluster cut off for a while", cut_off, _joined),
        Fault("a link slow for a while", slow_link, _joined),
        Fault("one rail of two cut for a while", cut_rail, lambda each: each.joined and min(each.sizes) > 1),
    )
}
