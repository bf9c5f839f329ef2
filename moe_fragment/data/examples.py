"""Loads supervised fine-tuning examples and packs them into sequences.

A dataset is tokenized once per machine. The ranks then memory-map the tokens.
"""

from __future__ import annotations

import bisect
import contextlib
import hashlib
import itertools
import json
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import transformers
from datasets import Dataset
from transformers import PreTrainedTokenizerBase

from moe_fragment.data.batch import EXAMPLE_START, NO_LOSS
from moe_fragment.data.chat import ExampleEncoder, default_template
from moe_fragment.data.corpus import stable_hash
from moe_fragment.data.rows import Conversation, RowError, parse_row, without_nulls
from moe_fragment.data.shard_writer import ShardWriter
from moe_fragment.data.shards import Manifest, read_table
from moe_fragment.data.text_source import ROW
from moe_fragment.data.token_cache import storage_key, stored_fingerprint
from moe_fragment.data.tokenizer import tokenizer_fingerprint
from moe_fragment.schema import ConfigError

_CACHE_VERSION = 2  # Increment when the same row would give different tokens.
_WRITE_EXAMPLES = 1000
_PACKING_WINDOW = 1000
_SCHEMA = pa.schema(
    {
        "tokens": pa.large_list(pa.uint32()),
        "length": pa.int64(),
        "row": pa.int64(),
        "truncated": pa.bool_(),
        "templated": pa.bool_(),
        "format": pa.string(),
        "digest": pa.uint64(),
    }
)


class Examples:
    """The tokenized examples of a supervised fine-tuning dataset.

    `table` has one row per example, truncated to `width` tokens. See `moe_fragment.data.batch` for the token format.
    `where` is the recipe field to name in errors.
    """

    def __init__(self, table: pa.Table, width: int, where: str) -> None:
        self._tokens = table["tokens"]
        self.lengths: npt.NDArray[np.int64] = table["length"].to_numpy()
        """Number of tokens in each example, or 0 if none of its tokens has a loss."""
        self.rows: npt.NDArray[np.int64] = table["row"].to_numpy()
        """The dataset row of each example."""
        self.usable = np.flatnonzero(self.lengths)
        """Indices of the examples with at least one token that contributes to the loss."""
        self.truncated = int(table["truncated"].to_numpy().sum())
        self.is_templated = bool(table["templated"].to_numpy().any())
        self.format = ", ".join(table["format"].unique().to_pylist())
        self.fingerprint = hashlib.sha256(table["digest"].to_numpy().tobytes()).hexdigest()[:32]
        if not len(self.usable):
            advice = (
                "raise data.sequence_length"
                if self.truncated
                else "check for empty responses or fully masked labels"
            )
            raise ConfigError(
                f"{where}: none of the {len(table)} examples has a token to train on in its first {width} tokens; "
                f"{advice}"
            )

    def __getitem__(self, index: int) -> npt.NDArray[np.uint32]:
        tokens: npt.NDArray[np.uint32] = self._tokens[int(index)].values.to_numpy()
        return tokens


def example_encoding(tokenizer: PreTrainedTokenizerBase, width: int) -> dict[str, Any]:
    """Return the settings that determine the tokens of supervised examples of at most `width` tokens."""
    return {
        "tokenizer": tokenizer_fingerprint(tokenizer),
        "chat_template": stable_hash(tokenizer.chat_template or default_template(tokenizer)),
        "sequence_length": width - 1,
    }


def stored_examples(
    dataset: Dataset,
    tokenizer: PreTrainedTokenizerBase,
    row_format: str,
    width: int,
    where: str,
    writer: ShardWriter,
) -> Examples:
    """Return a dataset's examples, first tokenizing the rows that `writer` has not stored yet.

    Examples are truncated to `width` tokens. A malformed row raises a `ConfigError` that names the recipe field
    `where`, the file and the line.
    """
    encoding = example_encoding(tokenizer, width)
    if writer.out is None:  # Earlier releases cached a dataset as one file.
        settings = [transformers.__version__, encoding["tokenizer"], tokenizer.chat_template]
        key = stable_hash(_CACHE_VERSION, storage_key(dataset), settings, row_format, width)
        with contextlib.suppress(FileNotFoundError, ValueError):
            return Examples(read_table(writer.cache / f"examples-{key}.arrow"), width, where)
    plain, encoder = dataset.with_format(None), ExampleEncoder(tokenizer)

    def write_shard(path: Path, rows: range) -> Iterator[int]:
        records = _records(plain, rows, encoder, row_format, width, where)
        with pa.OSFile(str(path), "wb") as file, pa.ipc.new_file(file, _SCHEMA) as table:
            while group := list(itertools.islice(records, _WRITE_EXAMPLES)):
                table.write_batch(pa.RecordBatch.from_pylist(group, _SCHEMA))
                yield group[-1]["row"] + 1 - rows.start

    contents = stored_fingerprint(dataset, writer.cache)
    source = stable_hash(_CACHE_VERSION, transformers.__version__, contents, row_format)
    manifest = Manifest(kind="examples", source=source, encoding=encoding)
    directory, complete = writer.write(dataset, manifest, write_shard)
    return Examples(complete.table(directory), width, where)


def pack(lengths: Sequence[int], width: int) -> Iterator[list[int]]:
    """Pack examples into sequences of at most `width` tokens, and yield the example indices of each sequence.

    `lengths` gives each example's token count. The examples are processed `_PACKING_WINDOW` at a time, using best-fit
    decreasing bin packing.
    """
    for first in range(0, len(lengths), _PACKING_WINDOW):
        sequences: list[list[int]] = []
        free: list[tuple[int, int]] = []  # (remaining tokens, sequence), sorted
        window = range(first, min(first + _PACKING_WINDOW, len(lengths)))
        for index in sorted(window, key=lambda index: -lengths[index]):
            best = bisect.bisect_left(free, (lengths[index], 0))
            room, chosen = free.pop(best) if best < len(free) else (width, len(sequences))
            if chosen == len(sequences):
                sequences.append([])
            sequences[chosen].append(index)
            bisect.insort(free, (room - lengths[index], chosen))
        yield from sequences


def _records(
    dataset: Dataset, rows: range, encoder: ExampleEncoder, row_format: str, width: int, where: str
) -> Iterator[dict[str, Any]]:
    for number in rows:
        stored = dataset[number]
        location, row = (
            json.loads(stored[ROW]) if ROW in stored else (f"row {number + 1}", without_nulls(stored))
        )
        try:
            name, parsed = parse_row(row, row_format)
            examples = encoder.encode(parsed)
        except RowError as error:
            raise ConfigError(f"{where}: {location}: {error}") from None
        for example in examples:
            length = min(width, len(example.input_ids)) if any(example.loss_mask[1:width]) else 0
            tokens = np.array(example.input_ids[:length], dtype=np.uint32)
            tokens[np.logical_not(example.loss_mask[:length])] |= NO_LOSS
            tokens[:1] |= EXAMPLE_START | NO_LOSS
            yield {
                "tokens": tokens,
                "length": length,
                "row": number,
                "truncated": len(example.input_ids) > width,
                "templated": isinstance(parsed, Conversation),
                "format": name,
                "digest": int.from_bytes(hashlib.blake2b(tokens.tobytes(), digest_size=8).digest()),
            }
