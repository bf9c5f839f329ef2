"""The interface through which a range of any corpus file is read as documents."""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Generator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy.typing as npt

from moe_fragment.data.corpora.storage import StoredFile
from moe_fragment.data.formats import missing_text_message
from moe_fragment.data.plain_text import NotText
from moe_fragment.data.rows import detect_format

TEXT_COLUMNS = (
    "text",
    "content",
    "raw_content",
    "raw_text",
    "contents",
    "document",
    "code",
    "story",
    "article",
)
"""The names under which published corpora keep their text, in order of precedence."""
UNIT_BYTES = 1 << 14
"""The usual size of a `Unit`. The order of stored runs depends on it."""
PROSE_ENDINGS = ("", ".txt", ".text", ".raw", ".tokens")
"""In other files, such as source code, a separator of documents is ordinary text."""
WIKITEXT_TITLE = re.compile(r" = [^=\n][^\n]* = \n")


class SupervisedRowsError(NotText):
    """The rows are examples for fine-tuning, such as conversations."""


class Document(NamedTuple):
    """A document, or a part of a long one."""

    content: str | npt.NDArray[Any]
    """The text, or token ids that already include any special tokens."""
    starts: bool = True
    ends: bool = True


class Unit(NamedTuple):
    """Consecutive documents, after which reading can be resumed."""

    documents: list[Document]
    position: int
    """The argument of `DocumentFile.units` that continues after these documents. Never 0."""
    offset_bytes: float
    """About how far the stored file has been read. It does not depend on where reading began."""


Units = Generator[Unit]


class DocumentFile(ABC):
    """A file whose format is known.

    Attributes:
        description: the format, for messages.
        state_bytes: the memory that an open reader needs beyond its buffers, as for a decompressor's window.
    """

    description: str
    state_bytes = 0

    def __init__(self, file: StoredFile) -> None:
        self.file = file

    def cuts(self, offsets: Sequence[int]) -> list[int]:
        """Return the places near `offsets` at which the file can be divided. None exist in a compressed file."""
        return []

    def range_around(self, start: int, stop: int) -> tuple[int, int]:
        """Return a range between two cuts from which to read the text near the offsets `start` to `stop`."""
        return 0, self.file.size_bytes

    @abstractmethod
    def units(self, start: int, stop: int, position: int = 0) -> Units:
        """Yield the documents between two cuts or ends of the file, from `position` on. Raises `NotText`."""


def find_text_column(kinds: Mapping[str, str], given: str | None) -> str:
    """Return the column with the text. `kinds` has the type of each column, as `arrow_kinds` names it.

    Raises:
        NotText: there is no such column.
    """
    texts = [name for name, kind in kinds.items() if kind in ("text", "null")]
    by_spelling = {name.strip().lower(): name for name in texts}
    usual = [name if name in texts else by_spelling[name] for name in TEXT_COLUMNS if name in by_spelling]
    candidates = usual if given is None else [given]
    if given is None and "text" not in by_spelling and (detected := detect_format(kinds)):
        raise SupervisedRowsError(
            f"has rows of the format '{detected}', but a corpus is plain text; use `source: files`, or name a "
            "`text_column`"
        )
    if column := next((name for name in candidates if name in texts), None):
        return column
    raise NotText(f"has {missing_text_message(given or 'text', kinds)}")
