"""The built-in corpus, content hashes of datasets, and seeded permutations.

The corpus is text that ships with Python. Its two domains, prose and code, let clusters train on different
mixtures.
"""

from __future__ import annotations

import hashlib
import json
import sys
import sysconfig
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc
from datasets import Dataset
from tqdm import tqdm

from moe_fragment.data.arrow_rows import table_rows
from moe_fragment.schema import ConfigError

TEXT = "text"
"""Name of the column that holds the documents in a plain-text `Dataset`."""
CODE_BYTES = 4_000_000
"""Size limit of the built-in `code` domain, small enough to tokenize in seconds."""


def prose_documents() -> Dataset:
    """Return Python's language reference (`pydoc_data.topics`), one document per topic, in key order."""
    from pydoc_data.topics import topics

    return Dataset.from_dict({TEXT: [topics[key] for key in sorted(topics)]})


def code_documents() -> Dataset:
    """Return the source of the standard library's single-file modules, in name order, up to `CODE_BYTES`.

    Packages are excluded because they vary between distributions, and all clusters must see the same text.
    """
    documents, used = [], 0
    for path in sorted(Path(sysconfig.get_path("stdlib")).glob("*.py")):
        if path.stem not in sys.stdlib_module_names:
            continue
        source = path.read_bytes()
        if used + len(source) > CODE_BYTES:
            break
        try:
            documents.append(source.decode("utf-8"))
        except UnicodeDecodeError:
            continue
        used += len(source)
    if not documents:
        raise ConfigError(
            "data.source: the built-in dataset 'code' consists of the .py files of Python's standard library, but "
            "none can be read; use another dataset"
        )
    return Dataset.from_dict({TEXT: documents})


BUILTIN: dict[str, Callable[[], Dataset]] = {"prose": prose_documents, "code": code_documents}
"""The domains of the built-in corpus."""


def corpus_fingerprint(documents: Dataset) -> str:
    """Hash the documents of a dataset, independently of how they are stored."""
    lengths, contents = hashlib.sha256(), hashlib.sha256()
    for batch in _batches(documents):
        column = batch.column(TEXT)
        for chunk in column.chunks if isinstance(column, pa.ChunkedArray) else [column]:
            raw = pc.cast(pc.fill_null(chunk, ""), pa.large_binary())
            lengths.update(pc.binary_length(raw).to_numpy().astype("<i8").tobytes())
            _, offsets, values = raw.buffers()
            if values is not None:
                ends = np.frombuffer(offsets, dtype=np.int64)[raw.offset : raw.offset + len(raw) + 1]
                contents.update(memoryview(values)[ends[0] : ends[-1]])
    return hashlib.sha256(lengths.digest() + contents.digest()).hexdigest()[:32]


def rows_fingerprint(dataset: Dataset) -> str:
    """Hash the rows of a dataset with any columns."""
    digest = hashlib.sha256()
    for batch in _batches(dataset):
        digest.update(json.dumps(table_rows(batch), default=str).encode())
    return digest.hexdigest()[:32]


def _batches(dataset: Dataset) -> Iterator[pa.Table]:
    with tqdm(desc="Hashing the dataset", total=len(dataset), unit=" rows", delay=2, mininterval=1) as bar:
        for batch in dataset.with_format("arrow").iter(batch_size=1000):
            yield batch
            bar.update(len(batch))


def permutation(size: int, *seed: Any) -> npt.NDArray[np.int64]:
    """Return a random permutation of `range(size)`, determined by `seed`.

    The result is the same in all NumPy versions, because it depends only on the raw output of the PCG64 generator.
    """
    return np.argsort(np.random.PCG64(int(stable_hash(*seed), 16)).random_raw(size), kind="stable")


def stable_hash(*parts: Any) -> str:
    """Hash JSON-serializable values. The result is the same in every process and release."""
    return hashlib.sha256(json.dumps(parts, sort_keys=True).encode()).hexdigest()[:32]
