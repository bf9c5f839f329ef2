"""Find the cached tokens of local text files from the files' names, sizes and timestamps.

The token cache is keyed by a hash of the text. Reaching that hash through the dataset would make every rank map the
whole copied text, which takes time and memory in proportion to the corpus. The hash is therefore also stored by file.
"""

from __future__ import annotations

import contextlib
import uuid
from collections.abc import Sequence
from pathlib import Path

from transformers import PreTrainedTokenizerBase

from moe_fragment.data.corpus import stable_hash
from moe_fragment.data.shards import Manifest
from moe_fragment.data.shared_cache import write_atomically
from moe_fragment.data.text_cache import files_key
from moe_fragment.data.text_source import matching_files
from moe_fragment.data.token_cache import text_encoding, written_eos
from moe_fragment.data.token_files import TokenFiles
from moe_fragment.data.tokenizer import vocabulary_size
from moe_fragment.settings.data import DomainConfig


class TokenLookup:
    """Looks up the files of the dataset `domain` in the directory `cache`. `where` is the dataset's recipe field."""

    def __init__(
        self,
        domain: DomainConfig,
        where: str,
        cache: Path,
        tokenizer: PreTrainedTokenizerBase,
        bos: Sequence[int],
    ) -> None:
        self._domain, self._where, self._cache = domain, where, cache
        self._tokenizer, self._bos = tokenizer, bos
        self._entries: dict[str, Path] = {}

    def find(self, field: str, pattern: str) -> TokenFiles | None:
        """Return the tokens of the files `pattern`, or None unless all are cached. `field` is `pattern`'s field."""
        where, domain = f"{self._where}.{field}", self._domain
        key = files_key(matching_files(pattern, where), domain.text_column, domain.row_format, where)
        if eos := written_eos(self._tokenizer):
            key = stable_hash(key, eos)
        entry = self._entries[field] = self._cache / f"files-{key}.hash"
        with contextlib.suppress(FileNotFoundError, ValueError):
            source = entry.read_text()
            wanted = Manifest(kind="text", source=source, encoding=text_encoding(self._tokenizer, self._bos))
            directory = wanted.cache_directory(self._cache)
            if (stored := Manifest.read(directory)).key == wanted.key:
                stored.check_files(directory)  # All of them, so that damaged shards are written again.
                return TokenFiles(stored.arrays(directory), vocabulary_size(self._tokenizer), where, source)
        return None

    def record(self, field: str, tokens: TokenFiles) -> None:
        """Remember the tokens of the files that `find` was given for `field`, if it was called."""
        if entry := self._entries.get(field):
            temporary = self._cache / f"{uuid.uuid4().hex}.partial"  # other ranks write the same entry
            write_atomically(entry, temporary, lambda path: path.write_text(tokens.fingerprint))
