"""Tokenizes the documents of a corpus, and tells which of them are held out."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Literal

import numpy as np
import numpy.typing as npt
import xxhash
from transformers import PreTrainedTokenizerBase

from moe_fragment.data.cells import without_eos
from moe_fragment.data.corpora.documents import Document
from moe_fragment.data.segment_tokenizer import has_standard_encoding
from moe_fragment.data.token_cache import split_long_text, text_encoding, written_eos
from moe_fragment.data.tokenizer import bos_prefix, vocabulary_size, working_copy
from moe_fragment.schema import ConfigError
from moe_fragment.settings.data import BYTES

Tokens = npt.NDArray[np.int32]
HASH_RANGE = 1 << 64


def content_hash(document: Document) -> int:
    """Return a number below `HASH_RANGE` that depends only on a document's content."""
    content = document.content
    data = content.encode(errors="replace") if isinstance(content, str) else content.astype("<u4").tobytes()
    return xxhash.xxh3_64_intdigest(data)


def without_held_out(documents: Iterable[Document], threshold: int) -> Iterator[Document]:
    """Skip the documents whose hash is below `threshold`. A long text keeps its special tokens."""
    for document in documents:
        if not threshold or content_hash(document) >= threshold:
            yield document
        elif document.starts != document.ends and isinstance(document.content, str):
            yield document._replace(content="")


class DocumentEncoder:
    """Tokenizes documents. Several threads may use it at once.

    Args:
        kind: the `data.tokenizer` setting.
        where: the recipe field to name in errors.

    Attributes:
        settings: what determines the tokens, as a manifest of shards records it.
        dtype: the smallest type that holds the token ids.
    """

    def __init__(
        self, tokenizer: PreTrainedTokenizerBase, kind: str, where: str, *, add_bos: bool = True
    ) -> None:
        self.bos = bos_prefix(tokenizer) if add_bos else []
        self._tokenizer = working_copy(tokenizer)
        self._is_bytes = kind == BYTES
        self._where = where
        self._vocabulary = vocabulary_size(tokenizer)
        self.settings = text_encoding(tokenizer, self.bos)
        self.dtype: Literal["<u2", "<u4"] = "<u2" if self._vocabulary <= 1 << 16 else "<u4"
        self._end = [tokenizer.eos_token_id]
        self._written_end = "" if self._is_bytes else written_eos(tokenizer)
        self._lock = threading.Lock()
        self._backend: Any = None
        if has_standard_encoding(tokenizer):
            # A call of the tokenizer changes its backend, which fails while another thread encodes with it.
            self._backend = type(tokenizer.backend_tokenizer).from_str(tokenizer.backend_tokenizer.to_str())
            self._backend.no_truncation()
            self._backend.no_padding()
            self._backend.encode_special_tokens = tokenizer.split_special_tokens

    def encode(self, documents: Sequence[Document]) -> list[Tokens]:
        """Return the tokens of each document. Raise `ConfigError` if stored tokens are outside the vocabulary."""
        texts = [self._pieces(document) for document in documents]
        encoded = iter(self._encode_texts([piece for pieces in texts for piece in pieces]))
        results = []
        for document, pieces in zip(documents, texts, strict=True):
            if not isinstance(document.content, str):
                results.append(self._checked(document.content))
                continue
            parts = [next(encoded) for _ in pieces]
            if document.starts and not (parts and [*parts[0][: len(self.bos)]] == self.bos):
                parts.insert(0, self.bos)
            if document.ends:
                parts.append(self._end)
            results.append(np.concatenate([np.asarray(part, np.int32) for part in parts or [[]]]))
        return results

    def _pieces(self, document: Document) -> list[str]:
        text = document.content
        if not isinstance(text, str):
            return []
        if document.ends and self._written_end:
            text = without_eos(text, self._written_end)
        if not text.isascii():  # JSON can contain a lone surrogate, which UTF-8 cannot encode.
            try:
                text.encode()
            except UnicodeEncodeError:
                text = text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
        return [*split_long_text(text)]

    def _encode_texts(self, texts: list[str]) -> list[Any]:
        if self._is_bytes:
            return [np.frombuffer(text.encode(), np.uint8) for text in texts]
        if self._backend is not None:
            return [each.ids for each in self._backend.encode_batch_fast(texts, add_special_tokens=False)]
        with self._lock:
            return texts and [*self._tokenizer(texts, add_special_tokens=False, verbose=False)["input_ids"]]

    def _checked(self, tokens: npt.NDArray[Any]) -> Tokens:
        for extreme in (tokens.min(), tokens.max()):
            if not 0 <= extreme < self._vocabulary:
                raise ConfigError(
                    f"{self._where}: has the token id {extreme}, but data.tokenizer has only {self._vocabulary:,} "
                    "tokens; set it to the tokenizer that the files were written with"
                )
        return tokens.astype(np.int32)
