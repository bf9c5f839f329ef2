"""What `benchmarks.fault_tolerance.faults` lets happen to a cluster, or to what it needs.

Each is a generator. It yields when it has happened, at first the process that is to stand still from then on, if there
is one: whoever had caught a rank at some moment lets it go on. What follows ends the fault, if it has an end.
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
from benchmarks.fault_tolerance.fault_rank import WELCOME
from benchmarks.relay import INTERFACE, inside

SLOW_RATE = "1mbit"
Happening = Iterator[psutil.Process | None]
Act = Callable[[Run, str, random.Random], Happening]


# -- processes -------------------------------------------------------------------------------------------------------


def kill_rank(run: Run, cluster: str, draw: random.Random) -> Happening:
    """One rank is gone."""
    draw.choice(run.ranks(cluster)).kill()
    yield None


def kill_cluster(run: Run, cluster: str, draw: random.Random) -> Happening:
    """All of it is gone at once, as without power."""
    for process in run.ranks(cluster, launcher=True):
        process.kill()
    yield None


def lose_disk(run: Run, cluster: str, draw: random.Random) -> Happening:
    """All of it is gone, and what it has saved: its own experts are on another cluster's disk."""
    yield from kill_cluster(run, cluster, draw)
    for directory in ("checkpoints", "copies"):
        shutil.rmtree(run.directory / cluster / directory, ignore_errors=True)


def freeze(run: Run, cluster: str, draw: random.Random) -> Happening:
    """One rank stands still for good."""
    rank = draw.choice(run.ranks(cluster))
    rank.send_signal(signal.SIGSTOP)
    yield rank


def pause(run: Run, cluster: str, draw: random.Random) -> Happening:
    """One rank stands still for less than the heartbeat time-out."""
    rank = draw.choice(run.ranks(cluster))
    rank.send_signal(signal.SIGSTOP)
    yield rank
    time.sleep(draw.uniform(0.2, 0.5) * run.setting.heartbeat_s)
    rank.send_signal(signal.SIGCONT)


def kill_coordinator(run: Run, cluster: str, draw: random.Random) -> Happening:
    """Another one takes its place, which a launch sees to; a person does so after a while."""
    if isinstance(run, Joined):
        run.coordinator.kill()
        run.coordinator.wait()
        yield None
        time.sleep(draw.uniform(0.0, 2.0) * run.setting.heartbeat_s)
        run.coordinate()
    else:
        run.processes("moe_fragment.coordination")[0].kill()
        yield None


def kill_donor(run: Run, cluster: str, draw: random.Random) -> Happening:
    """Another cluster dies while it gives this one, which has been killed, what it needs."""
    donors = [name for name in run.setting.names if name != cluster]
    yield from kill_cluster(run, cluster, draw)
    for name in donors:
        run.moments[name].ask(WELCOME)
    run.until(lambda: any(run.moments[name].caught() for name in donors), "a cluster is welcomed")
    for name in donors:
        if run.moments[name].forget():
            yield from kill_cluster(run, name, draw)


# -- commands --------------------------------------------------------------------------------------------------------


def send_away(run: Run, cluster: str, draw: random.Random) -> Happening:
    """SIGTERM, as before a machine is taken away: what belongs to the command leaves, and is started again later."""
    command = run.command(cluster)
    command.terminate()
    yield None
    code = command.wait(run.setting.patience_s)
    if code != (0 if isinstance(run, Joined) else 130):
        raise RuntimeError(f"it ended with code {code} after SIGTERM:\n{run.said()[-1500:]}")
    time.sleep(draw.uniform(0.0, 2.0) * run.setting.heartbeat_s)
    run.begin(cluster)


def join_twice(run: Run, cluster: str, draw: random.Random) -> Happening:
    """Somebody starts a cluster that trains on another machine too, and is refused."""
    assert isinstance(run, Joined)
    second = run.join(cluster, f"out={run.home / 'elsewhere'}")
    yield None
    _refused(run, second, f"cluster {cluster} has joined this fleet already")


def join_with_another_recipe(run: Run, cluster: str, draw: random.Random) -> Happening:
    """A cluster leaves, and is started with another recipe, which is refused; then with the right one."""
    assert isinstance(run, Joined)
    run.command(cluster).terminate()
    yield None
    run.command(cluster).wait(run.setting.patience_s)
    _refused(run, run.join(cluster, "train.learning_rate=2e-3"), "train.learning_rate: 0.002 against 0.001")
    run.begin(cluster)


def _refused(run: Run, command: psutil.Popen, why: str) -> None:
    code = command.wait(run.setting.patience_s)
    if not code or why not in run.said():
        raise RuntimeError(
            f"it ended with code {code}, and was not refused because {why}:\n{run.said()[-1500:]}"
        )


# -- disks -----------------------------------------------------------------------------------------------------------


def fill_disk(run: Run, cluster: str, draw: random.Random) -> Happening:
    """Nothing more can be written to the cluster's run directory, until somebody makes room."""
    ballast = run.directory / cluster / "ballast"
    with contextlib.suppress(OSError), ballast.open("wb", buffering=0) as file:
        while True:
            file.write(bytes(1 << 12))
    yield None
    # What was left of the checkpoint that did not fit any more may have made some room.
    full = f"the disk of {run.directory / cluster} is full", "No space left on device"
    try:
        run.until(lambda: any(said in run.said() for said in full), "the cluster says that its disk is full")
        time.sleep(draw.uniform(0.0, 2.0) * run.setting.heartbeat_s)
    finally:
        ballast.unlink()


# -- links -----------------------------------------------------------------------------------------------------------


def cut_link(run: Run, cluster: str, draw: random.Random) -> Happening:
    """Nothing gets through between two clusters for a while."""
    yield from _cut(
        run, cluster, [draw.choice([name for name in run.setting.names if name != cluster])], draw
    )


def cut_off(run: Run, cluster: str, draw: random.Random) -> Happening:
    """Nothing gets through to a cluster for a while."""
    yield from _cut(run, cluster, [name for name in run.setting.names if name != cluster], draw)


def _cut(run: Run, cluster: str, others: Sequence[str], draw: random.Random) -> Happening:
    places = _places(run)
    ways = [
        (namespace, ("route", "{}", "blackhole", f"{address}/32"))
        for other in others
        for (namespace, _), (_, address) in itertools.permutations((places[cluster], places[other]))
    ]
    yield from _for_a_while(ways, draw.uniform(0.5, 3.0) * run.setting.heartbeat_s)


def cut_rail(run: Run, cluster: str, draw: random.Random) -> Happening:
    """Nothing gets through on one of the rails between two clusters for a while."""
    places = _places(run)
    other = draw.choice([name for name in run.setting.names if name != cluster])
    first, second = sorted((cluster, other), key=run.setting.names.index)  # who comes later calls
    rank = draw.choice(sorted(run.ranks(first), key=lambda process: process.pid))
    (listens, _), (calls, caller) = places[first], places[second]
    with inside(listens):
        doors = {
            str(each.laddr.port)
            for each in rank.net_connections("tcp")
            if each.raddr and each.raddr.ip == caller and each.status == psutil.CONN_ESTABLISHED
        }
    if not doors:
        raise RuntimeError(f"cluster {second} has no link to rank {rank.pid} of cluster {first}")
    ways = [
        (namespace, ("rule", "{}", "ipproto", "tcp", port, door, "blackhole"))
        for door in doors
        for namespace, port in ((listens, "sport"), (calls, "dport"))
    ]
    yield from _for_a_while(ways, draw.uniform(0.5, 3.0) * run.setting.heartbeat_s)


def _for_a_while(ways: Sequence[tuple[str, Sequence[str]]], seconds: float) -> Happening:
    for namespace, words in ways:
        subprocess.run(["ip", "-n", namespace, *(word.format("add") for word in words)], check=True)
    yield None
    time.sleep(seconds)
    for namespace, words in ways:
        subprocess.run(["ip", "-n", namespace, *(word.format("del") for word in words)], check=True)


def slow_link(run: Run, cluster: str, draw: random.Random) -> Happening:
    """What leaves the cluster does so at a hundredth of the rate for a while."""
    device = ("dev", INTERFACE, "root")
    tc = ("tc", "-n", _places(run)[cluster][0], "qdisc")
    bucket = ("tbf", "rate", SLOW_RATE, "burst", "36000", "limit", "4000000")
    subprocess.run([*tc, "add", *device, *bucket], check=True)
    yield None
    time.sleep(draw.uniform(1.0, 3.0) * run.setting.heartbeat_s)
    subprocess.run([*tc, "del", *device], check=True)


def _places(run: Run) -> dict[str, tuple[str, str]]:
    """Namespace and address of each cluster."""
    assert run.network is not None
    ways = zip(run.network.namespaces, run.network.addresses, strict=True)
    return dict(zip(run.setting.names, ways, strict=True))


# -- all of them -----------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Fault:
    """A kind of fault.

    Attributes:
        name: for tables.
        act: lets it happen.
        fits: the fleets to which it can.
        caught: whether it also comes at a chosen moment of a rank.
    """

    name: str
    act: Act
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
        Fault("a cluster killed, then its donor", kill_donor, lambda setting: len(setting.sizes) > 2),
        Fault("a rank frozen", freeze),
        Fault("a rank paused", pause),
        Fault("a disk full", fill_disk, lambda setting: setting.disks),
        Fault("the coordinator killed", kill_coordinator),
        Fault("a cluster sent away by SIGTERM", send_away, _joined),
        Fault("the fleet ended by SIGTERM", send_away, lambda setting: not setting.joined),
        Fault("a cluster joined twice", join_twice, _joined, caught=False),
        Fault("a cluster back with another recipe", join_with_another_recipe, _joined, caught=False),
        Fault("a link cut for a while", cut_link, _joined),
        Fault("a cluster cut off for a while", cut_off, _joined),
        Fault("a link slow for a while", slow_link, _joined),
        Fault("one rail of two cut for a while", cut_rail, lambda each: each.joined and min(each.sizes) > 1),
    )
}
"""By name."""
