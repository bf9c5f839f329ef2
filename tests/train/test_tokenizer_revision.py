"""A resumed run reads its tokenizer at the recorded revision of the base model."""

import pytest

from moe_fragment.data.tokenizer import byte_tokenizer
from moe_fragment.train.data_agreement import recipe_tokenizer
from moe_fragment.train.fingerprint import joining_facts
from moe_fragment.train.model_builder import check_model
from tests.train.published import finetune, finetune_recipe, offline_hub, publish
from tests.train.runs import load


def facts_of(recipe):
    return joining_facts(recipe, recipe_tokenizer(recipe))


@pytest.mark.parametrize("field", ["tokenizer", "chat_template"])
def test_hub_tokenizer_is_pinned(tmp_path, monkeypatch, field):
    push = offline_hub(tmp_path, publish(tmp_path / "base"), monkeypatch)
    tokenizer = byte_tokenizer()
    tokenizer.chat_template = "old {{ messages }}"
    tokenizer.save_pretrained(push("a" * 40))
    form = finetune_recipe(tmp_path, "lab/tiny")
    form["data"][field] = "lab/tiny"
    recipe = load(form)
    before = facts_of(recipe)
    finetune(tmp_path, "lab/tiny")
    tokenizer.chat_template = "new {{ messages }}"
    tokenizer.add_tokens([f"<new{index}>" for index in range(20)])
    tokenizer.save_pretrained(push("b" * 40))
    check_model(recipe, recipe.fleet())
    assert facts_of(recipe) == before
    assert facts_of(load(form | {"name": "fresh"})) != before
