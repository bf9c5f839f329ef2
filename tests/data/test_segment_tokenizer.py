"""Tokenizing in cached chunks gives the tokens and the mask of the whole text."""

from __future__ import annotations

import itertools
import random

import pytest
from tokenizers import AddedToken, Tokenizer, models, normalizers, pre_tokenizers, processors, trainers
from transformers import ByT5Tokenizer, PreTrainedTokenizerFast

from moe_fragment.data.segment_tokenizer import SegmentTokenizer

WORDS = ["yes", " yes", " ", "\n", "é", "<a>", "<b>", "<c>", "x<c>"]


@pytest.mark.parametrize("option", [None, "lstrip", "rstrip", "single_word", "normalized"])
@pytest.mark.parametrize("kind", ["bytes", "trimmed", "metaspace", "prepended"])
def test_chunks_give_the_tokens_of_the_whole_text(kind: str, option: str | None) -> None:
    backend = Tokenizer(models.BPE())
    if kind == "metaspace":
        backend.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme="first")
    elif kind == "prepended":
        backend.normalizer = normalizers.Prepend("_")
    else:
        backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
        backend.post_processor = processors.ByteLevel(trim_offsets=kind == "trimmed")
    backend.train_from_iterator(WORDS, trainers.BpeTrainer(show_progress=False))
    options = {"normalized": False} | ({option: True} if option else {})
    backend.add_tokens(
        [AddedToken("<a>", **options), *(AddedToken(word, normalized=False) for word in WORDS[6:])]
    )
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=backend)
    chunked = SegmentTokenizer(tokenizer, ["<a>", "<b>", "<c>"])
    generator = random.Random(0)
    for _ in range(100):
        segments = ["<b>", *("".join(generator.choices(WORDS, k=3)) for _ in range(4))]
        bounds = list(itertools.accumulate(map(len, segments)))
        whole = tokenizer("".join(segments), add_special_tokens=False, return_offsets_mapping=True)
        mask = [
            any(end > low and min(start, end - 1) < high for low, high in (bounds[:2], bounds[2:4]))
            for start, end in whole["offset_mapping"]
        ]
        example = chunked.tokenize(segments)
        assert (example.input_ids, example.loss_mask) == (whole["input_ids"], mask), segments


def test_a_tokenizer_without_offsets_gets_a_mask_too() -> None:
    example = SegmentTokenizer(ByT5Tokenizer(), ["</s>"]).tokenize(["Q:", "A</s>", "R"])
    assert example.loss_mask == [False, False, True, True, False]
