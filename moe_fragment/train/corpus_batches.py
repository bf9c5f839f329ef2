"""Serves a recipe's corpora as micro-batches."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch

from moe_fragment import Callback, FleetManager, Recipe
from moe_fragment.data.batch import PADDING, Batch
from moe_fragment.data.corpora.encoding import Tokens
from moe_fragment.data.corpora.reader import CorpusReader
from moe_fragment.data.corpus import permutation, stable_hash
from moe_fragment.data.domains import encode_text
from moe_fragment.data.lane_pool import MAX_LANES, Lane, LanePool, SourceLanes, pack_reports
from moe_fragment.data.lane_state import LaneLedger
from moe_fragment.data.mixture import BOS_MARK, FEISTEL_MARK, ClusterData
from moe_fragment.train.batches import read_on_first_rank, replayed_peer

_REPORTS_PER_STEP = 64


def new_pool(data: ClusterData, epochs: float | None) -> LanePool:
    """Return the lanes of a run that has not read anything."""
    width = data.config.sequence_length + 1
    initial_width = data.config.lane_sequence_length + 1
    sources = []
    for name in data.domains:
        corpus = data.records[name].corpus
        assert corpus is not None
        lanes = [Lane(length=length, is_exact=corpus.is_exact) for length in corpus.lengths]
        weights = {cluster: row[name] for cluster, row in data.split.mixtures.items() if row[name]}
        sources.append(
            SourceLanes(name, corpus.settings, lanes, weights, width=width, initial_width=initial_width)
        )
    return LanePool(sources, is_weighted=not data.config.mixes_by_size, epochs=epochs or None)


def training_sequences(rows: Tokens, step: int, data: ClusterData) -> torch.Tensor:
    """Shuffle the rows of a cluster's batch, which are sorted by lane, and mark where their documents start."""
    rows = rows[permutation(len(rows), data.config.seed, step)]
    sequences = encode_text(rows, data.tokenizer.eos_token_id if data.config.packing else None)
    return torch.from_numpy(np.where(rows == PADDING, PADDING, sequences))


class CorpusBatches(Callback):
    """Implements `LaneSource` for the built-in trainer. Only a cluster's first rank reads and tokenizes."""

    def __init__(self, recipe: Recipe, data: ClusterData, fleet: FleetManager) -> None:
        self._recipe = recipe
        self._data = data
        self._fleet = fleet
        digest = stable_hash({name: record.fingerprint for name, record in data.records.items()})
        self.fingerprint = (BOS_MARK if data.add_bos else "") + digest + FEISTEL_MARK
        lanes = sum(len(source.lanes) for source in self.new_pool().sources)
        interval = recipe.sync.every if recipe.sync.traits.has_local_steps else 1
        self._slots = min(lanes, _REPORTS_PER_STEP * interval, MAX_LANES)
        self.reports = pack_reports([], self._slots)
        self._reader = CorpusReader(data.corpora, horizon_steps=interval * -(-lanes // self._slots))

    def new_pool(self) -> LanePool:
        """Return the lanes of a run that has not read anything."""
        return new_pool(self._data, self._recipe.train.epochs)

    def read_lanes(self, ledger: LaneLedger, ranges: Sequence[tuple[int, int]]) -> list[Batch]:
        """Return one micro-batch for each half-open range of this cluster's next samples. Collective over it."""
        fleet = self._fleet
        peer = replayed_peer(self._recipe, fleet)
        clusters = [peer or self._data.cluster] if self._recipe.mode.splits_batch else [*ledger.shares]

        def read() -> tuple[Tokens, list[float]]:
            samples = ledger.next_step()
            intervals = [interval for name in clusters for interval in samples[name].intervals]
            rows, reports = self._reader.read(ledger, clusters, intervals)
            return rows, pack_reports(reports, self._slots)

        rows, self.reports = read_on_first_rank(fleet, read)
        if peer is not None:
            ranges = fleet.rank.micro_batch_ranges(len(rows), len(ranges))
        rows = rows.reshape(-1, self._recipe.data.sequence_length + 1)
        sequences = training_sequences(rows, ledger.lanes.steps, self._data)
        return [self._data.collate(_without_empty(sequences[first:end])) for first, end in ranges]

    def close(self) -> None:
        self._reader.close()


def _without_empty(sequences: torch.Tensor) -> torch.Tensor:
    return sequences[sequences[:, 1] != PADDING]
