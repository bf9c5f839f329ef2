"""One dataset with `source: corpus`: its lanes, its estimated size and its held-out text."""

from __future__ import annotations

import logging
from collections.abc import Callable
from pathlib import Path

import numpy as np
from pydantic import ValidationError
from transformers import PreTrainedTokenizerBase

from moe_fragment.data.corpora.encoding import DocumentEncoder
from moe_fragment.data.corpora.lane_reader import LaneReader, StreamSettings, count_sequences
from moe_fragment.data.corpora.lanes import WELL_MIXED_PLACES
from moe_fragment.data.corpora.source_files import SourceFiles
from moe_fragment.data.corpora.survey import Survey, survey_source
from moe_fragment.data.corpus import stable_hash
from moe_fragment.data.domains import Sequences, TextDomain
from moe_fragment.data.shared_cache import cache_folder, get_or_create
from moe_fragment.data.tokenizer import tokenizer_fingerprint
from moe_fragment.schema import ConfigError
from moe_fragment.settings.data import CorpusRecord, DataConfig, DomainRecord
from moe_fragment.units import format_count, format_size

log = logging.getLogger(__name__)

_SURVEY_VERSION = 1


class Corpus:
    """The corpus `name`, read from the location that `config` gives for `cluster`. Opening it reads only a sample.

    Attributes:
        record: what other clusters and checkpoints need to know about it.

    Raises:
        ConfigError: the files are unreadable, are not plain text, or are too small.
    """

    def __init__(
        self,
        config: DataConfig,
        name: str,
        cluster: str,
        tokenizer: PreTrainedTokenizerBase,
        *,
        add_bos: bool = True,
    ) -> None:
        self.files = SourceFiles(config, name, cluster, tokenizer.eos_token_id)
        self.width = config.sequence_length + 1
        encoder = DocumentEncoder(tokenizer, config.tokenizer, self.files.where, add_bos=add_bos)
        if (manifest := self.files.selection.manifest) and manifest.encoding != encoder.settings:
            raise ConfigError(
                f"{self.files.where}.files: the shards were prepared with another tokenizer than data.tokenizer; use "
                "the original one, or run `moe-fragment prepare` on the text again"
            )
        train = self.files.train
        settings = {
            "the list of files or a file's size": [[file.name, file.size_bytes] for file in train],
            "`text_column`": self.files.options.text_column,
            "data.tokenizer": [tokenizer_fingerprint(tokenizer), *encoder.bos],
            "data.sequence_length": config.lane_sequence_length,
            "data.seed": config.seed,
            "the held-out text (data.eval_fraction or eval_files)": self.files.validation == []
            and config.eval_fraction,
        }
        hashes = {key: stable_hash(value) for key, value in settings.items()}
        key = stable_hash(
            _SURVEY_VERSION, hashes, train, self.files.validation, config.eval_sequences, self.width
        )
        self.survey = _cached(config, key, lambda: survey_source(self.files, config, tokenizer, encoder))
        self.settings = StreamSettings(
            files=self.files,
            encoder=encoder,
            width=self.width,
            seed=config.seed,
            held_out_below=self.survey.held_out_below,
        )
        hashes["the content of the files"] = stable_hash(self.survey.lanes, self.survey.content)
        lengths = [count_sequences(tokens, self.width) for tokens in self.survey.tokens]
        self.record = DomainRecord(
            fingerprint=stable_hash(hashes, self.survey.held_out),
            sequences=sum(lengths),
            corpus=CorpusRecord(
                settings=hashes,
                lengths=lengths,
                is_exact=self.survey.is_exact,
                held_out_bytes_per_token=self.survey.held_out_bytes_per_token,
            ),
        )
        held_out = np.array(self.survey.held_out)
        self._held_out = TextDomain([held_out[:0], held_out], "", config, tokenizer.eos_token_id)

    @property
    def tokens(self) -> int:
        """The estimated number of tokens in one epoch."""
        return sum(self.survey.tokens)

    def open_lane(self, number: int) -> LaneReader:
        """Return a new reader for a lane."""
        return LaneReader(self.settings, number, self.survey.lanes[number], self.survey.tokens[number])

    def evaluation(self, at_most: int) -> Sequences:
        """Return up to `at_most` held-out sequences, of shape [n, sequence_length + 1]."""
        return self._held_out.evaluation(at_most)

    def summary(self) -> str:
        """Return one line about the size of the corpus and its held-out text."""
        files = self.files
        held_out = (
            f"{len(files.validation):,} validation file(s)" if files.validation else "documents across it"
        )
        return (
            f"about {format_count(self.tokens)} tokens in {len(files.train):,} file(s) of "
            f"{format_size(files.size_bytes)} ({'; '.join(self.survey.formats)}), evaluated on {held_out}"
        )

    def notes(self) -> list[str]:
        """Describe the files that are not read, and a limit to mixing."""
        notes = self.files.selection.notes()
        if self.survey.places < WELL_MIXED_PLACES and not self.survey.is_exact:
            notes.append(
                f"it can be read at only {self.survey.places} place(s) at once, because compressed files and row "
                "groups are read from their start; unless it is shuffled, split it into more files, or decompress it"
            )
        return notes


def _cached(config: DataConfig, key: str, make: Callable[[], Survey]) -> Survey:
    """Let one process of a host sample the source, and keep the result. Without room for it, each process samples."""
    made: list[Survey] = []

    def write(path: Path) -> None:
        made.append(make())
        path.write_text(made[0].model_dump_json())

    def read(path: Path) -> Survey:
        try:
            return Survey.model_validate_json(path.read_bytes())
        except ValidationError:
            raise ValueError("it is not the result of a sample") from None

    try:
        folder = cache_folder(config.cache_dir)
    except ConfigError:
        return make()
    try:
        return get_or_create(folder / f"corpus-{key}.json", write, read)
    except OSError as error:
        log.warning(
            "%s cannot be written (%s), so the next start samples the corpus again", folder, error.strerror
        )
        return made[0] if made else make()
