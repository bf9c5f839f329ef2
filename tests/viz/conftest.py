"""Recorded runs whose files are closed when a test ends."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from tests.viz.recorded import Recorded


@pytest.fixture
def record() -> Iterator[Callable[..., Recorded]]:
    """Return a factory for synthetic runs."""
    made: list[Recorded] = []

    def make(*arguments: object, **options: object) -> Recorded:
        made.append(Recorded(*arguments, **options))  # type: ignore[arg-type]
        return made[-1]

    yield make
    for run in made:
        run.close()
