"""Tokenize documents once per host into a cache file that all ranks memory-map.

Tokens are streamed to the file, so memory use depends on the longest document and not on the corpus size. Very long
documents are tokenized in pieces. Each piece begins at the start of a line, so no word is cut in two.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
from datasets import Dataset
from tqdm import tqdm
from transformers import PreTrainedTokenizerBase

from moe_fragment.data.corpus import TEXT, corpus_fingerprint, stable_hash
from moe_fragment.data.shared_cache import get_or_create
from moe_fragment.data.tokenizer import working_copy
from moe_fragment.settings.data import BYTES

_PIECE_CHARACTERS = 4_000_000  # Tokenizers need about 200 bytes of memory per character.
_NEW_WORD = re.compile(r"(?<=\S\n)(?=\S)")


def storage_key(dataset: Dataset) -> str:
    """Return a hash that changes when a dataset or its files change, without reading them."""
    files = [Path(file["filename"]) for file in dataset.cache_files]
    states = [(str(file), file.stat().st_size, file.stat().st_ctime_ns) for file in files]
    return stable_hash(dataset._fingerprint, len(dataset), states)


def stored_fingerprint(documents: Dataset, cache: Path) -> str:
    """Return the hash of a dataset's contents.

    Hashing reads the whole dataset. For a file-backed dataset, the result is therefore saved in the directory `cache`.
    """
    if not documents.cache_files:
        return corpus_fingerprint(documents)
    path = cache / f"{storage_key(documents)}.corpus"

    def make(partial: Path) -> None:
        partial.write_text(corpus_fingerprint(documents))

    def read(path: Path) -> str:
        if match := re.fullmatch("[0-9a-f]{32}", path.read_text()):
            return match[0]
        raise ValueError("the cache file does not contain a valid dataset hash")

    return get_or_create(path, make, read)


def stored_tokens(
    name: str,
    documents: Dataset,
    path: Path,
    tokenizer: PreTrainedTokenizerBase,
    kind: str,
    bos: Sequence[int] = (),
) -> npt.NDArray[Any]:
    """Return a dataset's tokens, memory-mapped from the cache file `path`.

    The documents are tokenized first if they are not cached. Each document starts with the token ids in `bos` and ends
    with EOS. `kind` is the `data.tokenizer` setting. If `kind` is `bytes`, the UTF-8 bytes of the text are used
    directly as tokens, which is faster.
    """

    def make(partial: Path) -> None:
        with partial.open("wb") as file:
            _write(file, name, documents, working_copy(tokenizer), kind, bos)

    def read(path: Path) -> npt.NDArray[Any]:
        tokens = np.load(path, mmap_mode="r")
        if not isinstance(tokens, np.memmap) or tokens.ndim != 1 or tokens.dtype.kind != "u":
            raise ValueError("the cache file does not contain a token array")
        return tokens

    return get_or_create(path, make, read)


def _write(
    file: Any,
    name: str,
    documents: Dataset,
    tokenizer: PreTrainedTokenizerBase,
    kind: str,
    bos: Sequence[int],
) -> None:
    width = np.dtype(np.uint16 if len(tokenizer) <= 1 << 16 else np.uint32)
    header = {"descr": width.str, "fortran_order": False, "shape": (0,)}
    np.lib.format.write_array_header_1_0(file, header)
    start = file.tell()
    with tqdm(
        desc=f"Tokenizing {name}", total=len(documents), unit=" documents", delay=2, mininterval=1
    ) as progress:
        for batch in documents.with_format("arrow").iter(64):
            for tokens in token_arrays(batch.column(TEXT).to_pylist(), tokenizer, kind, bos):
                file.write(tokens.astype(width).tobytes())
            progress.update(len(batch))
    header["shape"] = ((file.tell() - start) // width.itemsize,)
    file.seek(0)
    np.lib.format.write_array_header_1_0(file, header)  # NumPy pads the header, so the longer shape fits.
    assert file.tell() == start


def token_arrays(
    texts: Iterable[str | None], tokenizer: PreTrainedTokenizerBase, kind: str, bos: Sequence[int] = ()
) -> Iterator[npt.NDArray[Any]]:
    """Tokenize `texts` and yield the token ids as a stream of arrays.

    One text may span several arrays. An EOS token is appended to each text. Empty texts are skipped.
    """
    documents = (text for text in texts if text)
    end = np.array([tokenizer.eos_token_id])
    if kind == BYTES:
        for text in documents:
            yield np.frombuffer(text.encode(), dtype=np.uint8)
            yield end
        return
    is_first = True
    for group in _groups(documents):
        encoded = tokenizer([piece for piece, _ in group], add_special_tokens=False, verbose=False)[
            "input_ids"
        ]
        for tokens, (_, is_last) in zip(encoded, group, strict=True):
            if is_first and tokens[: len(bos)] != list(bos):
                yield np.asarray(bos)
            is_first = is_last
            yield np.asarray(tokens, dtype=np.int64)
            if is_last:
                yield end


def _groups(texts: Iterable[str]) -> Iterator[list[tuple[str, bool]]]:
    """Split long documents into pieces, and yield the pieces in size-limited batches for the tokenizer.

    Each entry of a batch is (text of the piece, whether it ends its document).
    """
    group: list[tuple[str, bool]] = []
    characters = 0
    for text in texts:
        start = 0
        while start < len(text):
            cut = _NEW_WORD.search(text, start + _PIECE_CHARACTERS)
            stop = cut.start() if cut else len(text)
            group.append((text[start:stop], stop == len(text)))
            characters += stop - start
            start = stop
            if characters >= _PIECE_CHARACTERS:
                yield group
                group, characters = [], 0
    if group:
        yield group
