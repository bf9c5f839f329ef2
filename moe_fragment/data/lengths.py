"""Estimate the token counts of a recipe's training data from a sample, in seconds and without writing a cache."""

from __future__ import annotations

import dataclasses
import json
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from transformers import PreTrainedTokenizerBase

from moe_fragment.data.corpora.source import Corpus
from moe_fragment.data.corpus import BUILTIN, TEXT
from moe_fragment.data.examples import Examples, RowEncoder, split_examples
from moe_fragment.data.formats import row_text
from moe_fragment.data.megatron import sequence_lengths
from moe_fragment.data.pair_formats import find_pair_format
from moe_fragment.data.pretokenized import MegatronFiles, PreparedShards, find_pretokenized, reading
from moe_fragment.data.report import ContentReport, ignore
from moe_fragment.data.rows import is_supervised, standard_cells
from moe_fragment.data.sampling.domain import check_text, sample_rows
from moe_fragment.data.sampling.sample import Excerpt, RowSample, mix
from moe_fragment.data.shards import MANIFEST, Manifest
from moe_fragment.data.spacing import spread
from moe_fragment.data.token_cache import token_arrays
from moe_fragment.data.tokenizer import bos_prefix, working_copy
from moe_fragment.schema import ConfigError
from moe_fragment.settings.data import PATH_FIELDS, PREFERENCE, DataConfig, path_exists

_TOKENIZED_CHARACTERS = 2_000_000  # about two CPU seconds
_MIN_ROWS = 50
_MEGATRON_FILES = 16


class CorpusSize(NamedTuple):
    """The estimated size of a corpus, and what a user should know about its files."""

    tokens: float
    size_bytes: int
    is_remote: bool
    is_tokenized: bool
    notes: list[str]


@dataclasses.dataclass(frozen=True)
class LengthSample:
    """The token counts of rows that were sampled evenly across the training data."""

    lengths: tuple[int, ...]
    """The untruncated token count of each sampled example or document. Long documents are extrapolated."""
    rows: int | None
    """The number of rows, including those that will be held out. An estimate for large files, or None if unknown."""
    is_examples: bool
    """Whether all rows are supervised examples, such as chats. Plain text fills every sequence."""
    examples_per_row: float = 1.0
    """Above 1 for preference pairs and split conversations, and below 1 if some rows have nothing to train on."""
    report: ContentReport = dataclasses.field(default_factory=ContentReport, compare=False)
    """The content of the sample that would not be trained on as written. `report.lines()` describes it."""
    corpora: Mapping[str, CorpusSize] = dataclasses.field(default_factory=dict, compare=False)
    """The size of each dataset, if they are corpora. Their held-out text is not counted."""

    def scaled(self, factor: float) -> LengthSample:
        """Return the sample for a tokenizer that gives `factor` times as many tokens."""
        return dataclasses.replace(
            self,
            lengths=tuple(math.ceil(length * factor) for length in self.lengths),
            corpora={name: size._replace(tokens=size.tokens * factor) for name, size in self.corpora.items()},
        )


def sample_lengths(data: DataConfig, tokenizer: PreTrainedTokenizerBase, limit: int = 2000) -> LengthSample:
    """Sample up to `limit` rows of all datasets, in proportion to their sampling weights. The result is deterministic.

    Raises:
        ConfigError: a dataset is unreadable or has unknown columns, or a sampled row is malformed.
    """
    if data.has_corpora:
        return _sample_corpora(data, tokenizer)
    share = max(1, limit // len(data.domains))
    samples = [sample_domain(data, name, tokenizer, share) for name in data.domains]
    weights = [
        sum(mixture.get(name, 0.0) for mixture in data.mixture.values()) or domain.weight
        for name, domain in data.domains.items()
    ]
    sizes = [sample.rows or 1 for sample in samples]
    examples = sum(size * sample.examples_per_row for size, sample in zip(sizes, samples, strict=True))
    report = ContentReport()
    for sample in samples:
        report.merge(sample.report.findings())
    return LengthSample(
        lengths=tuple(mix([sample.lengths for sample in samples], weights, limit)),
        rows=None if any(sample.rows is None for sample in samples) else sum(sizes),
        is_examples=all(sample.is_examples for sample in samples),
        examples_per_row=examples / sum(sizes),
        report=report,
    )


def _sample_corpora(data: DataConfig, tokenizer: PreTrainedTokenizerBase) -> LengthSample:
    corpora = {name: Corpus(data, name, local_cluster(data, name), tokenizer) for name in data.domains}
    sizes = {
        name: CorpusSize(
            each.tokens, each.files.size_bytes, each.files.is_remote, each.files.is_tokenized, each.notes()
        )
        for name, each in corpora.items()
    }
    documents = sum(corpus.survey.documents for corpus in corpora.values())
    mean = math.ceil(sum(corpus.tokens for corpus in corpora.values()) / documents)
    return LengthSample((mean,), documents, is_examples=False, corpora=sizes)


def sample_domain(
    data: DataConfig,
    name: str,
    tokenizer: PreTrainedTokenizerBase,
    limit: int = 2000,
    cluster: str | None = None,
) -> LengthSample:
    """Like `sample_lengths`, for the dataset `name`. `cluster` selects a copy; the default is one on this host."""
    where = f"data.domains.{name}"
    domain = data.domain(name)
    cluster = cluster or local_cluster(data, name)
    if domain.source == "builtin":
        documents = [(name, text) for text in BUILTIN[name]()[TEXT]]
        sample = RowSample(spread(documents, limit), len(documents))
    else:
        field, path = next(iter(data.paths(name, cluster).items()))
        if tokenized := find_pretokenized(data, name, field, path):
            return _sample_pretokenized(tokenized, data.sequence_length + 1, limit)
        sample = sample_rows(data, name, cluster, field, limit)
    rows = sample.rows
    columns = next((list(row) for _, row in rows if isinstance(row, dict)), [])
    is_examples = is_supervised(columns, domain.text_column, domain.row_format, where)
    if is_examples:
        characters = sum(len(str(row)) for _, row in rows)
        rows = spread(rows, max(_MIN_ROWS, len(rows) * _TOKENIZED_CHARACTERS // max(1, characters)))
        encoder = RowEncoder(tokenizer, domain.row_format, domain.column_map, where)
        examples = (
            example for location, row in rows for example in encoder.encode(location, _repaired(row))[2]
        )
        lengths = [len(example.input_ids) for example in examples if any(example.loss_mask)]
        report = encoder.report
        report.is_partial = len(rows) != sample.total
    else:
        report = check_text(sample, domain.text_column, where)
        lengths = _document_lengths(rows, domain.text_column, data.tokenizer, tokenizer)
    if not lengths:
        raise ConfigError(
            f"{where}: none of the {len(rows)} sampled rows has a token to train on; check the data"
        )
    total = None if sample.total is None else round(sample.total)
    return LengthSample(tuple(lengths), total, is_examples, len(lengths) / len(rows), report)


def holds_pairs(data: DataConfig, name: str) -> bool:
    """Return whether the rows of the dataset `name` have chosen and rejected answers, whatever its `format` says."""
    domain = data.domain(name)
    cluster = local_cluster(data, name)
    field, path = next(iter(data.paths(name, cluster).items()))
    if (directory := Path(path).expanduser()).is_dir() and (directory / MANIFEST).is_file():
        with reading(f"data.domains.{name}.{field}"):
            return Manifest.read(directory).selection.get("format") == PREFERENCE
    if find_pretokenized(data, name, field, path):
        return False
    rows = [
        row for _, row in sample_rows(data, name, cluster, field, _MIN_ROWS).rows if isinstance(row, dict)
    ]
    cells = [standard_cells(row, domain.column_map, ignore) for row in rows]
    # A mapping such as `{messages: chosen_messages}` selects the chosen answers as supervised examples.
    examples = domain.column_map.keys() - {"chosen"}
    pairs = sum(found.columns[0] not in examples for found in map(find_pair_format, cells) if found)
    return pairs > len(rows) / 2


def local_cluster(data: DataConfig, name: str) -> str:
    """Return a cluster whose copy of a dataset is on this host. Any name will do if all have the same paths."""
    given = [getattr(data.domains[name], field) for field in PATH_FIELDS]
    clusters: list[str] = next((list(paths) for paths in given if isinstance(paths, dict)), [""])
    local = (cluster for cluster in clusters if all(map(path_exists, data.paths(name, cluster).values())))
    return next(local, clusters[0])


def _repaired(row: Any) -> Any:
    """Replace unpaired surrogates, as the readers of whole files do."""
    return json.loads(json.dumps(row, ensure_ascii=False, default=str).encode(errors="replace"))


def _document_lengths(
    rows: Sequence[tuple[str, Any]], column: str, kind: str, tokenizer: PreTrainedTokenizerBase
) -> list[int]:
    bos = bos_prefix(tokenizer)
    tokenizer = working_copy(tokenizer)
    excerpt_characters = _TOKENIZED_CHARACTERS // max(1, len(rows))
    special = len(bos) + 1
    lengths = []
    for location, row in rows:
        text, scale = row if isinstance(row, Excerpt) else (row_text(row, column, location), 1.0)
        if text:
            excerpt = text[:excerpt_characters].encode(errors="replace").decode()
            tokens = sum(map(len, token_arrays([excerpt], tokenizer, kind, bos)))
            lengths.append(special + round((tokens - special) * scale * len(text) / len(excerpt)))
    return lengths


def _sample_pretokenized(source: PreparedShards | MegatronFiles, width: int, limit: int) -> LengthSample:
    """Sample tokenized data. Prepared examples are already truncated, and prepared text counts in sequences."""
    if isinstance(source, MegatronFiles):
        with reading(source.where):
            arrays = [sequence_lengths(index) for index in source.indexes]
            chosen = spread(arrays, _MEGATRON_FILES)
            groups = [
                [
                    int(array.read(at, at + 1)[0])
                    for at in spread(range(array.length), limit // len(chosen) + 1)
                ]
                for array in chosen
            ]
        lengths = mix(groups, [array.length for array in chosen], limit)
        return LengthSample(tuple(lengths), sum(array.length for array in arrays), is_examples=False)
    manifest = source.manifest
    total = sum(manifest.lengths.values())
    if manifest.kind == "text":
        return LengthSample((width,), total // width, is_examples=False)
    examples = Examples(source.directory, manifest.lengths, manifest.key, source.where)
    indices = spread(range(total), limit)
    lengths = [len(tokens) for index in indices for tokens in split_examples(examples[index])]
    per_row = len(lengths) / max(1, len(indices))
    return LengthSample(tuple(filter(None, lengths)), total, is_examples=True, examples_per_row=per_row)
