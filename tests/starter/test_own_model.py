"""`init` prepares a new model for chats, and tunes it with defaults that follow from its pre-training."""

import json
from pathlib import Path

import pytest
from transformers import AutoTokenizer

from moe_fragment.data.chat import ExampleEncoder
from moe_fragment.data.chat_format import ROLE_TOKENS, TOOL_TOKENS
from moe_fragment.data.rows import Conversation
from moe_fragment.data.tokenizer import byte_tokenizer
from moe_fragment.export import export
from moe_fragment.export.stages import STAGES_FILE, Stage, StageDataset, parse_stages, write_stages
from moe_fragment.settings.recipe import Recipe
from tests.export.serving.exports import GLM_TOKENS
from tests.hub import serve_hub
from tests.starter.workspace import write_chats
from tests.train.published import checkpoint_with_noise
from tests.train.runs import story

pytestmark = pytest.mark.slow
LATENT = ("model.config.decoder_sparse_step=3", "model.config.moe_latent_size=32")
PINNED = {"placement.policy": "even", "experts.exchange": "tokens"}
CHAT = ("init", "chat", "--data=chats.jsonl")


def pretrain(run, *overrides):
    """Return the recipe and the summary of a new model, of which `runs/new` then has a checkpoint."""
    Path("text.jsonl").write_text((json.dumps({"text": story()}) + "\n") * 40)
    write_chats(Path("chats.jsonl"), rows=100, longest=60)
    out = run("init", "new", "--data=text.jsonl", "--size=2M", "--cluster=cpu", *overrides).out
    recipe = Recipe.load("new")
    checkpoint_with_noise(recipe)
    Path("runs/new/ada/recipe.yaml").write_text(recipe.dump())
    return recipe, out


@pytest.mark.parametrize(
    ("overrides", "servers"),
    [
        ((), "in transformers, vLLM and SGLang, but not in llama.cpp"),
        (LATENT[:1], "in transformers and vLLM, but not in SGLang or llama.cpp"),
        (LATENT, "in transformers and vLLM (with the export's plugin), but not in SGLang or llama.cpp"),
    ],
)
def test_init_names_the_servers_for_which_the_export_prints_commands(run, overrides, servers):
    _, out = pretrain(run, *overrides)
    assert f"serves  {servers}\n" in out
    able = servers.partition(", but")[0]
    assert all(bool(entry.commands) == (entry.server in able) for entry in export("runs/new", "out").serving)


@pytest.mark.parametrize("added_tokens", [[], GLM_TOKENS])
def test_llama_cpp_is_named_only_with_a_tokenizer_that_its_converter_takes(run, added_tokens):
    tokenizer = byte_tokenizer()
    tokenizer.add_tokens(added_tokens, special_tokens=True)
    tokenizer.pad_token = tokenizer.eos_token  # It then counts as published.
    tokenizer.save_pretrained("published")
    _, out = pretrain(run, "data.tokenizer=published")
    assert ("but not in llama.cpp" not in out) == bool(added_tokens)
    (serving,) = (entry for entry in export("runs/new", "out").serving if entry.server == "llama.cpp")
    assert bool(serving.commands) == bool(added_tokens)


def test_exported_tokenizer_renders_chats_as_training_does(run):
    pretrain(run)
    tokenizer = AutoTokenizer.from_pretrained(export("runs/new", "out").path)
    call = {"type": "function", "function": {"name": "add", "arguments": {"a": 1}}}
    messages = [
        {"role": "system", "content": "Be brief."},
        {"role": "user", "content": "Add one."},
        {"role": "assistant", "content": "", "tool_calls": [call]},
        {"role": "tool", "content": "2"},
        {"role": "assistant", "content": "Two."},
    ]
    (example,) = ExampleEncoder(tokenizer).encode(Conversation(messages, trained=[2, 4]))
    assert example.input_ids == tokenizer.apply_chat_template(messages)["input_ids"]
    assert set(tokenizer.convert_ids_to_tokens(example.input_ids)) >= {*ROLE_TOKENS, *TOOL_TOKENS}
    trained = [
        token for token, is_trained in zip(example.input_ids, example.loss_mask, strict=True) if is_trained
    ]
    assert tokenizer.decode(trained) == (
        '<tool_call>{"name": "add", "arguments": {"a": 1}}</tool_call><|eos|>Two.<|eos|>'
    )
    assert "<|spare_0|>" in tokenizer.get_vocab()


@pytest.mark.parametrize("name", ["model", "lab/model"], ids=["local", "on the hub"])
def test_all_weights_are_tuned_and_pinned_experts_stay_pinned(run, name, tmp_path, monkeypatch):
    new, _ = pretrain(run, *LATENT)
    model = export("runs/new", "model").path
    (stage,), _ = parse_stages(json.loads((model / STAGES_FILE).read_text()))
    write_stages([stage.model_copy(update={"clusters": 4, "settings": stage.settings | PINNED})], model)
    with serve_hub(Path.cwd(), tmp_path / "cache", monkeypatch):
        run(*CHAT, f"--model={name}", "--topology=four-local", "train.steps=1000")
    chat = Recipe.load("chat")
    assert chat.model.lora is None
    assert chat.train.optimizer == new.train.optimizer == "muon"
    assert chat.train.learning_rate == pytest.approx(0.1 * new.train.learning_rate, rel=0.05)
    assert chat.experts.exchange == "tokens"
    assert chat.placement.policy != "replicated"


@pytest.mark.parametrize(
    ("steps", "has_chatted", "fraction"), [(100, False, 0.3), (10, False, 1.0), (100, True, 0.1)]
)
def test_short_first_fine_tune_gets_a_higher_rate(run, steps, has_chatted, fraction):
    new, _ = pretrain(run)
    model = export("runs/new", "model").path
    stages, _ = parse_stages(json.loads((model / STAGES_FILE).read_text()))
    if has_chatted:
        write_stages([*stages, Stage(step=400, datasets=[StageDataset(name="train", examples=1000)])], model)
    run(*CHAT, "--model=model", "--cluster=cpu", f"train.steps={steps}")
    rate = Recipe.load("chat").train.learning_rate
    assert rate == pytest.approx(fraction * new.train.learning_rate, rel=0.05)
    assert ("learns to end answers" in Path("chat/recipe.yaml").read_text()) != has_chatted


def test_lora_trains_the_chat_tokens_if_all_weights_do_not_fit(run):
    new, _ = pretrain(run, *LATENT)
    stages = export("runs/new", "model").path / STAGES_FILE
    large = Recipe.load("new", ["model.config.num_experts=4096", "model.config.moe_intermediate_size=24576"])
    config = json.loads(Path("model/config.json").read_text()) | large.model.config
    Path("large").mkdir()
    Path("large/config.json").write_text(json.dumps(config))
    for path in (stages, *Path("model").glob("*token*"), *Path("model").glob("*.jinja")):
        path.rename(Path("large", path.name))
    out = run(*CHAT, "--model=large", "--cluster=1xA100").out
    chat = Recipe.load("chat")
    assert "training all weights does not fit in memory" in out
    tokens = AutoTokenizer.from_pretrained("large").convert_ids_to_tokens(
        chat.model.lora.trainable_token_indices
    )
    assert tokens == ["<|eos|>", *ROLE_TOKENS, *TOOL_TOKENS]
    assert chat.train.learning_rate == pytest.approx(new.train.learning_rate, rel=0.05)
