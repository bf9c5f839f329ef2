"""Stop tokens and sampling defaults of a model that is fine-tuned on conversations."""

import json

import pytest
from transformers import GenerationConfig

from moe_fragment.building.generation_config import generation_config
from moe_fragment.data.tokenizer import byte_tokenizer
from moe_fragment.export.stages import Stage, write_stages
from moe_fragment.models.pretrained.loading import GENERATION, Pretrained
from moe_fragment.train.data_agreement import open_data
from moe_fragment.train.model_builder import answer_end_id
from tests.data.chats import turns
from tests.train.published import finetune_recipe, publish
from tests.train.runs import load

EOS, END_OF_TURN = 257, 259
TEMPLATE = (
    "{% for m in messages %}{{ m.role[0] + m.content + '<eot>\\n' }}{% endfor %}"
    "{% if add_generation_prompt %}a{% endif %}"
)


def chat_recipe(home, *, borrowed=True):
    """A recipe whose template ends turns with a token at which the base does not stop."""
    recipe = finetune_recipe(home, publish(home / "base", eos_token_id=EOS))
    tokenizer = byte_tokenizer()
    tokenizer.add_tokens(["<eot>"], special_tokens=True)
    if borrowed:
        (home / "chat.jinja").write_text(TEMPLATE)
        recipe["data"]["chat_template"] = str(home / "chat.jinja")
    else:
        tokenizer.chat_template = TEMPLATE
    tokenizer.save_pretrained(home / "tokenizer")
    rows = [json.dumps({"messages": turns(str(index), "A")}) for index in range(100)]
    (home / "chat.jsonl").write_text("\n".join(rows))
    recipe["data"]["domains"]["text"]["files"] = str(home / "chat.jsonl")
    return recipe


@pytest.mark.parametrize("borrowed", [True, False])
def test_end_of_turn_becomes_a_stop_token(tmp_path, borrowed):
    data = open_data(load(chat_recipe(tmp_path, borrowed=borrowed)), "ada")
    base, file = Pretrained(str(tmp_path / "base")), tmp_path / "base" / GENERATION
    for eos, kept in [(0, [0]), ([EOS, 3], [EOS, 3]), (None, [])]:
        file.write_text(json.dumps({"eos_token_id": eos, "top_k": 5}))
        assert json.loads(generation_config(base, answer_end_id(data))) == {
            "eos_token_id": [*kept, END_OF_TURN],
            "top_k": 5,
        }
    for eos in (END_OF_TURN, [END_OF_TURN, EOS]):
        file.write_text(json.dumps({"eos_token_id": eos}))
        assert generation_config(base, answer_end_id(data)) == file.read_bytes()
    file.unlink()
    assert json.loads(generation_config(base, answer_end_id(data)))["eos_token_id"] == [EOS, END_OF_TURN]


def test_plain_text_keeps_the_stop_tokens(tmp_path):
    recipe, base = chat_recipe(tmp_path, borrowed=False), tmp_path / "base"
    recipe["data"]["domains"]["text"]["files"] = str(tmp_path / "text.txt")
    data = open_data(load(recipe), "ada")
    assert generation_config(Pretrained(str(base)), answer_end_id(data)) == (base / GENERATION).read_bytes()


def test_only_the_answers_of_an_own_model_are_sampled_by_default(tmp_path):
    directory = tmp_path / "base"
    publish(directory, eos_token_id=EOS)
    base = Pretrained(str(directory))
    file = directory / GENERATION
    assert generation_config(base, EOS) == file.read_bytes()
    write_stages([Stage(method="full fine-tuning")], directory)
    assert generation_config(base, EOS) == file.read_bytes()

    write_stages([Stage(method="from scratch"), Stage(method="full fine-tuning")], directory)
    settings = GenerationConfig.from_dict(json.loads(generation_config(base, EOS)))
    settings.validate(strict=True)
    assert settings.get_generation_mode() == "sample"
    assert settings.eos_token_id == EOS
    assert generation_config(base, None) == file.read_bytes()

    for choice in ({"do_sample": False}, {"do_sample": True, "temperature": 0.2}, {"num_beams": 4}):
        file.write_text(json.dumps({"eos_token_id": EOS, **choice}))
        assert generation_config(base, EOS) == file.read_bytes()
