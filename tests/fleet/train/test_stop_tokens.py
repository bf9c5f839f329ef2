"""A model that is trained with a borrowed chat template stops at the end of its turn."""

import pytest
from transformers import AutoTokenizer

from moe_fragment.export import export
from tests.building.test_generation_config import chat_recipe
from tests.data.chats import turns
from tests.train.published import load_plain
from tests.train.runs import train


@pytest.mark.slow
def test_exported_model_stops(fleets, tmp_path):
    recipe = chat_recipe(tmp_path)
    recipe["train"] |= {"steps": 20, "learning_rate": 0.02}
    fleets(2, 1).run(train, recipe)
    out = export(tmp_path / "run", tmp_path / "out").path
    tokenizer = AutoTokenizer.from_pretrained(out)
    prompt = tokenizer.apply_chat_template(turns("42"), add_generation_prompt=True, return_tensors="pt")
    output = load_plain(out).generate(**prompt, max_new_tokens=8)
    assert tokenizer.decode(output[0, prompt["input_ids"].shape[1] :]) == "A<eot>"
