"""A run that continues with longer sequences keeps its tokens per step and per micro-batch."""

import pytest
import yaml

from moe_fragment.starter.longer_context import with_context
from moe_fragment.starter.trained_run import TrainedRun
from tests.train.runs import recipe_for


@pytest.mark.parametrize(
    ("overrides", "expected"),
    [
        (["data.sequence_length=16"], (288, 16, 32)),
        (["data.sequence_length=32"], (144, 16, 32)),
        (["data.sequence_length=64"], (72, 24, 64)),
        (["data.sequence_length=256"], (18, 6, 256)),
        (["data.sequence_length=65536"], (3, 1, 65536)),
        (["data.sequence_length=32", "train.global_batch_size=288"], (288, 32, 32)),
        (["data.sequence_length=64", "model.config.max_position_embeddings=128"], (72, 24, 128)),
    ],
)
def test_batch_accumulation_and_position_limit(tmp_path, overrides, expected):
    fields = recipe_for(
        tmp_path,
        config={"max_position_embeddings": 32},
        global_batch_size=288,
        gradient_accumulation_steps=16,
    )
    (tmp_path / "recipe.yaml").write_text(yaml.safe_dump(fields))
    run = TrainedRun(tmp_path / "recipe.yaml", overrides)
    recipe = with_context(run.trained, lambda changes: run.load_branch("branch", changes))
    train = recipe.train
    limit = recipe.model.config["max_position_embeddings"]
    assert (train.global_batch_size, train.gradient_accumulation_steps, limit) == expected
