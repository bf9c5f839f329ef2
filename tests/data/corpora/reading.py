"""Runs the ledger and the readers of several clusters in one process, and decodes what they read."""

import json
import random
from collections import Counter

from moe_fragment.data.batch import PADDING, TOKEN_BITS
from moe_fragment.data.corpora.reader import CorpusReader
from moe_fragment.data.lane_pool import LaneKey, pack_reports
from moe_fragment.data.lane_state import LaneState, load_data_state
from moe_fragment.data.mixture import ClusterData
from moe_fragment.settings.data import DataConfig
from moe_fragment.train.corpus_batches import new_pool

EOS = 257
WORDS = ["alder", "brook", "cairn", "dune", "ember", "fjord", "größe", "heath", "島", "juniper"]


def documents(label, count, words=40):
    """Return different texts that begin with `label`."""
    rng = random.Random(label)
    return [
        f"{label} {number}: " + " ".join(rng.choices(WORDS, k=rng.randint(1, 2 * words))) + "."
        for number in range(count)
    ]


def config_for(cache, *, sequence_length=31, settings=None, **domains):
    """Return the settings of corpora, each given by its location or by its fields."""
    fields = {
        name: {"source": "corpus", **(given if isinstance(given, dict) else {"files": str(given)})}
        for name, given in domains.items()
    }
    return DataConfig(
        domains=fields, sequence_length=sequence_length, cache_dir=str(cache), **(settings or {})
    )


class Fleet:
    """Clusters that take steps together, and exchange their reports after every `every` steps."""

    fingerprint = ""
    reports = ()

    def __init__(self, config, shares, *, epochs=None, state=None, every=1):
        self.data = {name: ClusterData(config, [*shares], index) for index, name in enumerate(shares)}
        for data in self.data.values():
            for other in self.data.values():
                data.records |= other.records
        self.nominal = dict(shares)
        self._epochs = epochs
        self._every = every
        self.state = LaneState([*shares], {}, "") if state is None else load_data_state(json.loads(state))
        self.state.attach(self, shares, 0, finishes_data=bool(epochs))
        self.state.plan(1, sum(shares.values()), finishes_data=bool(epochs))
        self.ledger = self.state.ledger
        self.ledger.shares = dict(shares)
        self.readers = {name: self.new_reader(name) for name in shares}

    def new_pool(self):
        return new_pool(next(iter(self.data.values())), self._epochs)

    def read_lanes(self, ledger, ranges):
        raise AssertionError("`step` reads for all clusters")

    def new_reader(self, name):
        return CorpusReader(self.data[name].corpora, self._every)

    def saved(self):
        return json.dumps(self.state.to_json())

    def step(self):
        """Return (cluster, source, lane, position, tokens) for each sequence of the next step that is not empty."""
        ledger = self.ledger
        found = []
        reports = []
        for name, samples in ledger.next_step().items():
            if not ledger.shares[name]:
                continue
            rows, own = self.readers[name].read(ledger, [name], samples.intervals)
            reports.append(pack_reports(own, 256))
            indices = [index for start, end in samples.intervals for index in range(start, end)]
            for index, row in zip(indices, rows, strict=True):
                key = LaneKey.of(index)
                if tokens := (row[row != PADDING] & TOKEN_BITS).tolist():
                    source = ledger.lanes.sources[key.source].name
                    found.append((name, source, key.lane, index - key.first_sample, tokens))
        ledger.record_step(ledger.lanes.steps + 1)
        if ledger.lanes.steps % self._every == 0 or (self._epochs and not ledger.remaining):
            ledger.record_reports(reports)
            ledger.pending = {}
        return found

    def finish(self):
        """Take steps until the epochs are done, and return all sequences."""
        found = []
        while self.ledger.remaining:
            found += self.step()
        return found


def count_documents(sequences):
    """Join the sequences of each lane, and count the texts between end-of-text tokens of the byte tokenizer."""
    lanes = {}
    for _, source, lane, _, tokens in sorted(sequences, key=lambda each: each[1:4]):
        lanes.setdefault((source, lane), []).extend(tokens)
    counts = Counter()
    for tokens in lanes.values():
        text = bytes(255 if token == EOS else token for token in tokens)
        counts.update(part.decode() for part in text.split(b"\xff") if part)
    return counts
