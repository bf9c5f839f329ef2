"""An unused expert is a finding, unless the pretrained model hardly used it on this data before training."""

import pytest

from moe_fragment.diagnosis import diagnose
from moe_fragment.settings.recipe import Recipe
from tests.diagnosis.synthetic_logs import during, write_log

UNUSED = [0.0, 0.3, 0.3, 0.4]
RARELY_USED = [0.01, 0.3, 0.3, 0.39]
BALANCED = [0.25] * 4


@pytest.mark.parametrize(
    ("recipe", "initial_routing", "causes"),
    [
        ("demo", UNUSED, ["starved_expert"]),
        ("task", UNUSED, []),
        ("task", RARELY_USED, []),
        ("task", BALANCED, ["starved_expert"]),
    ],
)
def test_only_starvation_during_training_is_reported(tmp_path, recipe, initial_routing, causes):
    changes = [during(1, 40, routing=initial_routing), during(41, 100, routing=UNUSED)]
    write_log(tmp_path, *changes, names=("alpha", "beta"))
    (tmp_path / "alpha" / "recipe.yaml").write_text(Recipe.load(recipe).dump())
    assert [finding.cause for finding in diagnose(tmp_path).findings] == causes
