"""The one-process loop of the pre-training benchmarks trains the same model as four real clusters."""

import pytest

from benchmarks.architecture.simulation import Method, simulate
from benchmarks.architecture.variants import SITES, model_config
from moe_fragment.observe import RunLog
from tests.fleet.harness import NAMES
from tests.train.runs import EVERYWHERE, load, recipe_for, train

pytestmark = pytest.mark.slow

SIZES = (1,) * SITES
STEPS = 9
PINNED = {"placement": {"policy": "even", "table": None}}
DILOCO = {"strategy": "diloco", "every": 3, "outer": {"learning_rate": 0.8, "momentum": 0.6}}
CASES = {
    "pinned experts": ("few-half", PINNED, Method()),
    "dense": ("dense", EVERYWHERE, Method()),
    "DiLoCo": (
        "few-half",
        EVERYWHERE | {"sync": DILOCO},
        Method(every=3, outer_rate=0.8, outer_momentum=0.6),
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_simulation_reaches_the_held_out_loss_of_a_fleet(fleets, tmp_path, case):
    variant, sections, method = CASES[case]
    fields = recipe_for(
        tmp_path,
        sizes=SIZES,
        sections=sections,
        steps=STEPS,
        global_batch_size=2 * SITES,
        shares=dict.fromkeys(NAMES[:SITES], 2),
        optimizer="muon",
    )
    fields["model"]["config"] = model_config(variant)
    fleets(*SIZES).run(train, fields)
    recipe = load(fields)
    actual = RunLog(recipe.run_directory).summary()["eval_loss"]
    assert simulate(recipe, method, SITES) == pytest.approx(actual, abs=1e-4)
