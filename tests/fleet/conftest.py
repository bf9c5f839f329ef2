"""Fleets shared by all tests here; see `harness`."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.fleet.harness import Fleets

TIMEOUT_S = 400.0
"""Of a test; above the harness's own time-outs, whose messages are better."""


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if "fleets" in getattr(item, "fixturenames", ()) and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(TIMEOUT_S))


def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    # Idle ranks take time from the tests that follow, so fleets end with the last test that shares them.
    running = getattr(item, "funcargs", {}).get("fleets")
    if running and nextitem and "fleets" not in getattr(nextitem, "fixturenames", ()):
        running.close()


@pytest.fixture(scope="session")
def fleets() -> Iterator[Fleets]:
    """`fleets(2, 1)`: a running fleet of a cluster of two ranks and one of one."""
    running = Fleets()
    try:
        yield running
    finally:
        running.close()
