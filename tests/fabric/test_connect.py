"""How long clusters wait for each other: at the start, and after a preemption notice. Each cluster is a thread."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch.distributed as dist

from moe_fragment.coordination import Coordinator, FleetError
from moe_fragment.fabric import FAILED, OK, Fabric, FabricConfig, connect
from moe_fragment.launch.exit_codes import input_error_code
from moe_fragment.launch.preemption import AFTER_OUTER_STEP, NOW, PreemptionNotice
from moe_fragment.runtime import wait_interrupter
from moe_fragment.runtime.wait_interrupter import WaitInterrupter
from moe_fragment.schema import ConfigError
from tests.fleet.harness import topology_of
from tests.patience import scale_timeout

START_SOON = {"min_clusters_to_start": 1, "start_timeout": "0.1 s"}


class Threads:
    """A coordinator, and a thread for each call that may block."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        self._stack = stack
        self.submit = stack.enter_context(ThreadPoolExecutor(8)).submit
        self._coordinator = Coordinator(1, heartbeat_timeout_s=30.0)
        stack.callback(self._coordinator.close)

    def connect(self, cluster: str, clusters: int, data: str = "", **settings: Any) -> Future[Fabric]:
        """Start connecting `cluster` to a fleet of `clusters`, with these `fabric` settings."""

        def run() -> Fabric:
            fabric = connect(
                topology_of((1,) * clusters),
                FabricConfig(**settings),
                cluster=cluster,
                coordinator=self._coordinator.address,
                facts={"data": data},
            )
            self._stack.callback(fabric.close)
            self._stack.callback(fabric.leave)
            return fabric

        return self.submit(run)


def result(future: Future[Any]) -> Any:
    return future.result(scale_timeout(10.0))


def vote(fabric: Fabric) -> int:
    with fabric.commit_scope(0) as scope:
        return scope.vote().outcome


@pytest.fixture
def threads() -> Iterator[Threads]:
    with contextlib.ExitStack() as stack:
        if not dist.is_initialized():
            dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
            stack.callback(dist.destroy_process_group)
        yield Threads(stack)


@pytest.fixture
def pair(threads: Threads) -> list[Fabric]:
    fabrics = [*map(result, [threads.connect("ada", 2), threads.connect("bob", 2)])]
    assert [*map(result, [threads.submit(vote, fabric) for fabric in fabrics])] == [OK, OK]
    return fabrics


@pytest.fixture
def notice(pair: list[Fabric], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[PreemptionNotice]:
    """The preemption notice of the first cluster."""
    monkeypatch.setattr(wait_interrupter, "_POLL_S", 0.01)
    created = PreemptionNotice(tmp_path)
    with contextlib.closing(WaitInterrupter(created, pair[0])):
        yield created


def rendezvous(fabric: Fabric) -> None:
    fabric.request_rendezvous()
    fabric.begin_step(0)


def test_notice_ends_the_wait_for_a_vote(
    threads: Threads, pair: list[Fabric], notice: PreemptionNotice
) -> None:
    waiting = threads.submit(vote, pair[0])
    notice.write(AFTER_OUTER_STEP)
    time.sleep(0.2)
    assert not waiting.done()
    notice.write(NOW)
    assert result(waiting) == FAILED


@pytest.mark.parametrize(
    "wait", [rendezvous, lambda fabric: fabric.gather("key", 0)], ids=["rendezvous", "gather"]
)
def test_notice_ends_the_wait_for_the_coordinator(
    threads: Threads, pair: list[Fabric], notice: PreemptionNotice, wait: Callable[[Fabric], object]
) -> None:
    waiting = threads.submit(wait, pair[0])
    notice.write(NOW)
    with pytest.raises(FleetError, match="this cluster has left"):
        result(waiting)


def test_notice_spares_a_step_that_is_being_computed(
    threads: Threads, pair: list[Fabric], notice: PreemptionNotice
) -> None:
    peer = threads.submit(vote, pair[1])
    with pair[0].commit_scope(0) as scope:
        notice.write(NOW)
        time.sleep(0.3)
        assert scope.vote().outcome == OK
    assert result(peer) == OK


def test_late_cluster_that_overtakes_the_first_does_not_make_it_wait(threads: Threads) -> None:
    first = result(threads.connect("ada", 3, **START_SOON))
    late = result(threads.connect("bob", 3, **START_SOON))
    assert (first.is_late_joiner, first.present) == (False, (0,))
    assert late.is_late_joiner
    overtaking = threads.submit(late.gather, "base model", "bob", kept=True)
    time.sleep(0.1)
    assert result(threads.submit(first.gather, "base model", "ada", kept=True)) == ["ada"]
    assert result(overtaking) == ["ada"]


def test_too_few_clusters_wait_beyond_the_start_timeout(threads: Threads) -> None:
    settings = START_SOON | {"min_clusters_to_start": 2, "min_clusters": 2}
    first = threads.connect("ada", 3, **settings)
    time.sleep(0.5)
    assert not first.done()
    second = threads.connect("cyd", 3, **settings)
    assert result(first).present == result(second).present == (0, 2)


def test_cluster_with_other_data_is_invalid_input(threads: Threads) -> None:
    result(threads.connect("ada", 2, "old", **START_SOON))
    with pytest.raises(ConfigError, match="differ in data") as refusal:
        result(threads.connect("bob", 2, "new", **START_SOON))
    assert isinstance(refusal.value, FleetError)
    assert input_error_code(refusal.value) == 2


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"start_timeout": "1 min"}, "set fabric.min_clusters_to_start"),
        (START_SOON | {"start_timeout": "1 h"}, r"at most join_timeout \(10 min\), got 1 h"),
    ],
)
def test_start_timeout_that_would_be_ignored_is_refused(settings: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        FabricConfig(**settings)
