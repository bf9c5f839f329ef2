"""Which token rows a run adds and trains, and how clusters and checkpoints keep that decision."""

import json
from unittest import mock

import pytest
import torch
from tokenizers import Tokenizer, models
from transformers import PreTrainedTokenizerFast

from moe_fragment.building.base_agreement import agree_on_base, propose_layout
from moe_fragment.building.base_model import open_base
from moe_fragment.building.generation_config import generation_config
from moe_fragment.building.spec import ModelSpec
from moe_fragment.data.tokenizer import byte_tokenizer
from moe_fragment.export import export
from moe_fragment.fabric.threads import in_threads
from moe_fragment.models.pretrained.loading import Pretrained
from moe_fragment.run_directory import checkpoint_path, read_manifest, write_manifest
from moe_fragment.schema import ConfigError
from moe_fragment.settings.model import LoraLayout
from moe_fragment.train.data_agreement import open_data
from moe_fragment.train.model_builder import answer_end_id, check_model
from tests.fleet.harness import topology_of
from tests.train.published import checkpoint_with_noise, edit_tensors, finetune_recipe, publish, tensors_of
from tests.train.runs import load

EOS = 257
USER, ASSISTANT, END, RESERVED = range(259, 263)
TEMPLATE = (
    "{% for m in messages %}{{ '<' + m.role + '>' + m.content + '<end>' }}{% endfor %}"
    "{% if add_generation_prompt %}<assistant>{% endif %}"
)


def chat_tokenizer():
    tokenizer = byte_tokenizer()
    tokenizer.split_special_tokens = False
    tokenizer.add_tokens(["<user>", "<assistant>", "<end>", "<reserved>"], special_tokens=True)
    tokenizer.chat_template = TEMPLATE
    return tokenizer


def publish_chat_model(path, stops, family="qwen3_moe", **fields):
    publish(path, family, eos_token_id=stops, **fields)
    chat_tokenizer().save_pretrained(path)
    return path


def chat_recipe(home, base, **lora):
    recipe = finetune_recipe(home, base, lora=lora)
    del recipe["data"]["tokenizer"]
    answer = {"role": "assistant", "content": "ok"}
    rows = [{"messages": [{"role": "user", "content": str(index)}, answer]} for index in range(100)]
    (home / "chats.jsonl").write_text("\n".join(map(json.dumps, rows)))
    recipe["data"]["domains"]["text"]["files"] = str(home / "chats.jsonl")
    return recipe


def extended_recipe(home, base, added, **model):
    recipe = finetune_recipe(home, base, **model)
    tokenizer = byte_tokenizer()
    tokenizer.add_tokens([f"<new{index}>" for index in range(added)])
    tokenizer.save_pretrained(home / "tokenizer")
    return recipe


def trained_tokens(recipe):
    recipe = load(recipe)
    check_model(recipe, recipe.fleet())
    data = open_data(recipe, "ada")
    return list(
        propose_layout(spec_of(recipe, data), open_base(recipe, recipe.model, data.tokenizer)).token_ids
    )


def spec_of(recipe, data):
    return ModelSpec(recipe.model, data.tokenizer, answer_end_id(data))


def agreed_layouts(*recipes):
    """Return the layouts of two clusters at the start, and again when they rejoin."""
    loaded = [load(recipe) for recipe in recipes]
    data = [open_data(recipe, "ada") for recipe in loaded]

    def start_and_rejoin(fabric):
        recipe = loaded[fabric.cluster]
        arguments = (recipe, spec_of(recipe, data[fabric.cluster]), fabric)
        first = agree_on_base(*arguments).lora_layout
        with mock.patch.object(fabric, "is_late_joiner", True):
            return {first, agree_on_base(*arguments).lora_layout}

    return set().union(*in_threads(topology_of((1, 1)), start_and_rejoin).values())


def test_instruct_model_trains_no_rows(tmp_path):
    base = publish_chat_model(tmp_path / "base", [EOS, END])
    head = tensors_of(base)["lm_head.weight"]
    head[[USER, RESERVED]] = 0
    head[END] = head[EOS]
    edit_tensors(base, {"lm_head.weight": head})
    assert trained_tokens(chat_recipe(tmp_path, base)) == []


def test_base_model_trains_the_tokens_of_the_template(tmp_path):
    base = publish_chat_model(tmp_path / "base", EOS)
    assert trained_tokens(chat_recipe(tmp_path, base)) == [USER, ASSISTANT, END]
    assert trained_tokens(chat_recipe(tmp_path, base, trainable_token_indices=[])) == []


@pytest.mark.parametrize("kind", ["zero", "mean", "copy"])
def test_weights_reveal_an_untrained_stop_token(tmp_path, kind):
    base = publish_chat_model(tmp_path / "base", [EOS, END])
    head = tensors_of(base)["lm_head.weight"]
    head[END] = {"zero": 0, "mean": head.mean(0), "copy": 1.01 * head[RESERVED]}[kind]
    edit_tensors(base, {"lm_head.weight": head})
    assert trained_tokens(chat_recipe(tmp_path, base)) == [USER, ASSISTANT, END]


def test_new_eos_of_completions_is_trained_and_stops_generation(tmp_path):
    base = publish_chat_model(tmp_path / "base", EOS)
    recipe = chat_recipe(tmp_path, base)
    tokenizer = chat_tokenizer()
    tokenizer.eos_token = "<reserved>"
    tokenizer.save_pretrained(tmp_path / "tokenizer")
    recipe["data"]["tokenizer"] = str(tmp_path / "tokenizer")
    (tmp_path / "chats.jsonl").write_text('{"prompt": "Q", "completion": "A"}\n' * 100)
    assert RESERVED in trained_tokens(recipe)
    settings = generation_config(Pretrained(str(base)), answer_end_id(open_data(load(recipe), "ada")))
    assert json.loads(settings)["eos_token_id"] == [EOS, RESERVED]


@pytest.mark.parametrize("added", [0, 2, 8])
def test_added_tokens_are_trained_also_in_spare_rows(tmp_path, added):
    recipe = extended_recipe(tmp_path, publish(tmp_path / "base"), added, lora={})
    assert trained_tokens(recipe) == list(range(259, 259 + added))


def test_new_rows_start_at_the_mean_and_stored_copies_stay_tied(tmp_path):
    stored = tensors_of(publish(tmp_path, tie_word_embeddings=True))["model.embed_tokens.weight"]
    edit_tensors(tmp_path, {"lm_head.weight": stored})
    base = Pretrained(str(tmp_path), {"vocab_size": 267})
    weights = base.open_weights()
    assert weights.tied
    torch.testing.assert_close(
        weights.read("lm_head.weight"), torch.cat([stored, stored.mean(0).expand(3, -1)])
    )
    assert base.fingerprint == Pretrained(str(tmp_path)).fingerprint


@pytest.mark.parametrize(
    ("family", "model", "message"),
    [
        ("qwen3_moe", {"freeze": ["lm_head"]}, r"3 added token\(s\) could not be learned"),
        ("qwen3_moe", {"config": {"vocab_size": 265}}, "raise model.config.vocab_size"),
        ("qwen3_moe", {"config": {"vocab_size": 260}}, "changes the shape"),
        ("deepseek_v4", {}, "cannot grow from 264 to 267 tokens, because .*tid2eid"),
    ],
)
def test_tokens_that_cannot_be_learned_are_refused(tmp_path, family, model, message):
    with pytest.raises(ConfigError, match=message):
        trained_tokens(extended_recipe(tmp_path, publish(tmp_path / "base", family), 8, **model))


def test_vocabulary_does_not_grow_for_an_unrelated_tokenizer(tmp_path):
    recipe = finetune_recipe(tmp_path, publish(tmp_path / "base"))
    words = Tokenizer(models.WordLevel({f"w{index}": index for index in range(300)}, "w1"))
    PreTrainedTokenizerFast(tokenizer_object=words, eos_token="w0").save_pretrained(tmp_path / "tokenizer")
    with pytest.raises(ConfigError, match="gives other ids"):
        trained_tokens(recipe)


def test_tokens_cannot_change_on_resume(tmp_path):
    base = publish(tmp_path / "base")
    checkpoint_with_noise(load(extended_recipe(tmp_path, base, 8, lora={})))
    with pytest.raises(ConfigError, match=r"trainable_token_indices None, but the recipe has \[1\]"):
        trained_tokens(extended_recipe(tmp_path, base, 8, lora={"trainable_token_indices": [1]}))
    with pytest.raises(ConfigError, match="use the tokenizer that the run started with"):
        trained_tokens(extended_recipe(tmp_path, base, 9, lora={}))


def test_cluster_without_chats_trains_the_same_rows(tmp_path):
    base = publish_chat_model(tmp_path / "base", EOS)
    text = finetune_recipe(tmp_path / "ada", base, lora={})
    assert agreed_layouts(text, chat_recipe(tmp_path / "bob", base)) == {LoraLayout((USER, ASSISTANT, END))}


def test_run_of_an_earlier_release_keeps_its_parameters(tmp_path):
    base = publish_chat_model(tmp_path / "base", EOS, "qwen3_5_moe_text")
    empty = chat_recipe(tmp_path / "ada", base, target_modules=["down_proj"])
    stored = chat_recipe(tmp_path / "bob", base, target_modules=["down_proj"])
    earlier = LoraLayout(maps_expert_targets=False)
    checkpoint_with_noise(load(stored), earlier)
    path = checkpoint_path(tmp_path / "bob" / "run" / "ada", 1)
    manifest = read_manifest(path)[0]
    del manifest["base"]["lora_layout"]
    write_manifest(path, manifest)

    assert all("shared_expert" in name for name in manifest["sizes"])
    assert agreed_layouts(empty, stored) == {earlier}
    assert export(tmp_path / "bob" / "run", tmp_path / "out", adapter=True).left_out == []
    hashed_settings = json.dumps(load(stored).facts())
    assert "trainable_token_indices" not in hashed_settings
    assert "trust_remote_code" not in hashed_settings
