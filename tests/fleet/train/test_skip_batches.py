"""`train.skip_batches` passes over exactly those batches, for each kind of data, and a checkpoint remembers it."""

import pytest

from moe_fragment.observe import RunLog
from tests.fleet.train.test_corpora import corpus_recipe, train
from tests.train.runs import losses_of, recipe_for, refused

pytestmark = pytest.mark.slow
FROZEN = {"learning_rate": 1e-12, "checkpoint_every": 2}
"""The weights do not move, so a loss identifies its batch."""
BATCH = 5


def local_steps(home):
    sections = {"sync": {"strategy": "diloco", "every": 2}}
    return recipe_for(home, sections=sections, **FROZEN)


def site_local(home):
    recipe = recipe_for(home, **FROZEN)
    for domain in recipe["data"]["domains"].values():
        domain["files"] = dict.fromkeys(("ada", "bob"), domain["files"])
    return recipe


RECIPES = {
    "corpus": lambda home: corpus_recipe(home, 200, **FROZEN),
    "local-steps": local_steps,
    "site-local": site_local,
}


def changed(recipe, name, **fields):
    return recipe | {"name": name, "train": recipe["train"] | fields}


@pytest.mark.parametrize("kind", RECIPES)
def test_later_batches_take_their_place(fleets, tmp_path, kind):
    recipe = RECIPES[kind](tmp_path)
    recipe["model"]["config"]["router_bias"] = False  # It moves without a learning rate.
    fleet = fleets(2, 1)
    fleet.run(train, changed(recipe, "run", steps=11))
    fleet.run(train, changed(recipe, "skipping", steps=2, skip_batches=[4, 6]))
    fleet.run(train, changed(recipe, "skipping", steps=6))
    fleet.run(train, changed(recipe, "skipping", steps=8, skip_batches=[4, 6]))
    skipping = losses_of(tmp_path, changed(recipe, "skipping"))
    plain = losses_of(tmp_path, recipe)
    assert len(skipping) == 2 * 8
    for (cluster, step), loss in skipping.items():
        assert loss == pytest.approx(plain[cluster, step if step < 4 else step + 3], abs=1e-6)
    assert RunLog(tmp_path / "skipping").summary()["untrained_samples"] == 3 * BATCH
    for messages in fleet.run(refused, changed(recipe, "run", steps=12, skip_batches=[4, 6])):
        assert all("rollback RECIPE --skip 4-6" in message for message in messages)
