"""One JupyterLab for all browser tests."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.notebooks.lab import Lab
from tests.viz.conftest import record

__all__ = ["lab", "record"]


def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    # An open page slows down later tests, so close it after the last test that uses it.
    running = getattr(item, "funcargs", {}).get("lab")
    if running and nextitem and "lab" not in getattr(nextitem, "fixturenames", ()):
        running.close()


@pytest.fixture(scope="session")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    """Start the JupyterLab server and the browser."""
    started = Lab(tmp_path_factory.mktemp("lab"))
    yield started
    started.close()
