"""A run on a large dataset keeps the sample order that it began with."""

import shutil
from unittest import mock

import pytest

from moe_fragment.data import mixture
from tests.train.runs import EVERYWHERE, recipe_for, run_on


def order_of(rank, recipe, min_sequences):
    """Train and save one step, and return the start of the cluster's sample order."""
    with mock.patch.object(mixture, "MIN_SEQUENCES", min_sequences), run_on(rank, recipe) as run:
        run.step()
        run.fleet.save_checkpoint()
        return [*map(run.data.locate, range(20))]


@pytest.mark.slow
def test_a_stored_run_keeps_its_order_on_a_cluster_without_checkpoints(fleets, tmp_path):
    fleet, orders = fleets(2, 1), []
    for name, min_sequences in (("in-memory", 10**9), ("feistel", 100)):
        recipe = recipe_for(tmp_path, name=name, model="qwen3", sections=EVERYWHERE)
        orders.append(fleet.run(order_of, recipe, min_sequences))
        shutil.rmtree(tmp_path / name / "bob")
        assert fleet.run(order_of, recipe, 100) == orders[-1]
    assert orders[0] != orders[1]
