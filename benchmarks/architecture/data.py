"""Write the text of the architecture study: equal amounts of a dictionary, a manual and source code, in random order.

The sources are the GNU Collaborative International Dictionary of English (GPL-2.0-or-later), the documentation of Linux
(GPL-2.0) and Python's standard library (PSF-2.0), from Debian 12's packages. The documents are shuffled because a run
holds out the end of its data.
"""

from __future__ import annotations

import argparse
import gzip
import json
import random
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

CHARACTERS_PER_SOURCE = 8_000_000
_DOCUMENT_CHARACTERS = 2000
_FILES = 8


def dictionary_entries(path: Path) -> Iterator[str]:
    """Yield the dictionary's entries, without their indentation and their repeated source note."""
    text = gzip.decompress(path.read_bytes()).decode(errors="ignore").replace("[1913 Webster]", "")
    return (" ".join(entry.split()) for entry in re.split(r"\n\n(?=\S)", text) if entry.strip())


def manual_passages(directory: Path) -> Iterator[str]:
    """Yield passages of the English pages."""
    for path in sorted(directory.rglob("*.rst.gz")):
        if "translations" not in path.parts:
            yield from _passages(gzip.decompress(path.read_bytes()).decode(errors="ignore"))


def code_passages(directory: Path) -> Iterator[str]:
    """Yield passages of the modules, except for the generated tables of character encodings."""
    for path in sorted(directory.rglob("*.py")):
        if "encodings" not in path.parts:
            yield from _passages(path.read_text(errors="ignore"))


def _passages(text: str) -> Iterator[str]:
    """Split a file at blank lines, so that the held-out text comes from many files."""
    passage = ""
    for paragraph in text.split("\n\n"):
        passage += paragraph + "\n\n"
        if len(passage) >= _DOCUMENT_CHARACTERS:
            yield passage
            passage = ""
    if passage.strip():
        yield passage


@dataclass(frozen=True)
class Source:
    """One kind of text, and the Debian package that installs it."""

    package: str
    path: Path
    read: Callable[[Path], Iterator[str]]


SOURCES = {
    "dictionary": Source("dict-gcide", Path("/usr/share/dictd/gcide.dict.dz"), dictionary_entries),
    "manual": Source("linux-doc-6.1", Path("/usr/share/doc/linux-doc-6.1/Documentation"), manual_passages),
    "code": Source("libpython3.11-stdlib", Path("/usr/lib/python3.11"), code_passages),
}


def sample(source: Source) -> Iterator[str]:
    """Yield random documents of a source, up to `CHARACTERS_PER_SOURCE`."""
    documents = list(source.read(source.path))
    random.Random(0).shuffle(documents)
    characters = 0
    for document in documents:
        characters += len(document)
        if characters > CHARACTERS_PER_SOURCE:
            return
        yield document


def main(argv: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.architecture.data", description=__doc__)
    parser.add_argument("out", type=Path, help="the folder to write")
    options = parser.parse_args(argv)
    if missing := [source.package for source in SOURCES.values() if not source.path.exists()]:
        parser.error(f"some of the text is missing; run `apt-get install {' '.join(missing)}`")
    rows = []
    for name, source in SOURCES.items():
        documents = list(sample(source))
        rows += [{"text": document, "source": name} for document in documents]
        print(f"{name}: {len(documents):,} documents with {sum(map(len, documents)):,} characters")
    random.Random(0).shuffle(rows)
    options.out.mkdir(parents=True, exist_ok=True)
    for part in range(_FILES):
        lines = (json.dumps(row) + "\n" for row in rows[part::_FILES])
        (options.out / f"part-{part}.jsonl").write_text("".join(lines))


if __name__ == "__main__":
    main()
