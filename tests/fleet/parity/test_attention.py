"""gpt-oss, with its sinks and sliding windows, trains per document as it does on padded rows with eager attention."""

import json

import pytest

from tests.fleet.finetuning import finetune_recipe
from tests.fleet.train.test_dpo import LAYOUTS, make_pairs
from tests.train.published import publish
from tests.train.runs import losses_of, train


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["zero3", "cross-cluster-pipeline"])
def test_losses_match_eager_attention(fleets, tmp_path, layout):
    base = publish(tmp_path / "base", "gpt_oss", num_local_experts=6, sliding_window=3)
    examples = tmp_path / "examples.jsonl"
    rows = [{"prompt": pair["prompt"], "completion": pair["chosen"]} for pair in make_pairs(60, "text")]
    examples.write_text("".join(json.dumps(row) + "\n" for row in rows))
    losses = {}
    for attention in ("sdpa", "eager"):
        model = {"attention": attention, "activation_checkpointing": True}
        recipe = finetune_recipe(tmp_path, base, model, name=attention, learning_rate=3e-3, **LAYOUTS[layout])
        recipe["data"]["domains"] = {"examples": {"source": "files", "files": str(examples)}}
        recipe["data"]["sequence_length"] = 36
        del recipe["placement"]
        fleets(2, 1).run(train, recipe)
        losses[attention] = losses_of(tmp_path, recipe)
    assert losses["sdpa"]
    assert losses["sdpa"] == pytest.approx(losses["eager"], abs=1e-5)
