"""Groups and orders the tests for xdist (`-n 2 --dist loadgroup --no-loadscope-reorder`).

A free worker takes the next group. A group is a module, so that each module's fixtures start only once.
"""

from __future__ import annotations

from collections import defaultdict

import pytest

KEEPS_FLEETS = pytest.StashKey[bool]()
"""Whether any test of this test's group uses the `fleets` fixture."""


def group_for_workers(items: list[pytest.Item]) -> None:
    """Mark each test with its group, and sort the groups.

    The modules that use `fleets` go first. Each worker keeps its own fleets running until it has finished the last
    of these modules. The other groups follow by descending timeout, so that the workers finish at about the same time.
    """
    groups: dict[str, list[pytest.Item]] = defaultdict(list)
    for item in items:
        name = "lab" if _uses(item, "lab") else item.nodeid.partition("::")[0]  # one JupyterLab for all
        item.add_marker(pytest.mark.xdist_group(name))
        groups[name].append(item)
    with_fleets = {name for name, tests in groups.items() if any(_uses(test, "fleets") for test in tests)}
    for name, tests in groups.items():
        for test in tests:
            test.stash[KEEPS_FLEETS] = name in with_fleets
    order = sorted(
        groups, key=lambda name: (name not in with_fleets, -_find_longest_timeout_s(groups[name]), name)
    )
    items[:] = [test for name in order for test in groups[name]]


def _uses(item: pytest.Item, fixture: str) -> bool:
    return fixture in getattr(item, "fixturenames", ())


def _find_longest_timeout_s(tests: list[pytest.Item]) -> float:
    markers = [test.get_closest_marker("timeout") for test in tests]
    return max((marker.args[0] for marker in markers if marker), default=0.0)
