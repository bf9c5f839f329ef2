"""Cached tokens equal the tokenizer's output."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from datasets import Dataset
from tokenizers import Tokenizer, models, pre_tokenizers, trainers
from transformers import PreTrainedTokenizerFast

from moe_fragment.data import token_cache
from moe_fragment.data.corpus import TEXT, corpus_fingerprint, prose_documents
from moe_fragment.data.shard_writer import ShardWriter
from moe_fragment.data.token_cache import stored_fingerprint, stored_tokens, token_arrays
from moe_fragment.data.tokenizer import byte_tokenizer

TEXTS = ["one  two\n\n three\nfour\n", "", "naïve <|eos|> 😀\r\n\tend", "x" * 99]


@pytest.fixture(scope="module")
def learned() -> PreTrainedTokenizerFast:
    """A tokenizer with merges, which splits text into words as GPT-2 does."""
    backend = Tokenizer(models.BPE())
    backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    trainer = trainers.BpeTrainer(vocab_size=1500, special_tokens=["<|end|>"], show_progress=False)
    backend.train_from_iterator(prose_documents()[TEXT][:40], trainer)
    return PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="<|end|>")


def test_bytes_need_no_tokenizer() -> None:
    tokenizer = byte_tokenizer()
    fast, plain = (np.concatenate(list(token_arrays(TEXTS, tokenizer, kind))) for kind in ("bytes", "any"))
    assert fast.tolist() == plain.tolist()


def test_long_documents_are_tokenised_in_pieces(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, learned: PreTrainedTokenizerFast
) -> None:
    documents = prose_documents().select(range(30))
    whole = [learned(text, verbose=False)["input_ids"] + [learned.eos_token_id] for text in documents[TEXT]]
    monkeypatch.setattr(token_cache, "_PIECE_CHARACTERS", 100)
    assert len(list(token_arrays(documents[TEXT], learned, "learned"))) > 500
    stored = stored_tokens(documents, learned, "learned", [], "mine", ShardWriter(tmp_path, "mine"))
    assert stored[:].tolist() == [token for tokens in whole for token in tokens]
    _manifest, shard = sorted(tmp_path.glob("*/*"))
    assert np.load(shard).dtype == np.uint16


class Uppercasing(PreTrainedTokenizerFast):
    """Changes the text in Python before encoding it, as Code Llama's tokenizer does."""

    def _encode_plus(self, text: list[str], **options: Any) -> Any:
        return super()._encode_plus([part.upper() for part in text], **options)


@pytest.mark.parametrize("wrapper", [PreTrainedTokenizerFast, Uppercasing])
@pytest.mark.parametrize("split_special_tokens", [False, True])
def test_direct_encoding_matches_transformers(wrapper: Any, split_special_tokens: bool) -> None:
    texts = ["one<|eos|>two", *filter(None, TEXTS)]
    backend = Tokenizer(models.BPE())
    backend.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme="first")  # depends on character offsets
    backend.train_from_iterator(texts, trainers.BpeTrainer(special_tokens=["<|eos|>"], show_progress=False))
    backend.enable_truncation(3)
    backend.enable_padding(length=50, pad_token="<|eos|>")
    tokenizer = wrapper(
        tokenizer_object=backend, eos_token="<|eos|>", split_special_tokens=split_special_tokens
    )
    tokens = np.concatenate(list(token_arrays(texts, tokenizer, "any")))
    expected = tokenizer(texts, add_special_tokens=False)["input_ids"]
    assert tokens.tolist() == [token for ids in expected for token in [*ids, tokenizer.eos_token_id]]


def test_fingerprints_are_remembered_until_the_text_changes(tmp_path: Path) -> None:
    for text in ("a", "b"):
        made = Dataset.from_dict({TEXT: [text, "c"]})
        made.save_to_disk(tmp_path / "saved")
        saved = Dataset.load_from_disk(tmp_path / "saved")
        for _ in range(2):
            assert stored_fingerprint(saved, tmp_path) == corpus_fingerprint(made)
        assert stored_fingerprint(saved.select([0]), tmp_path) == corpus_fingerprint(made.select([0]))
