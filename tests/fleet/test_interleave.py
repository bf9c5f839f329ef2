"""Parts of a micro-batch that take turns."""

from __future__ import annotations

import pytest

from tests.fleet.harness import Fleets
from tests.fleet.test_parity import check_same_as_one_process
from tests.fleet.training import Scenario

CASES = {
    "2-fragment": Scenario(model="fragment", accumulation=2, interleave=2),
    "2-more-parts-than-sequences": Scenario(interleave=8),
    "2-padding": Scenario(sizes=(2, 1), zero="zero2-fp32", layout="uneven", padding="left", interleave=2),
    "2-checkpointing": Scenario(model="fragment", accumulation=2, checkpointing=True, interleave=3),
    "3-pipeline": Scenario(
        sizes=(2, 2), model="fragment", accumulation=4, partition=(2, 3), checkpointing=True, interleave=2
    ),
    "2-pipeline-more-parts-than-sequences": Scenario(
        sizes=(2, 2), accumulation=4, partition=(2, 3), interleave=8
    ),
    "2-stock-shared-experts": Scenario(model="glm4", checkpointing=True, interleave=2),
    "1-stock-shared-experts-zero3": Scenario(
        sizes=(2, 1), model="glm4", zero="zero3-fp32", checkpointing=True
    ),
    "2-spread-experts": Scenario(sizes=(2, 2), parallel=((1.0, 1.0), (1.0, 1.0)), interleave=2),
}


@pytest.mark.parametrize("name", CASES)
def test_same_as_one_process(fleets: Fleets, name: str) -> None:
    check_same_as_one_process(fleets, CASES[name], f"interleave {name}")
