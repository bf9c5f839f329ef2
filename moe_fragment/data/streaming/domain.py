"""Turn a streamed dataset into held-out sequences, and one endless stream of training sequences per cluster.

A cluster's j-th sequence depends only on the files, the settings and j. Retried steps, rejoins and changed batch sizes
are therefore exact, and checkpoints need no stream state.

In each epoch, a cluster shuffles its files and takes documents from several of them in turn. Their tokens are
concatenated and cut into sequences, which are shuffled in blocks. An epoch's last, incomplete sequence is dropped.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Generator, Iterable, Sequence
from contextlib import closing
from functools import partial

import numpy as np
from transformers import PreTrainedTokenizerBase

from moe_fragment.data.corpus import TEXT, permutation, stable_hash
from moe_fragment.data.domains import Sequences, TextDomain, encode_text
from moe_fragment.data.pretokenized import find_pretokenized
from moe_fragment.data.shared_cache import cache_folder
from moe_fragment.data.streaming.files import DatasetFiles
from moe_fragment.data.streaming.index import Cursor, SeekIndexes
from moe_fragment.data.streaming.reader import Blocks, StreamReader, Tokens
from moe_fragment.data.text_source import file_documents
from moe_fragment.data.token_cache import token_arrays, written_eos
from moe_fragment.data.tokenizer import bos_prefix, tokenizer_fingerprint, working_copy
from moe_fragment.schema import ConfigError
from moe_fragment.settings.data import DataConfig

# The sample order of stored runs depends on these values.
_BLOCK_TOKENS = 1 << 20
_BATCH_CHARACTERS = 1 << 19
_OPEN_FILES = 4
_MIN_FILES_PER_CLUSTER = (
    8  # With fewer files, the parts would be too unequal, so clusters divide the rows instead.
)


class StreamedDomain:
    """The dataset `name`, streamed from the location that `config` gives for `cluster`.

    Args:
        users: the clusters that divide the training data.
        add_bos: whether documents start with the tokenizer's beginning-of-sequence tokens.
        revision: the Hugging Face Hub commit to read instead of the revision in `config`.

    Attributes:
        report: the findings in the first rows. Other kinds are logged when training reaches them.
        settings: everything that determines the training sequences, keyed by a description for error messages.
        indexes: the seek indexes that make resuming fast. To store them, replace this before the first read.

    Raises:
        ConfigError: the data is unreadable, is not plain text, or is too small.
    """

    def __init__(
        self,
        config: DataConfig,
        name: str,
        cluster: str,
        users: Sequence[str],
        tokenizer: PreTrainedTokenizerBase,
        *,
        add_bos: bool = True,
        revision: str | None = None,
    ) -> None:
        self._config, self._name, self._users, self._where = config, name, users, f"data.domains.{name}"
        self._tokenizer, self._bos = working_copy(tokenizer), bos_prefix(tokenizer) if add_bos else []
        self._width = config.sequence_length + 1
        domain, paths, cache = (
            config.domains[name],
            config.paths(name, cluster),
            cache_folder(config.cache_dir),
        )
        for field, path in paths.items():
            if find_pretokenized(config, name, field, path):
                raise ConfigError(
                    f"{self._where}.{field}: {path} is already tokenized, but streaming needs text; remove `streaming`"
                )
        domain = domain.model_copy(
            update={"revision": revision or domain.revision, "data_files": config.data_files(name, cluster)}
        )
        self.files = DatasetFiles(domain, paths["path"], self._where, cache)
        if "eval_files" in paths:
            documents = file_documents(
                paths["eval_files"], domain.text_column, self._where, cache, field="eval_files"
            )
            held_out = self._tokenize_held_out(documents[TEXT])
            if len(held_out) < 2:
                raise ConfigError(f"{self._where}.eval_files: the files contain no text")
        with closing(self._all_rows()) as rows:
            if "eval_files" not in paths:
                held_out = self._tokenize_held_out(text for _, _, text in rows)
            if (first_trained := next(rows, None)) is None:
                raise self._too_small(cluster)
        self._first_file, self._first_row, _ = first_trained
        self.report = self.files.take_report()
        self.fingerprint = stable_hash(self.files.fingerprint, held_out.tolist())
        self._held_out = TextDomain(
            [held_out[:0], held_out], self.fingerprint, config, tokenizer.eos_token_id
        )
        self.settings: dict[str, object] = {
            "the dataset's files or text column": self.files.fingerprint,
            "data.tokenizer": [tokenizer_fingerprint(tokenizer), *self._bos],
            "data.sequence_length": config.sequence_length,
            "data.seed": config.seed,
            "the held-out rows (data.eval_sequences or eval_files)": [self._first_file, self._first_row],
            "the clusters that train on this dataset": [*users],
        }
        self.indexes = SeekIndexes(None)
        self._readers: dict[str, StreamReader] = {}

    def sequences(self, cluster: str, start: int, count: int) -> Sequences:
        """Return the training sequences of `cluster` from number `start` on, of shape [count, sequence_length + 1]."""
        if cluster not in self._readers:
            index = self.indexes.open(self._name, cluster, self.settings)
            self._readers[cluster] = StreamReader(partial(self._blocks, cluster), index, self._where)
        end = self._tokenizer.eos_token_id if self._config.packing else None
        return encode_text(self._readers[cluster].read(start, count), end)

    def evaluation(self, at_most: int) -> Sequences:
        """Return up to `at_most` held-out sequences, of shape [n, sequence_length + 1]."""
        return self._held_out.evaluation(at_most)

    def close(self) -> None:
        """Stop prefetching and close the files. A later read opens them again."""
        for reader in self._readers.values():
            reader.close()

    def _all_rows(self) -> Generator[tuple[int, int, str]]:
        for file in range(len(self.files.urls)):
            for row, text in enumerate(self.files.texts(file, 0)):
                yield file, row, text

    def _tokenize(self, texts: Iterable[str]) -> Tokens:
        parts = token_arrays(texts, self._tokenizer, self._config.tokenizer, self._bos)
        return np.concatenate([np.zeros(0, np.int32), *parts]).astype(np.int32)

    def _tokenize_held_out(self, texts: Iterable[str]) -> Tokens:
        """Consume only as many documents as the evaluation needs, and return their tokens."""
        parts = [self._tokenize([])]
        missing = self._config.eval_sequences * self._width
        eos = written_eos(self._tokenizer)
        for text in texts:
            tokens = self._tokenize([text])
            parts.append(tokens[:missing])
            if eos and text.rstrip().endswith(eos):
                # Stored runs counted the document's own EOS too, and resume only with the same held-out rows.
                tokens = self._tokenize([text + eos])
            missing -= len(tokens)
            if missing <= 0:
                break
        return np.concatenate(parts)

    def _blocks(self, cluster: str, cursor: Cursor) -> Blocks:
        """Yield the cluster's shuffled sequences from `cursor` on. No block spans two epochs."""
        block = np.empty(max(1, _BLOCK_TOKENS // self._width) * self._width, np.int32)
        sequence = cursor.sequence
        while True:
            filled, used = 0, cursor.used_tokens
            with closing(self._documents(cluster, cursor)) as batches:
                for place, texts in batches:
                    tokens = self._tokenize(texts)
                    while len(part := tokens[used : used + len(block) - filled]):
                        block[filled : filled + len(part)] = part
                        filled, used = filled + len(part), used + len(part)
                        if filled == len(block):
                            rows = self._shuffle(block, cluster, sequence)
                            filled, sequence = 0, sequence + len(rows)
                            yield rows, place._replace(sequence=sequence, used_tokens=used)
                    used -= len(tokens)
            rows = self._shuffle(block[:filled], cluster, sequence)
            sequence += len(rows)
            if sequence == cursor.sequence and not cursor.used_tokens:
                raise self._too_small(cluster)
            cursor = Cursor(sequence, cursor.epoch + 1)
            if len(rows):
                yield rows, cursor

    def _shuffle(self, tokens: Tokens, cluster: str, sequence: int) -> Tokens:
        rows = tokens[: len(tokens) // self._width * self._width].reshape(-1, self._width)
        return rows[permutation(len(rows), self._config.seed, self._name, cluster, "block", sequence)]

    def _documents(self, cluster: str, cursor: Cursor) -> Generator[tuple[Cursor, list[str]]]:
        """Yield the cluster's documents from `cursor` to the end of the epoch, in batches, each with its start."""
        files = range(self._first_file, len(self.files.urls))
        offset, stride = self._users.index(cluster), len(self._users)
        if len(files) >= _MIN_FILES_PER_CLUSTER * stride:
            files, offset, stride = files[offset::stride], 0, 1
        order = permutation(len(files), self._config.seed, self._name, cluster, "files", cursor.epoch)
        started = cursor.started_files
        queue = deque((file, row, self.files.texts(file, row)) for file, row in cursor.open_files)
        try:
            while queue or started < len(files):
                place = cursor._replace(started_files=started, open_files=[entry[:2] for entry in queue])
                batch, characters = [], 0
                while characters < _BATCH_CHARACTERS and (queue or started < len(files)):
                    if len(queue) < _OPEN_FILES and started < len(files):
                        file, started = files[int(order[started])], started + 1
                        row = self._first_row if file == self._first_file else 0
                        texts = self.files.texts(file, row)
                    else:
                        file, row, texts = queue.popleft()
                    skipped = (offset - file - row) % stride  # rows of other clusters
                    if (text := next(itertools.islice(texts, skipped, None), None)) is not None:
                        queue.append((file, row + skipped + 1, texts))
                        batch.append(text)
                        characters += len(text) + 1
                yield place, batch
        finally:
            for _, _, texts in queue:
                texts.close()

    def _too_small(self, cluster: str) -> ConfigError:
        return ConfigError(
            f"{self._where}: too little text: cluster {cluster} has no training sequence after the evaluation data "
            "is held out; add data, lower data.eval_sequences, or remove `streaming`"
        )
