"""Exports of runs with added tokens, another chat template, or a tokenizer that has its own code."""

import json
import sys
import textwrap
from contextlib import chdir

import pytest
import torch
from transformers import AutoTokenizer, dynamic_module_utils

from moe_fragment.export import export
from moe_fragment.schema import ConfigError
from moe_fragment.train.data_agreement import open_data
from moe_fragment.train.model_builder import check_model
from tests.building.test_vocabulary import TEMPLATE, chat_recipe, extended_recipe
from tests.train.published import (
    checkpoint_with_noise,
    edit_config,
    edit_tensors,
    load_plain,
    publish,
    tensors_of,
)
from tests.train.runs import load

LORA = {"r": 2, "target_modules": ["q_proj"], "trainable_token_indices": [5]}
TOKENIZER_CODE = """
import os
from pathlib import Path
from transformers import PreTrainedTokenizer

class AsciiTokenizer(PreTrainedTokenizer):
    vocab_size = 128

    def __init__(self, **options):
        Path(os.environ["TOKENIZER_MARKER"]).touch()
        super().__init__(**options)

    def get_vocab(self):
        return {chr(index): index for index in range(128)} | self.added_tokens_encoder

    def _tokenize(self, text):
        return list(text)

    def _convert_token_to_id(self, token):
        return ord(token)

    def _convert_id_to_token(self, index):
        return chr(index)

    def save_vocabulary(self, save_directory, filename_prefix=None):
        return ()
"""


def follow_card(path):
    """Run the usage example of an export's model card, and return its variables."""
    usage = (path / "README.md").read_text().split("## Usage")[1].split("\n## ")[0]
    variables = {}
    with chdir(path):
        exec(textwrap.dedent(usage), variables)
    return variables


@torch.no_grad()
def assert_same_logits(model, expected):
    tokens = torch.tensor([[3, 5, 266, 259, 264, 7, 265]])
    logits = [one(input_ids=tokens, use_cache=False).logits for one in (model, expected)]
    torch.testing.assert_close(*logits, atol=1e-4, rtol=0)


@pytest.mark.parametrize("lora", [None, LORA], ids=["full", "lora"])
@pytest.mark.parametrize(
    ("family", "fields"),
    [("granitemoe", {"tie_word_embeddings": True}), ("phimoe", {"lm_head_bias": True}), ("qwen3_5_moe", {})],
)
def test_exports_with_added_tokens_equal_the_trained_model(tmp_path, family, fields, lora):
    base = publish(tmp_path / "base", family, **fields)
    edit_tensors(base, {"mtp.shared_head.head.weight": torch.ones(264, 32)})
    trained = checkpoint_with_noise(load(extended_recipe(tmp_path, base, 8, lora=lora)))
    export(tmp_path / "run", tmp_path / "merged")
    assert_same_logits(load_plain(tmp_path / "merged"), trained)
    assert AutoTokenizer.from_pretrained(tmp_path / "merged").encode("<new7>") == [266]
    assert len(tensors_of(tmp_path / "merged")["mtp.shared_head.head.weight"]) == 267
    if lora:
        exported = export(tmp_path / "run", tmp_path / "adapter", adapter=True)
        assert exported.left_out == []
        assert any("rows of 4 token(s)" in warning for warning in exported.warnings)
        assert_same_logits(follow_card(tmp_path / "adapter")["model"], trained)


def test_rows_that_peft_would_wrongly_tie_are_only_merged(tmp_path):
    base = publish(tmp_path / "base")
    edit_config(base, tie_word_embeddings=True)
    trained = checkpoint_with_noise(load(extended_recipe(tmp_path, base, 8, lora=LORA)))
    with pytest.raises(ConfigError, match="peft would tie"):
        export(tmp_path / "run", tmp_path / "out", adapter=True)
    export(tmp_path / "run", tmp_path / "out")
    assert_same_logits(load_plain(tmp_path / "out"), trained)


def test_mlp_targets_of_qwen3_5_reach_the_exported_experts(tmp_path):
    base = publish(tmp_path / "base", "qwen3_5_moe")
    lora = {"r": 2, "target_modules": ["gate_proj", "up_proj", "down_proj"]}
    checkpoint_with_noise(load(extended_recipe(tmp_path, base, 8, lora=lora)))
    export(tmp_path / "run", tmp_path / "merged")
    export(tmp_path / "run", tmp_path / "adapter", adapter=True)
    merged = tensors_of(tmp_path / "merged")
    unchanged = {
        torch.equal(merged[key], value) for key, value in tensors_of(base).items() if ".experts." in key
    }
    assert unchanged == {False}
    assert_same_logits(follow_card(tmp_path / "adapter")["model"], load_plain(tmp_path / "merged"))


@pytest.mark.parametrize("added", [0, 1])
def test_vocabulary_files_are_kept_unless_the_vocabulary_changed(tmp_path, added):
    base = publish(tmp_path / "base")
    (base / "tokenizer.model").write_text("pieces")
    (base / "chat_template.jinja").write_text("the base's template")
    (tmp_path / "chat.jinja").write_text(TEMPLATE)
    recipe = extended_recipe(tmp_path, base, added)
    recipe["data"]["chat_template"] = str(tmp_path / "chat.jinja")
    checkpoint_with_noise(load(recipe))
    (omission,) = export(tmp_path / "run", tmp_path / "out").left_out
    assert (tmp_path / "out" / "tokenizer.model").exists() == (not added)
    assert ("tokenizer.model" in omission) == bool(added)
    assert AutoTokenizer.from_pretrained(tmp_path / "out").chat_template == TEMPLATE


@pytest.mark.parametrize("family", ["deepseek_v3", "qwen3_moe"])
def test_tokenizer_code_runs_only_when_trusted(tmp_path, monkeypatch, family):
    marker = tmp_path / "marker"
    monkeypatch.setenv("TOKENIZER_MARKER", str(marker))
    monkeypatch.setattr(dynamic_module_utils, "HF_MODULES_CACHE", str(tmp_path / "modules"))
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr("builtins.input", lambda _: "y")
    base = publish(tmp_path / "base", family)
    (base / "tokenizer.json").unlink()
    (base / "tokenization_ascii.py").write_text(TOKENIZER_CODE)
    settings = {
        "tokenizer_class": "AsciiTokenizer",
        "auto_map": {"AutoTokenizer": ["tokenization_ascii.AsciiTokenizer", None]},
        "eos_token": "<end>",
    }
    (base / "tokenizer_config.json").write_text(json.dumps(settings))
    fields = chat_recipe(tmp_path, base)
    fields["data"]["sequence_length"] = 64
    with pytest.raises(ConfigError, match="set data.trust_remote_code: true"):
        check_model(load(fields), load(fields).fleet())
    assert not marker.exists()

    fields["data"]["trust_remote_code"] = True
    recipe = load(fields)
    check_model(recipe, recipe.fleet())
    assert open_data(recipe, "ada").records["text"].sequences == 95
    checkpoint_with_noise(recipe)
    marker.unlink()
    assert export(tmp_path / "run", tmp_path / "out").left_out == []
    assert not marker.exists()
    assert follow_card(tmp_path / "out")["tokenizer"].encode("a<end>", add_special_tokens=False) == [97, 128]
