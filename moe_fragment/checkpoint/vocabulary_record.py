"""Identifies the vocabulary that a run was trained with, so that it cannot resume with other token ids."""

from __future__ import annotations

import hashlib
import json
from dataclasses import dataclass
from typing import Any

OTHER_VOCABULARY = (
    "was trained with another tokenizer, whose token ids differ; restore that tokenizer, which every export of the "
    "run includes, or set another `name` to start a new run"
)


@dataclass(frozen=True)
class VocabularyRecord:
    """The number of tokens, and a hash of the tokens with their ids."""

    size: int
    digest: str

    @staticmethod
    def of(tokenizer: Any, size: int | None = None) -> VocabularyRecord | None:
        """Describe the `size` tokens with the lowest ids, or all. Return None if `tokenizer` lists no vocabulary."""
        if not hasattr(tokenizer, "get_vocab"):
            return None
        entries = sorted((int(index), repr(token)) for token, index in tokenizer.get_vocab().items())[:size]
        return VocabularyRecord(len(entries), hashlib.sha256(json.dumps(entries).encode()).hexdigest()[:32])

    def conflicts_with(self, tokenizer: Any) -> bool:
        """Return whether `tokenizer` lacks a recorded token or gives it another id. It may have further tokens."""
        return VocabularyRecord.of(tokenizer, self.size) not in (self, None)
