"""Tokenize the text of an example as a whole, and mark the tokens that overlap its trained segments.

A tokenizer splits its input at added tokens before anything else, so the chunks between them are independent. Their
tokens are cached: system prompts, tool definitions and the repeated context of split conversations are tokenized once.
"""

from __future__ import annotations

import bisect
import itertools
import re
from collections.abc import Collection
from typing import Any

from transformers import PreTrainedTokenizerBase, PreTrainedTokenizerFast

from moe_fragment.data.rendering.turns import Segments, prefix_length
from moe_fragment.data.rows import Example

_CACHED_CHARACTERS = 1 << 19
_OPTIONS: dict[str, Any] = {"add_special_tokens": False, "split_special_tokens": False, "verbose": False}


def has_standard_encoding(tokenizer: PreTrainedTokenizerBase) -> bool:
    """Return whether calling the tokenizer's backend directly gives the same tokens as calling the tokenizer."""
    return all(
        getattr(type(tokenizer), method, None) is getattr(PreTrainedTokenizerFast, method)
        for method in ("__call__", "_encode_plus")
    )


class SegmentTokenizer:
    """Tokenizes with `tokenizer`, whose truncation and padding it turns off. Chunks start at the `delimiters`."""

    def __init__(self, tokenizer: PreTrainedTokenizerBase, delimiters: Collection[str]) -> None:
        self._tokenizer = tokenizer
        self._backend: Any = tokenizer.backend_tokenizer if has_standard_encoding(tokenizer) else None
        if self._backend is not None:
            self._backend.no_truncation()
            self._backend.no_padding()
        added = tokenizer.added_tokens_decoder.values()
        independent = [
            re.escape(token.content)
            for token in added
            if self._backend is not None
            and token.content in delimiters
            and not (token.lstrip or token.single_word or token.content[0].isspace())
            and not (token.normalized and self._backend.normalizer is not None)
            and sum(token.content in other.content for other in added) == 1
        ]
        self._chunk_start = re.compile("|".join(independent)) if independent else None
        self._ids: dict[str, list[int]] = {}
        self._encodings: dict[str, Any] = {}
        self._cached_characters = 0

    def tokenize(self, segments: Segments) -> Example:
        """Return the tokens of the joined `segments`, with a loss on those that overlap a segment of odd index."""
        text = "".join(segments)
        bounds = list(itertools.accumulate(map(len, segments)))
        spans = [(start, end) for start, end in zip(bounds[::2], bounds[1::2], strict=False) if start < end]
        locate = self._locate_by_offsets if self._tokenizer.is_fast else self._locate_by_prefixes
        ids, token_spans = locate(text, spans)
        mask = [False] * len(ids)
        for first, stop in token_spans:
            mask[first:stop] = [True] * (min(stop, len(ids)) - first)
        return Example(ids, mask)

    def _locate_by_prefixes(
        self, text: str, spans: list[tuple[int, int]]
    ) -> tuple[list[int], list[tuple[int, int]]]:
        def encode(end: int) -> list[int]:
            return list(self._tokenizer(text[:end], **_OPTIONS)["input_ids"])

        ids = encode(len(text))
        return ids, [(prefix_length(ids, encode(start)), len(encode(end))) for start, end in spans]

    def _locate_by_offsets(
        self, text: str, spans: list[tuple[int, int]]
    ) -> tuple[list[int], list[tuple[int, int]]]:
        starts = [0]
        if self._chunk_start:
            starts += [match.start() for match in self._chunk_start.finditer(text, 1)]
        starts.append(len(text))
        chunks = [text[start:end] for start, end in itertools.pairwise(starts)]
        if self._cached_characters > _CACHED_CHARACTERS:
            self._ids.clear()
            self._encodings.clear()
            self._cached_characters = 0

        def locate(position: int, *, partly: bool) -> tuple[int, int]:
            """Return the chunk at `position`, and how many of its tokens lie wholly or partly before that."""
            number = bisect.bisect_right(starts, position) - 1
            if position == starts[number]:
                return number, 0
            encoding = self._encode_with_offsets(chunks[number])

            def character(token: int) -> int:
                start, end = encoding.token_to_chars(token)
                return int(min(start, end - 1) if partly else end - 1)  # trimmed spaces have no width

            return number, bisect.bisect_left(range(len(encoding)), position - starts[number], key=character)

        located = [(*locate(start, partly=False), *locate(end, partly=True)) for start, end in spans]
        ids: list[int] = []
        firsts = [0]
        for chunk in chunks:
            ids += self._ids.get(chunk) or self._encode(chunk)
            firsts.append(len(ids))
        return ids, [(firsts[first] + start, firsts[last] + end) for first, start, last, end in located]

    def _encode(self, chunk: str) -> list[int]:
        """Tokenize a chunk in which the loss neither starts nor ends. Skipping the offsets is faster."""
        if self._backend is None:
            self._encode_with_offsets(chunk)
        else:
            self._backend.encode_special_tokens = False
            self._ids[chunk] = self._backend.encode_batch_fast([chunk], add_special_tokens=False)[0].ids
            self._cached_characters += len(chunk)
        return self._ids[chunk]

    def _encode_with_offsets(self, chunk: str) -> Any:
        if chunk not in self._encodings:
            if self._backend is None:
                encoding = self._tokenizer(chunk, return_offsets_mapping=True, **_OPTIONS).encodings[0]
            else:
                self._backend.encode_special_tokens = False
                encoding = self._backend.encode(chunk, add_special_tokens=False)
            self._encodings[chunk] = encoding
            self._ids[chunk] = encoding.ids
            self._cached_characters += len(chunk)
        return self._encodings[chunk]
