"""The deterministic mixture of datasets (domains) that each cluster trains and evaluates on.

Clusters share no file system and may be killed at any step. Each epoch is therefore split into disjoint parts, one
for each cluster that reads it. A cluster's j-th sample depends only on the seed, the cluster and j, so resuming
needs only the number of samples already read.

A fixed schedule picks the dataset of each sample. The order within a dataset is shuffled in every epoch.

In tensor shapes, S is the sequence length. A preference pair takes the place of a sequence, with the shape [2, S + 1].
"""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from fractions import Fraction
from typing import Any, NamedTuple

import numpy as np
import torch
from transformers import PreTrainedTokenizerBase

from moe_fragment.data.batch import Batch, Layout
from moe_fragment.data.chat import default_template
from moe_fragment.data.corpora.source import Corpus
from moe_fragment.data.corpus import stable_hash
from moe_fragment.data.domains import ExampleDomain, Sequences, open_domain
from moe_fragment.data.feistel_order import MIN_SEQUENCES, FeistelOrder
from moe_fragment.data.rendering.deepseek import uses_deepseek_format
from moe_fragment.data.sample_order import SampleOrder, Split, unread_sequences
from moe_fragment.data.streaming.domain import StreamedDomain
from moe_fragment.data.tokenizer import bos_prefix, run_tokenizer, tokenizer_fingerprint
from moe_fragment.settings.data import DataConfig, DomainRecord

BOS_MARK = "bos-"
"""Prefix of the data fingerprint in checkpoints of runs whose documents start with BOS."""
FEISTEL_MARK = "-feistel"
"""Suffix of the data fingerprint in checkpoints of runs that shuffle large datasets with `FeistelOrder`."""


class HeldOut(NamedTuple):
    """Evaluation sequences, and the indices of the clusters that can read them."""

    clusters: tuple[int, ...]
    sequences: torch.Tensor
    """Encoded sequences, int64 [n, S + 1]. Empty on clusters that cannot read them."""


class ClusterData:
    """The training and held-out sequences of one cluster.

    `moe_fragment.data.batch` describes how a sequence is encoded.

    Args:
        clusters: names of all clusters, in topology order.
        tokenizer: the run's tokenizer, if it is already loaded.
        readers: maps each dataset's name to the clusters that open it. Default: `config.readers`.
        rates: `rates[dataset][cluster]` is the number of sequences read per step. Each dataset is split among the
            clusters in this proportion, so that they finish an epoch together. By default, the split is equal,
            regardless of cluster size.
        rates_after_change: replaces `rates` after a cluster has been added to or removed from the run.
        add_bos: whether to start documents with a BOS token. Ignored if the tokenizer does not normally add one.
        layout: how `collate` arranges sequences in a batch.
        revisions: the hub commit to read for each streamed dataset, instead of the revision in `config`.

    Raises:
        ConfigError: the data is unreadable or too small, or the dataset settings do not match the fleet's clusters.
    """

    def __init__(
        self,
        config: DataConfig,
        clusters: Sequence[str],
        cluster_index: int,
        *,
        tokenizer: PreTrainedTokenizerBase | None = None,
        readers: Mapping[str, Sequence[str]] | None = None,
        rates: Mapping[str, Mapping[str, Fraction]] | None = None,
        rates_after_change: Mapping[str, Mapping[str, Fraction]] | None = None,
        add_bos: bool = True,
        layout: Layout = "padded",
        revisions: Mapping[str, str | None] | None = None,
    ) -> None:
        self.config, self.layout = config, layout
        self.tokenizer = tokenizer or run_tokenizer(config)
        self.domains = tuple(config.domains)
        self.readers = readers or config.readers(clusters)
        self.add_bos = add_bos and bool(bos_prefix(self.tokenizer))
        self._clusters = clusters
        self._users = config.users(clusters)
        self.split = Split(
            config.mixtures(clusters), _unequal(rates or {}), _unequal(rates_after_change or {})
        )
        self._changes: Sequence[Mapping[str, Any]] = ()
        self._tokenizer_hash = tokenizer_fingerprint(self.tokenizer)
        cluster = clusters[cluster_index]
        self.opened = {
            name: open_domain(config, name, cluster, len(self._users[name]), self.tokenizer, add_bos=add_bos)
            for name in self.domains
            if cluster in self.readers[name] and name not in config.streamed and not config.has_corpora
        }
        self.corpora = {
            name: Corpus(config, name, cluster, self.tokenizer, add_bos=add_bos)
            for name in self.domains
            if cluster in self.readers[name] and config.has_corpora
        }
        self.streams = {
            name: StreamedDomain(
                config,
                name,
                cluster,
                self._users[name],
                self.tokenizer,
                add_bos=add_bos,
                revision=(revisions or {}).get(name),
            )
            for name in config.streamed
            if cluster in self.readers[name]
        }
        self.records = {
            name: DomainRecord(fingerprint=domain.fingerprint, sequences=domain.train)
            for name, domain in self.opened.items()
        } | {
            name: DomainRecord(fingerprint=stream.fingerprint, sequences=0)
            for name, stream in self.streams.items()
        }
        self.records |= {name: corpus.record for name, corpus in self.corpora.items()}
        """Hash and size of each dataset that this cluster opened. The trainer adds other clusters' datasets."""
        self.common = [name for name in self.domains if len(self.readers[name]) == len(clusters)]
        """The datasets that all clusters read."""
        self.is_site_local = len(self.common) < len(self.domains)
        """Whether at least one dataset of the mixture is read by only some of the clusters."""
        self.may_be_large = self.is_site_local or any(
            domain.train >= MIN_SEQUENCES for domain in self.opened.values()
        )
        """Whether any cluster may have a dataset that is large enough for `FeistelOrder`. Equal on all clusters."""
        self.uses_feistel = self.may_be_large
        self.uses_default_template = False
        if any(isinstance(domain, ExampleDomain) and domain.is_templated for domain in self.opened.values()):
            self.use_default_template()
        self._select_cluster(cluster)

    @property
    def fingerprint(self) -> str:
        """Hash of everything that determines the samples of the fleet. Checkpoints store it."""
        return self.fingerprint_with(self.split)

    def fingerprint_with(self, split: Split) -> str:
        """Return the fingerprint that this data has if it is divided as in `split`."""
        fields = {"sequence_length", "eval_fraction", "eval_sequences", "seed"}
        settings = self.config.model_dump(include=fields | {"packing"} if self.config.packing else fields)
        if split.rates:
            settings["rates"] = split.rates
        hashes = {name: record.fingerprint for name, record in self.records.items()}
        digest = stable_hash(hashes, self._tokenizer_hash, list(split.mixtures.items()), settings)
        return BOS_MARK + digest if self.add_bos else digest

    def use_default_template(self) -> None:
        """Give the tokenizer this package's fallback chat template if it has none of its own.

        Training formats conversations with the fallback in that case, so the exported tokenizer needs it too.
        DeepSeek's format is not exported, because a template would replace the inference servers' own code for it.
        """
        if not self.tokenizer.chat_template and not uses_deepseek_format(self.tokenizer):
            self.tokenizer.chat_template = default_template(self.tokenizer)
            self.uses_default_template = True

    def shuffle_in_memory(self) -> None:
        """Shuffle even large datasets in memory, which gives the sample order of earlier releases."""
        self.uses_feistel = False
        self._select_cluster(self.cluster)

    def _select_cluster(self, cluster: str) -> None:
        self.cluster = cluster
        self._start = self._changes[-1]["positions"][cluster] if self._changes else 0
        weights = self.split.mixtures[cluster]
        sizes = {name: domain.train for name, domain in self.opened.items() if weights[name]}
        self._large = {
            name: FeistelOrder(self.split, cluster, name, size, self.config.seed, self._changes)
            for name, size in sizes.items()
            if self.uses_feistel and size >= MIN_SEQUENCES
        }
        sizes = {name: size for name, size in sizes.items() if name not in self._large}
        unread = unread_sequences(self._changes, sizes, self.config.seed)
        self._order = SampleOrder(self.split, cluster, sizes, self.config.seed, unread, len(self._changes))

    def divided(self, split: Split, changes: Sequence[Mapping[str, Any]], partition: str) -> ClusterData:
        """Return a copy that produces the sequences of the cluster `partition` under another division of the data.

        `changes` records how far every cluster had read at each earlier division; those sequences are skipped.
        """
        other = copy.copy(self)
        other.split = split
        other._changes = changes
        other._select_cluster(partition)
        return other

    def of(self, cluster: str) -> ClusterData:
        """Return a copy of this object that produces the sequences of `cluster`.

        The copy shares this object's open datasets, so these must include every dataset that `cluster` reads.
        """
        other = copy.copy(self)
        other._select_cluster(cluster)
        return other

    def collate(self, sequences: torch.Tensor) -> Batch:
        """Convert a tensor of token sequences to a `Batch` for one forward pass."""
        return Batch.of(sequences, self.tokenizer.eos_token_id, self.layout)

    def sequences(self, start: int, count: int) -> torch.Tensor:
        """Return `count` consecutive training sequences of this cluster, beginning at index `start`.

        The index counts the sequences of all ranks in the cluster, and is not reset by a restart. The result is int64
        with shape [count, sequence_length + 1].
        """
        if start < 0 or count < 0:
            raise ValueError(f"start and count: expected at least 0, got start={start} and count={count}")
        if self.corpora and count:
            raise ValueError("the sequences of a corpus have no fixed order; the data ledger assigns them")
        rows = self._allocate(count)
        streamed: dict[str, dict[int, int]] = {}
        for row, sample in enumerate(range(start, start + count)):
            name, index = self.locate(sample)
            if name in self.streams:
                streamed.setdefault(name, {})[index] = row
            else:
                rows[row] = self.opened[name].sequence(index)
        for name, targets in streamed.items():  # the indices of a stream are consecutive
            rows[[*targets.values()]] = self.streams[name].sequences(self.cluster, min(targets), len(targets))
        return torch.from_numpy(rows)

    def _allocate(self, count: int) -> Sequences:
        width = self.config.sequence_length + 1
        return np.empty((count, 2, width) if self.config.has_pairs else (count, width), dtype=np.int64)

    def locate(self, sample: int) -> tuple[str, int]:
        """Return (dataset name, sequence index in that dataset) of this cluster's sample number `sample`."""
        name, index = self._order.locate(sample - self._start)
        return name, self._large[name].index(index) if name in self._large else index

    def evaluation(self, domain: str | None = None) -> torch.Tensor:
        """Return the held-out sequences of the dataset named `domain`, or by default of all this cluster's datasets.

        The result is int64 with shape [sequences, sequence_length + 1].
        """
        local = self.local
        if domain is not None and domain not in local:
            raise ValueError(f"domain: {domain!r} is not one of this cluster's datasets: {', '.join(local)}")
        return self._evaluation(self.domains if domain is None else (domain,))

    @property
    def local(self) -> list[str]:
        """The datasets that this cluster can read."""
        return [*self.opened, *self.streams, *self.corpora]

    def held_out(self, domain: str | None = None) -> list[HeldOut]:
        """Return the evaluation sequences of the dataset named `domain`, or by default of all datasets, in groups.

        A dataset may be readable by only some clusters. Datasets with the same readers form one group. Every cluster
        returns the groups in the same order.
        """
        groups: dict[tuple[int, ...], list[str]] = {}
        for name in self.domains if domain is None else (domain,):
            groups.setdefault(tuple(map(self._clusters.index, self.readers[name])), []).append(name)
        return [HeldOut(clusters, self._evaluation(names)) for clusters, names in sorted(groups.items())]

    def _evaluation(self, names: Sequence[str]) -> torch.Tensor:
        empty = self._allocate(0)
        local = self.opened | self.streams | self.corpora
        parts = [local[name].evaluation(self.config.eval_sequences) for name in names if name in local]
        return torch.from_numpy(np.concatenate([empty, *parts]))


def _unequal(rates: Mapping[str, Mapping[str, Fraction]]) -> dict[str, list[str]]:
    return {name: [*map(str, row.values())] for name, row in rates.items() if len(set(row.values())) > 1}
