"""Tokenize plain text into shards that all ranks of a host share.

Tokens are streamed to disk, so memory use depends on the longest document and not on the corpus size. Very long
documents are tokenized in pieces. Each piece begins at the start of a line, so no word is cut in two.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc
from datasets import Dataset
from transformers import PreTrainedTokenizerBase

from moe_fragment.data.cells import without_eos
from moe_fragment.data.corpus import TEXT, corpus_fingerprint, rows_fingerprint, stable_hash
from moe_fragment.data.segment_tokenizer import has_standard_encoding
from moe_fragment.data.shard_writer import ShardWriter
from moe_fragment.data.shards import Manifest, locate_array
from moe_fragment.data.shared_cache import get_or_create
from moe_fragment.data.token_files import TokenFiles
from moe_fragment.data.tokenizer import tokenizer_fingerprint, vocabulary_size, working_copy
from moe_fragment.settings.data import BYTES

_BATCH_DOCUMENTS = 64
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
    fingerprint = corpus_fingerprint if TEXT in documents.column_names else rows_fingerprint
    if not documents.cache_files:
        return fingerprint(documents)
    path = cache / f"{storage_key(documents)}.corpus"

    def make(partial: Path) -> None:
        partial.write_text(fingerprint(documents))

    def read(path: Path) -> str:
        if match := re.fullmatch("[0-9a-f]{32}", path.read_text()):
            return match[0]
        raise ValueError("the cache file does not contain a valid dataset hash")

    return get_or_create(path, make, read)


def written_eos(tokenizer: PreTrainedTokenizerBase) -> str:
    """Return the text that is tokenized as EOS within a document, or "" if there is none."""
    return "" if tokenizer.split_special_tokens else str(tokenizer.eos_token)


def _source_hash(documents: Dataset, eos: str, cache: Path) -> str:
    """Hash plain text. Earlier releases doubled a document's final `eos`, so only such datasets get a new hash."""
    fingerprint = stored_fingerprint(documents, cache)
    if not eos:
        return fingerprint
    corrected = stable_hash(fingerprint, eos)

    def search(partial: Path) -> None:
        batches = documents.with_format("arrow").iter(batch_size=1000)
        texts = (pc.utf8_rtrim_whitespace(pc.cast(batch[TEXT], pa.large_string())) for batch in batches)
        partial.write_text(str(int(any(pc.any(pc.ends_with(batch, eos)).as_py() for batch in texts))))

    has_eos = get_or_create(cache / f"ends-in-eos-{corrected}", search, lambda path: int(path.read_text()))
    return corrected if has_eos else fingerprint


def text_encoding(tokenizer: PreTrainedTokenizerBase, bos: Sequence[int]) -> dict[str, Any]:
    """Return the settings that determine the tokens of plain text."""
    return {"tokenizer": tokenizer_fingerprint(tokenizer), "bos": list(bos)}


def stored_tokens(
    documents: Dataset,
    tokenizer: PreTrainedTokenizerBase,
    kind: str,
    bos: Sequence[int],
    where: str,
    writer: ShardWriter,
) -> TokenFiles:
    """Return a dataset's tokens, first tokenizing the documents that `writer` has not stored yet.

    Args:
        kind: the `data.tokenizer` setting. With `bytes`, the UTF-8 bytes of the text are used directly as tokens.
        bos: the token ids that start each document. Each document also ends with EOS.
        where: the recipe field to name in errors.
    """
    vocabulary = vocabulary_size(tokenizer)
    manifest = Manifest(
        kind="text",
        source=_source_hash(documents, written_eos(tokenizer), writer.cache),
        encoding=text_encoding(tokenizer, bos),
        dtype="<u2" if vocabulary <= 1 << 16 else "<u4",
    )
    if writer.out is None:  # Earlier releases cached a dataset as one file.
        single = writer.cache / f"{stable_hash(manifest.source, manifest.encoding['tokenizer'], *bos)}.npy"
        with contextlib.suppress(FileNotFoundError, ValueError, EOFError):
            return TokenFiles([locate_array(single)], vocabulary, where, manifest.source)
    table, encoder = documents.with_format("arrow"), working_copy(tokenizer)

    def write_shard(path: Path, rows: range) -> Iterator[int]:
        header = {"descr": manifest.dtype, "fortran_order": False, "shape": (0,)}
        with path.open("wb") as file:
            np.lib.format.write_array_header_1_0(file, header)
            start, length = file.tell(), 0
            for first in rows[::_BATCH_DOCUMENTS]:
                stop = min(first + _BATCH_DOCUMENTS, rows.stop)
                for tokens in token_arrays(table[first:stop].column(TEXT).to_pylist(), encoder, kind, bos):
                    file.write(tokens.astype(manifest.dtype).tobytes())
                    length += len(tokens)
                yield stop - rows.start
            file.seek(0)
            np.lib.format.write_array_header_1_0(file, header | {"shape": (length,)})
            assert file.tell() == start  # NumPy pads the header, so the longer shape fits.

    directory, complete = writer.write(documents, manifest, write_shard)
    return TokenFiles(complete.arrays(directory), vocabulary, where, manifest.source)


def token_arrays(
    texts: Iterable[str | None], tokenizer: PreTrainedTokenizerBase, kind: str, bos: Sequence[int] = ()
) -> Iterator[npt.NDArray[Any]]:
    """Tokenize `texts` and yield the token ids as a stream of arrays.

    One text may span several arrays. Each text ends with one EOS token. Empty texts are skipped.
    """
    documents = (text for text in texts if text)
    end = np.array([tokenizer.eos_token_id])
    if kind == BYTES:
        for text in documents:
            yield np.frombuffer(text.encode(), dtype=np.uint8)
            yield end
        return
    if eos := written_eos(tokenizer):
        documents = (without_eos(text, eos) for text in documents)
    is_first = True
    for group in _groups(documents):
        encoded = _encode([piece for piece, _ in group], tokenizer)
        for tokens, (_, is_last) in zip(encoded, group, strict=True):
            if is_first and tokens[: len(bos)] != list(bos):
                yield np.asarray(bos)
            is_first = is_last
            yield np.asarray(tokens, dtype=np.int64)
            if is_last:
                yield end


def _encode(texts: list[str], tokenizer: PreTrainedTokenizerBase) -> Iterable[list[int]]:
    """Return the token ids of each text, without special tokens."""
    if not has_standard_encoding(tokenizer):
        return list(tokenizer(texts, add_special_tokens=False, verbose=False)["input_ids"])
    # The transformers wrapper would also compute character offsets and attention masks.
    backend = tokenizer.backend_tokenizer
    backend.no_truncation()
    backend.no_padding()
    backend.encode_special_tokens = tokenizer.split_special_tokens
    return (encoding.ids for encoding in backend.encode_batch_fast(texts, add_special_tokens=False))


def split_long_text(text: str) -> Iterator[str]:
    """Yield a text in pieces that bound the tokenizer's memory, and that are tokenized like the whole."""
    start = 0
    while start < len(text):
        cut = _NEW_WORD.search(text, start + _PIECE_CHARACTERS)
        stop = cut.start() if cut else len(text)
        yield text[start:stop]
        start = stop


def _groups(texts: Iterable[str]) -> Iterator[list[tuple[str, bool]]]:
    """Split long documents into pieces, and yield the pieces in size-limited batches for the tokenizer.

    Each entry of a batch is (text of the piece, whether it ends its document).
    """
    group: list[tuple[str, bool]] = []
    characters = 0
    for text in texts:
        stop = 0
        for piece in split_long_text(text):
            stop += len(piece)
            group.append((piece, stop == len(text)))
            characters += len(piece)
            if characters >= _PIECE_CHARACTERS:
                yield group
                group, characters = [], 0
    if group:
        yield group
