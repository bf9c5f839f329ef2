"""The planner's sizes of a checkpoint and of an expert backup are those of a real run."""

import pytest

from moe_fragment.checkpoint.format import Checkpoint
from moe_fragment.fault_tolerance.checkpoint_transport import serialize_checkpoint
from moe_fragment.fault_tolerance.expert_backup import unreplicated_parameters
from moe_fragment.planning.cost_model.checkpoint_size import backup_bytes, checkpoint_bytes
from moe_fragment.run_directory import checkpoint_path
from moe_fragment.train.preflight.planner_inputs import candidate_of, job_from_recipe, relative_speed_fleet
from tests.fleet.finetuning import SLOW_LINK, finetune_recipe, save_base
from tests.train.runs import EVERYWHERE, load, recipe_for, train

pytestmark = pytest.mark.slow
WIDE = {"hidden_size": 128, "moe_intermediate_size": 128}
"""Large enough that the files' headers take little of their size."""


def predicted(size, recipe):
    loaded = load(recipe)
    job = job_from_recipe(loaded)
    return size(job, relative_speed_fleet(loaded, job), candidate_of(loaded, job), 1)


@pytest.mark.parametrize(
    "sync",
    [
        SLOW_LINK["sync"],
        {"strategy": "overlapped_local_sgd", "every": 1, "codec": "int4"},
        {"strategy": "overlapped_local_sgd", "every": 1, "codec": "sign", "error_feedback": 1.0},
        {"strategy": "allreduce", "codec": "int4", "error_feedback": 1.0},
    ],
    ids=lambda sync: f"{sync['strategy']}-{sync['codec']}",
)
def test_size_of_a_lora_checkpoint(fleets, tmp_path, sync):
    """The first two are the modes that `init` chooses for the README's command."""
    base = save_base(tmp_path / "base", **WIDE)
    sections = {**EVERYWHERE, "sync": sync}
    recipe = finetune_recipe(tmp_path, base, {"lora": {"r": 64}}, sections=sections, checkpoint_every=3)
    fleets(2, 1).run(train, recipe)
    files = checkpoint_path(tmp_path / "run" / "bob", 3).iterdir()
    assert sum(file.stat().st_size for file in files) == pytest.approx(
        predicted(checkpoint_bytes, recipe), rel=0.03
    )


def test_size_of_an_expert_backup(fleets, tmp_path):
    recipe = recipe_for(tmp_path, config=WIDE, steps=1)
    fleets(2, 1).run(train, recipe)
    checkpoint = Checkpoint(checkpoint_path(tmp_path / "run" / "bob", 1))
    names = unreplicated_parameters(checkpoint.manifest)
    messages = serialize_checkpoint(checkpoint, names, buffers=False, half_moments=True)
    assert sum(map(len, messages)) == pytest.approx(predicted(backup_bytes, recipe), rel=0.03)
