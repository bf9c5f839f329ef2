"""Helpers that run coordinator clients in this process, without any training."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

from moe_fragment.coordination import Coordinator, FleetError, Member

NAMES = ("ada", "bob", "cyd")


def member(coordinator: Coordinator | str, name: str, **options: Any) -> Member:
    """Connect a single-gateway cluster named `name` to the coordinator."""
    arguments: dict[str, Any] = {
        "names": NAMES[:2],
        "rail": 0,
        "rails": 1,
        "life": name,
        "door": "1",
        "heartbeat_timeout_s": 5.0,
        "patience_s": 10.0,
        "gone": lambda cluster, reason: None,
    }
    address = coordinator if isinstance(coordinator, str) else coordinator.address
    return Member(address, cluster=name, **{**arguments, **options})


def at_once(*acts: Callable[[], Any]) -> list[Any]:
    """Run the callables concurrently, and return each one's result or the `FleetError` it raised."""
    results: list[Any] = [None] * len(acts)

    def run(index: int) -> None:
        try:
            results[index] = acts[index]()
        except FleetError as error:
            results[index] = error

    threads = [threading.Thread(target=run, args=(index,)) for index in range(len(acts))]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return results
