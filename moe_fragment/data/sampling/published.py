"""Find what `source: files` misreads in a published corpus. Stored runs depend on its rules, so they stay."""

from __future__ import annotations

import os
from collections.abc import Iterator

from moe_fragment.data.corpora.documents import PROSE_ENDINGS
from moe_fragment.data.corpora.selection import SelectionError, select_files
from moe_fragment.data.corpora.storage import StorageError, list_files
from moe_fragment.data.plain_text import file_ending
from moe_fragment.data.sampling.sample import Excerpt, RowSample

_OTHER_FILES = (
    "documentation, metadata, or a validation or test split is trained on; "
    "narrow `files`, or set `source: corpus`, which leaves them out"
)
_SEPARATORS = "<|endoftext|> is read as ordinary text; with `source: corpus`, it ends a document"


def find_layout_problems(pattern: str, sample: RowSample) -> Iterator[tuple[str, str]]:
    """Yield the kind and location of each finding in the training files of `pattern`, given a sample of their rows."""
    for location, row in sample.rows:
        is_prose = isinstance(row, Excerpt) and file_ending(location) in PROSE_ENDINGS
        if is_prose and "<|endoftext|>" in row.text:
            yield _SEPARATORS, location
    try:
        files = list_files(pattern)
        training = set(select_files(files).train)
    except SelectionError, StorageError:
        return
    others = [file.url for file in files if file.size_bytes and file not in training]
    prefixes = tuple(others)
    sampled = [location for location, _ in sample.rows if os.path.abspath(location).startswith(prefixes)]
    for location in sampled or others[:1]:
        yield _OTHER_FILES, location
