"""Split a domain (one dataset of the mixture) into indexed training and held-out sequences."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
from datasets import Dataset
from transformers import PreTrainedTokenizerBase

from moe_fragment.data.batch import EXAMPLE_START, PADDING
from moe_fragment.data.corpus import BUILTIN, TEXT
from moe_fragment.data.example_index import ExampleIndex, stored_index
from moe_fragment.data.examples import Examples, split_examples, stored_examples
from moe_fragment.data.pretokenized import MegatronFiles, PreparedShards, find_pretokenized, selection
from moe_fragment.data.report import ContentReport
from moe_fragment.data.shard_writer import ShardWriter
from moe_fragment.data.shared_cache import cache_folder
from moe_fragment.data.text_source import file_documents, hub_documents
from moe_fragment.data.token_cache import stored_tokens
from moe_fragment.data.token_files import TokenFiles
from moe_fragment.data.token_lookup import TokenLookup
from moe_fragment.data.tokenizer import bos_prefix
from moe_fragment.schema import ConfigError
from moe_fragment.settings.data import DataConfig

Sequences = npt.NDArray[np.int64]
type Source = Dataset | PreparedShards | MegatronFiles | TokenFiles


class Preparation(NamedTuple):
    """The options of `moe-fragment prepare` for one dataset."""

    workers: int
    out: Mapping[str, Path]
    """The output directory for each path field, such as `files`. Other fields use the token cache."""


class TextDomain:
    """Concatenated documents, split into sequences of equal length.

    `tokens` holds the training tokens, optionally followed by the evaluation tokens. The token id `end` follows each
    document.
    """

    def __init__(
        self, tokens: Sequence[TokenFiles | npt.NDArray[Any]], fingerprint: str, config: DataConfig, end: int
    ) -> None:
        self._width = width = config.sequence_length + 1
        self._end = end if config.packing else None
        self.fingerprint = fingerprint
        self.report = ContentReport()
        self._tokens, self._evaluated = tokens[0], tokens[-1]
        total = len(self._tokens) // width
        if len(tokens) == 1:
            self.held_out = max(1, round(total * config.eval_fraction))
            self.train = self._first_held_out = total - self.held_out
        else:  # evaluation text that is shorter than one sequence is padded
            self.held_out = len(self._evaluated) // width or int(len(self._evaluated) > 1)
            self.train, self._first_held_out = total, 0
        self.shortage = f"too little text: {len(tokens[0])} tokens make {total} sequences of {width} tokens"

    def sequence(self, index: int) -> Sequences:
        """Return the training sequence at `index`, of shape [sequence_length + 1]."""
        return encode_text(self._tokens[index * self._width : (index + 1) * self._width], self._end)

    def evaluation(self, at_most: int) -> Sequences:
        """Return up to `at_most` evenly spaced held-out sequences, of shape [n, sequence_length + 1]."""
        width = self._width
        starts = (self._first_held_out + _evenly_spaced(self.held_out, at_most)) * width
        sequences = np.stack([_padded([self._evaluated[start : start + width]], width) for start in starts])
        if len(self._evaluated) < width:
            sequences[0, 0] |= EXAMPLE_START
        return encode_text(sequences, self._end)


def encode_text(tokens: npt.NDArray[Any], end: int | None) -> Sequences:
    """Copy sequences of token ids to int64. If the end-of-text id `end` is given, mark where documents start."""
    sequences = np.array(tokens, dtype=np.int64)
    if end is not None:
        ends = sequences == end
        # A repeated token is the BOS of a tokenizer that uses one id for both BOS and EOS.
        ends[..., 1:] &= ~ends[..., :-1]
        sequences[..., 1:][ends[..., :-1]] |= EXAMPLE_START
    return sequences


class ExampleDomain:
    """A supervised fine-tuning dataset, arranged into fixed-length sequences.

    Each sequence holds one example. With `config.packing`, a training sequence holds as many examples as fit.
    Evaluation examples are never packed.

    `parts` is either `[training examples]` or `[training examples, evaluation examples]`.
    """

    def __init__(self, parts: list[Examples], index: ExampleIndex, config: DataConfig) -> None:
        self._width = config.sequence_length + 1
        self.examples, self._evaluated = parts[0], parts[-1]
        self.is_templated: bool = index.summary["is_templated"]
        self.fingerprint: str = index.summary["fingerprint"]
        self.report = ContentReport()
        self.report.merge(index.summary.get("findings", ()))
        self._order, self._bounds, self._held_out = index.order, index.bounds, index.held_out
        self.train, self.held_out = len(self._bounds) - 1, len(self._held_out)
        self.shortage = (
            f"too few examples: {index.summary['usable']} examples make {self.train} training sequences"
        )
        self.statistics: dict[str, Any] = index.summary["statistics"] | {
            "evaluated": min(self.held_out, config.eval_sequences)
        }

    def sequence(self, index: int) -> Sequences:
        """Return the training sequence at `index`, of shape [sequence_length + 1]."""
        members = self._order[self._bounds[index] : self._bounds[index + 1]]
        return self._arrange([self.examples[member] for member in members])

    def evaluation(self, at_most: int) -> Sequences:
        """Return up to `at_most` evenly spaced held-out sequences, of shape [n, sequence_length + 1]."""
        chosen = self._held_out[_evenly_spaced(self.held_out, at_most)]
        return np.stack([self._arrange([self._evaluated[index]]) for index in chosen])

    def _arrange(self, examples: Sequence[npt.NDArray[np.uint32]]) -> Sequences:
        return _padded(examples, self._width)

    def summary(self) -> str:
        """Return a one-line summary of how many examples are trained on, held out, truncated and dropped."""
        return (
            "{rows:,} rows ({format}) give {examples:,} training examples in {sequences:,} sequences, and "
            "{held_out:,} held out ({evaluated:,} evaluated); {truncated:,} truncated by data.sequence_length, "
            "{dropped:,} dropped because no token has a loss"
        ).format(**self.statistics)


class PairDomain(ExampleDomain):
    """A preference dataset. Each sample has the shape [2, sequence_length + 1], with the chosen sequence first."""

    def _arrange(self, examples: Sequence[npt.NDArray[np.uint32]]) -> Sequences:
        (pair,) = examples
        return np.stack([_padded([side], self._width) for side in split_examples(pair)])

    def summary(self) -> str:
        """Return a one-line summary of how many pairs are trained on, held out, truncated and dropped."""
        return (
            "{rows:,} rows give {examples:,} preference pairs for DPO, and {held_out:,} held out ({evaluated:,} "
            "evaluated); {truncated:,} truncated by data.sequence_length, {dropped:,} dropped"
        ).format(**self.statistics)


def open_domain(
    config: DataConfig,
    name: str,
    cluster: str,
    users: int,
    tokenizer: PreTrainedTokenizerBase,
    *,
    add_bos: bool = True,
    preparation: Preparation | None = None,
) -> TextDomain | ExampleDomain:
    """Load and tokenize the dataset `name`, using the data paths configured for `cluster`.

    Cached tokens are reused. The paths may also name data that is already tokenized.

    Args:
        users: Number of clusters that train on this dataset. Each needs at least one training sequence.
        add_bos: Whether to start each document with the tokenizer's beginning-of-sequence tokens, as at inference.
        preparation: Given by `moe-fragment prepare`. Data that is already tokenized is then verified in full.

    Raises:
        ConfigError: If the data is unreadable, malformed or too small.
    """
    cache, where = cache_folder(config.cache_dir), f"data.domains.{name}"
    bos, verify = bos_prefix(tokenizer) if add_bos else [], preparation is not None
    workers, out = preparation or Preparation(1, {})
    lookup = TokenLookup(config.domain(name), where, cache, tokenizer, bos)

    def tokenize(field: str, source: Source) -> TokenFiles | Examples:
        if isinstance(source, TokenFiles):
            return source
        if isinstance(source, PreparedShards):
            return source.open(config, tokenizer, bos, verify=verify)
        if isinstance(source, MegatronFiles):
            return source.open(config, tokenizer, verify=verify)
        settings, suffix = config.domain(name), ".eval_files" if field == "eval_files" else ""
        writer = ShardWriter(cache, name + suffix, workers, out.get(field), selection(settings))
        if is_plain_text(source):
            tokens = stored_tokens(source, tokenizer, config.tokenizer, bos, where + suffix, writer)
            lookup.record(field, tokens)
            return tokens
        width = config.sequence_length + 1
        return stored_examples(
            source, tokenizer, settings.row_format, width, where + suffix, writer, settings.column_map
        )

    report = ContentReport()
    domain: TextDomain | ExampleDomain
    try:
        sources = read_datasets(config, name, cluster, cache, workers, None if out else lookup, report)
        fields = list(config.paths(name, cluster)) or ["builtin"]
        parts = list(map(tokenize, fields, sources, strict=True))
        if tokens := [part for part in parts if isinstance(part, TokenFiles)]:
            fingerprint = "+".join(part.fingerprint for part in tokens)
            domain = TextDomain(tokens, fingerprint, config, tokenizer.eos_token_id)
            domain.report = report
        else:
            examples = [part for part in parts if isinstance(part, Examples)]
            index = stored_index(examples, config, cache, export=fields[0] in out, verify=verify)
            kind = PairDomain if config.has_pairs else ExampleDomain
            domain = kind(examples, index, config)
    except OSError as error:  # errors of the data files are ConfigErrors already
        location = f"--out or data.cache_dir ({cache})" if out else f"data.cache_dir: {cache}"
        raise ConfigError(f"{location} cannot be used ({error})") from None
    if domain.train < users:
        raise ConfigError(
            f"{where}: {domain.shortage}. Training needs at least {users} sequence(s), one per cluster that reads "
            f"this dataset, but has {max(0, domain.train)} after the evaluation data is held out. Add data."
        )
    if not domain.held_out:
        raise ConfigError(f"{where}.eval_files: the files contain no text")
    return domain


def read_datasets(
    config: DataConfig,
    name: str,
    cluster: str,
    cache: Path,
    workers: int = 1,
    lookup: TokenLookup | None = None,
    report: ContentReport | None = None,
) -> list[Source]:
    """Load the datasets configured under `data.domains.<name>`, with up to `workers` processes.

    Return `[training dataset]` or `[training dataset, evaluation dataset]`. Files whose tokens `lookup` finds are not
    loaded, and their tokens are returned instead. `report` receives the unused columns of downloaded plain text.
    """
    domain, where = config.domain(name), f"data.domains.{name}"
    if domain.source == "builtin":
        return [BUILTIN[name]()]
    paths, column, row_format = config.paths(name, cluster), domain.text_column, domain.row_format
    hub: dict[str, Any] = {
        "data_files": config.data_files(name, cluster),
        "revision": domain.revision,
        "workers": workers,
        "mapped": domain.mapped_columns,
        "report": report,
    }
    datasets = [
        find_pretokenized(config, name, field, path)
        or (lookup.find(field, path) if lookup and field != "path" else None)
        or (
            hub_documents(path, domain.name, domain.split, column, where, cache, row_format=row_format, **hub)
            if field == "path"
            else file_documents(
                path,
                column,
                where,
                cache,
                row_format=row_format,
                field=field,
                workers=workers,
                mapped=domain.mapped_columns,
            )
        )
        for field, path in paths.items()
    ]
    kinds = ["plain text" if is_plain_text(dataset) else "supervised examples" for dataset in datasets]
    if kinds[0] != kinds[-1]:
        raise ConfigError(f"{where}.eval_files: expected {kinds[0]} like the training data, got {kinds[-1]}")
    return datasets


def is_plain_text(source: Source) -> bool:
    """Return whether a dataset holds plain text rather than supervised examples."""
    if isinstance(source, PreparedShards):
        return source.manifest.kind == "text"
    return isinstance(source, MegatronFiles | TokenFiles) or TEXT in source.column_names


def _evenly_spaced(size: int, at_most: int) -> npt.NDArray[np.int64]:
    count = min(at_most, size)
    return np.arange(count) * size // count


def _padded(parts: Iterable[npt.NDArray[Any]], width: int) -> Sequences:
    tokens = np.concatenate(list(parts))
    sequence = np.full(width, PADDING, dtype=np.int64)
    sequence[: len(tokens)] = tokens
    return sequence
