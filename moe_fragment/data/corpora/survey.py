"""Finds out what a run must know about a source before its first step, from a sample of bounded size."""

from __future__ import annotations

import itertools
from bisect import bisect_right
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence

import numpy as np
from pydantic import BaseModel
from transformers import PreTrainedTokenizerBase

from moe_fragment.data.corpora.documents import Document
from moe_fragment.data.corpora.encoding import HASH_RANGE, DocumentEncoder, content_hash
from moe_fragment.data.corpora.lane_reader import LaneReader, StreamSettings
from moe_fragment.data.corpora.lanes import Piece, count_places, cut_lanes, lane_bytes
from moe_fragment.data.corpora.probes import PROBE_BYTES, Probe, probe
from moe_fragment.data.corpora.source_files import SourceFiles
from moe_fragment.data.corpora.storage import StoredFile
from moe_fragment.data.spacing import spread
from moe_fragment.schema import ConfigError
from moe_fragment.settings.data import DataConfig

_SAMPLED_BYTES = 64 * PROBE_BYTES
_MAX_SAMPLED_BYTES = 8 * _SAMPLED_BYTES
"""The search for held-out documents ends here, even if the evaluation would take more."""
_MAX_PROBES = 20_000
_TOKENIZED_CHARACTERS = 1 << 20
_EXCERPT_CHARACTERS = 1 << 10
_EXCERPTS_PER_PROBE = 64
_COUNTED_TOKENS = 1 << 20
"""A smaller source is counted exactly."""
_MAX_CHARACTERS_PER_TOKEN = 8


class Survey(BaseModel):
    """The lanes of a source, estimates of their sizes, and the text to evaluate on."""

    lanes: list[list[Piece]]
    tokens: list[int]
    """The number of tokens in each lane."""
    is_exact: bool
    documents: int
    held_out_below: int
    """A training document is held out if its `content_hash` is lower."""
    held_out: list[int]
    held_out_bytes_per_token: float
    formats: list[str]
    places: int
    """See `count_places`."""
    content: int
    """A hash of the first sampled text, which shows some changes that keep the sizes of the files."""


class _HeldOutSearch:
    """Collects the probed documents whose hash is below `threshold`."""

    def __init__(self, threshold: int, config: DataConfig) -> None:
        self.stored_bytes = 0.0
        self.first_hash = 0
        self.lowest: tuple[int, Document] | None = None
        self._found: dict[int, Document] = {}
        self._characters = 0
        self._threshold = threshold
        self._longest = _MAX_CHARACTERS_PER_TOKEN * (config.sequence_length + 1)
        self._wanted_characters = config.eval_sequences * self._longest // 2

    def run(self, source: SourceFiles, files: Sequence[StoredFile]) -> Iterator[Probe]:
        """Yield probes until there are enough for the estimates and for the evaluation."""
        for found in itertools.islice(probe(source, files), _MAX_PROBES):
            self.stored_bytes += found.stored_bytes
            for document in found.documents:
                self._add(document)
            yield found
            has_enough = not self._threshold or self._characters >= self._wanted_characters
            if self.stored_bytes >= (_SAMPLED_BYTES if has_enough else _MAX_SAMPLED_BYTES):
                return

    def documents(self) -> list[Document]:
        """Return the beginnings of the documents, in the order of their hashes."""
        return [self._found[digest] for digest in sorted(self._found)]

    def _add(self, document: Document) -> None:
        if not len(document.content):
            return
        digest = content_hash(document)
        self.first_hash = self.first_hash or digest
        if self.lowest is None or digest < self.lowest[0]:
            self.lowest = (digest, _truncated(document, self._longest))
        if digest < self._threshold:
            self._found[digest] = _truncated(document, self._longest)
            self._characters += len(self._found[digest].content)


class _LaneSample:
    """The sizes of the text that was probed in one lane."""

    def __init__(self) -> None:
        self.stored_bytes = 0.0
        self.documents = 0
        self._characters = 0
        self._excerpts: list[tuple[Document, int]] = []
        """The beginnings of some documents, each with the length of the whole."""

    def add(self, found: Probe) -> None:
        self.stored_bytes += found.stored_bytes
        self.documents += sum(document.starts for document in found.documents)
        self._characters += sum(len(document.content) for document in found.documents)
        chosen = spread(found.documents, _EXCERPTS_PER_PROBE)
        self._excerpts += [(_truncated(each, _EXCERPT_CHARACTERS), len(each.content)) for each in chosen]

    def tokens_per_byte(self, encoder: DocumentEncoder, characters: int) -> float:
        """Estimate the tokens per stored byte by tokenizing about `characters`."""
        total = sum(len(document.content) for document, _ in self._excerpts)
        excerpts = spread(self._excerpts, 1 + len(self._excerpts) * characters // max(1, total))
        encoded = encoder.encode([document for document, _ in excerpts])
        tokens = sum(
            len(array) * size / max(1, len(document.content))
            for array, (document, size) in zip(encoded, excerpts, strict=True)
        )
        return tokens / max(1, sum(size for _, size in excerpts)) * self._characters / self.stored_bytes


def _truncated(document: Document, size: int) -> Document:
    return (
        document
        if len(document.content) <= size
        else Document(document.content[:size], document.starts, False)
    )


def survey_source(
    source: SourceFiles, config: DataConfig, tokenizer: PreTrainedTokenizerBase, encoder: DocumentEncoder
) -> Survey:
    """Sample a source. The result depends only on the files and the settings.

    Raises:
        ConfigError: a sampled file is unreadable, or there is too little text.
    """
    width = config.sequence_length + 1
    formats = _check_formats(source)
    lanes = cut_lanes(source, config.lane_sequence_length + 1)
    threshold = 0 if source.validation else int(config.eval_fraction * HASH_RANGE)
    search = _HeldOutSearch(threshold, config)
    samples = _sample_lanes(search.run(source, source.train), source.train, lanes)
    if search.lowest is None:
        raise ConfigError(f"{source.where}: its files contain no text")
    evaluated = _read_validation(source, config) if source.validation else search.documents()
    if not evaluated:
        threshold = search.lowest[0] + 1
        evaluated = [search.lowest[1]]
    kept = 1 - threshold / HASH_RANGE
    known = {
        number: kept * sample.tokens_per_byte(encoder, _TOKENIZED_CHARACTERS // len(samples))
        for number, sample in sorted(samples.items())
    }
    # In a sorted corpus, a lane resembles its neighbors.
    densities = np.interp(range(len(lanes)), [*known], [*known.values()])
    tokens = [round(density * lane_bytes(pieces)) for density, pieces in zip(densities, lanes, strict=True)]
    is_exact = sum(tokens) <= _COUNTED_TOKENS
    if is_exact:
        settings = StreamSettings(
            files=source, encoder=encoder, width=width, seed=config.seed, held_out_below=threshold
        )
        tokens = [
            LaneReader(settings, number, pieces, 0).count_tokens() for number, pieces in enumerate(lanes)
        ]
    held_out = _tokenize_held_out(evaluated, encoder, width, config.eval_sequences)
    if min(sum(tokens), len(held_out)) < 2:
        raise ConfigError(f"{source.where}: too little text to train on and to hold some out; add text")
    documents = sum(sample.documents for sample in samples.values())
    return Survey(
        lanes=lanes,
        tokens=tokens,
        is_exact=is_exact,
        documents=max(1, round(kept * documents * source.size_bytes / search.stored_bytes)),
        held_out_below=threshold,
        held_out=held_out,
        held_out_bytes_per_token=_bytes_per_token(held_out, tokenizer),
        formats=formats,
        places=count_places(source),
        content=search.first_hash,
    )


def _sample_lanes(
    probes: Iterable[Probe], files: Sequence[StoredFile], lanes: Sequence[Sequence[Piece]]
) -> dict[int, _LaneSample]:
    """Return the sample of each lane in which a probe begins."""
    starts = [(files[pieces[0].file].name, pieces[0].start) for pieces in lanes]
    samples: dict[int, _LaneSample] = defaultdict(_LaneSample)
    for found in probes:
        if found.stored_bytes:
            samples[bisect_right(starts, (found.file.name, found.offset_bytes)) - 1].add(found)
    return samples


def _read_validation(source: SourceFiles, config: DataConfig) -> list[Document]:
    search = _HeldOutSearch(HASH_RANGE, config)
    deque(search.run(source, source.validation), maxlen=0)
    if search.lowest is None:
        raise ConfigError(
            f"{source.where}: its validation files, such as {source.validation[0].label}, have no text"
        )
    return search.documents()


def _check_formats(source: SourceFiles) -> list[str]:
    """Open one file of each extension, so that a stray file is refused now and not in the middle of the run."""
    examples = {
        file.name.rpartition("/")[2].rpartition(".")[2][-8:]: file
        for file in source.train
        if "." in file.name
    }
    files = [*itertools.islice(examples.values(), 64)] or source.train[:1]
    return sorted({reader.description for reader in source.map(source.open, files)})


def _tokenize_held_out(
    documents: Iterable[Document], encoder: DocumentEncoder, width: int, count: int
) -> list[int]:
    """Return up to `count` sequences of tokens. No document gives more than one sequence."""
    tokens: list[int] = []
    for document in documents:
        tokens += encoder.encode([document])[0][:width].tolist()
        if len(tokens) >= count * width:
            break
    return tokens[: min(count, len(tokens) // width) * width or len(tokens)]


def _bytes_per_token(tokens: Sequence[int], tokenizer: PreTrainedTokenizerBase) -> float:
    """Return the mean size of the text of a predicted token. Special tokens have no text."""
    text = tokenizer.decode(np.asarray(tokens), skip_special_tokens=True, clean_up_tokenization_spaces=False)
    return len(str(text).replace("\ufffd", "?").encode()) / len(tokens)  # It stands for a cut character.
