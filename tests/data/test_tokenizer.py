"""The byte tokenizer is lossless and loads without this package."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from transformers import Qwen3MoeConfig

from moe_fragment.data.tokenizer import (
    byte_tokenizer,
    export_tokenizer,
    load_tokenizer,
    tokenizer_fingerprint,
)

TOKENIZER = byte_tokenizer()


@given(st.text(st.characters(exclude_categories=["Cs"])))
@example("<|eos|> is text here, <|bos|><|pad|> too")
@example(" \n\t  don't , .  merge !\r\n\u2028\x00")
@example("naïve 漢字 🦜")
@settings(deadline=None)
def test_byte_tokens_round_trip(text: str) -> None:
    tokens = TOKENIZER(text)["input_ids"]
    assert tokens == list(text.encode())
    assert TOKENIZER.decode(tokens) == text


def test_special_tokens_follow_the_bytes() -> None:
    assert len(TOKENIZER) == 259
    assert (TOKENIZER.bos_token_id, TOKENIZER.eos_token_id, TOKENIZER.pad_token_id) == (256, 257, 258)
    assert TOKENIZER.decode([72, 105, 257], skip_special_tokens=True) == "Hi"


def test_opens_in_plain_transformers_beside_a_model(tmp_path: Path) -> None:
    """The model's config must not make AutoTokenizer select another class."""
    byte_tokenizer().save_pretrained(tmp_path / "saved")
    export_tokenizer(tmp_path / "saved", tmp_path)
    Qwen3MoeConfig(vocab_size=259, hidden_size=8, num_hidden_layers=1).save_pretrained(tmp_path)
    script = f"""
import sys
from transformers import AutoTokenizer
tokenizer = AutoTokenizer.from_pretrained({str(tmp_path)!r})
text = "dé  <|eos|> 'll"
assert tokenizer(text)["input_ids"] == list(text.encode()), tokenizer(text)
assert tokenizer.decode(list(text.encode()) + [257], skip_special_tokens=True) == text
assert tokenizer.eos_token_id == 257
assert "moe_fragment" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", script], check=True, cwd=tmp_path)
    again = load_tokenizer(str(tmp_path))
    assert again("ab")["input_ids"] == [97, 98]


def test_export_is_compatible_with_transformers_4(tmp_path: Path) -> None:
    """Version 4 has no `TokenizersBackend` class and expects `extra_special_tokens` to be a mapping."""
    tokenizer = byte_tokenizer()
    tokenizer.add_special_tokens({"additional_special_tokens": ["<|end of turn|>"]})
    tokenizer.chat_template = "{{ messages[0].content }}"
    tokenizer.save_pretrained(tmp_path / "saved")
    export_tokenizer(tmp_path / "saved", tmp_path / "out")
    config = json.loads((tmp_path / "out" / "tokenizer_config.json").read_text())
    assert config["tokenizer_class"] == "PreTrainedTokenizerFast"
    assert config["additional_special_tokens"] == ["<|end of turn|>"]
    assert "extra_special_tokens" not in config
    again = load_tokenizer(str(tmp_path / "out"))
    assert tokenizer_fingerprint(again) == tokenizer_fingerprint(tokenizer)
    assert again.extra_special_tokens == ["<|end of turn|>"]
    assert again.chat_template == tokenizer.chat_template


def test_fingerprint_tells_tokenizers_apart(tmp_path: Path) -> None:
    other = byte_tokenizer()
    assert tokenizer_fingerprint(other) == tokenizer_fingerprint(TOKENIZER)
    other.add_tokens(["<think>"])
    assert tokenizer_fingerprint(other) != tokenizer_fingerprint(TOKENIZER)


def test_unknown_tokenizer(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"data\.tokenizer: .* cannot be loaded"):
        load_tokenizer(str(tmp_path / "nothing"))
