"""What each cluster trains and evaluates on.

Problem: clusters share no file system and may be killed at any step, yet the data of a run must be the same
whoever reads it, never overlap between clusters, and resume from one integer.
Method: documents are tokenised once, joined with an end-of-text token between them and cut into sequences.
The tail of every domain is held out; the rest is dealt out to the clusters. Sample j of a cluster is a pure
function of (seed, cluster, j): a fixed schedule says which domain, a seeded permutation per epoch says which
sequence. How many ranks a cluster has does not enter.
What it does not do: keep documents apart inside a sequence, or balance clusters with unequal shares.

S sequence length.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Sequence
from fractions import Fraction
from functools import lru_cache
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from datasets import Dataset
from transformers import PreTrainedTokenizerBase

from moe_fragment.data.corpus import BUILTIN, stable_hash
from moe_fragment.data.shared_cache import cache_folder
from moe_fragment.data.text_source import file_documents, hub_documents
from moe_fragment.data.token_cache import stored_fingerprint, stored_tokens
from moe_fragment.data.tokenizer import load_tokenizer, tokenizer_fingerprint
from moe_fragment.schema import ConfigError
from moe_fragment.settings.data import DataConfig, DomainConfig

_FINEST_PERIOD = 10_000  # a schedule is held in memory: finer weights are rounded


class ClusterData:
    """The sequences of one cluster, and the evaluation set that all clusters share.

    Args:
        config: the `data` section.
        clusters: names of all clusters, in topology order.
        cluster_index: which of them this is.
        tokenizer: what `config.tokenizer` names, when it is loaded already.

    Raises:
        ConfigError: text cannot be read, is too little, or the mixture does not fit the fleet.
    """

    def __init__(
        self,
        config: DataConfig,
        clusters: Sequence[str],
        cluster_index: int,
        *,
        tokenizer: PreTrainedTokenizerBase | None = None,
    ) -> None:
        mixtures = config.mixtures(clusters)
        self.config = config
        self.tokenizer = tokenizer or load_tokenizer(config.tokenizer)
        self.domains = tuple(config.domains)
        self._mixtures = mixtures
        self._packed: dict[str, _Packed] = {}
        cache = cache_folder(config.cache_dir)
        tokenizer_hash = tokenizer_fingerprint(self.tokenizer)
        hashes = {}
        for name, domain in config.domains.items():
            try:
                documents = _documents(name, domain, cache)
                hashes[name] = stored_fingerprint(documents, cache)
                path = cache / f"{stable_hash(hashes[name], tokenizer_hash)}.npy"
                tokens = stored_tokens(name, documents, path, self.tokenizer, config.tokenizer)
            except OSError as error:  # what is read has been explained by now
                raise ConfigError(f"data.cache_dir: {cache} cannot be used ({error})") from None
            self._packed[name] = _Packed(name, tokens, config, len(self._users(name)))
        self._become(clusters[cluster_index])
        self.fingerprint = stable_hash(
            hashes,
            tokenizer_hash,
            list(mixtures.items()),
            config.model_dump(include={"sequence_length", "eval_fraction", "eval_sequences", "seed"}),
        )
        """Hash of everything that decides the samples of the fleet: clusters compare it when they join."""

    def _users(self, domain: str) -> list[str]:
        return [cluster for cluster, weights in self._mixtures.items() if weights[domain]]

    def _become(self, cluster: str) -> None:
        self.cluster = cluster
        self._schedule, self._drawn = mixture_schedule(list(self._mixtures[cluster].values()))
        self._shares = {
            name: range(users.index(cluster), packed.train, len(users))
            for name, packed in self._packed.items()
            if cluster in (users := self._users(name))
        }

    def of(self, cluster: str) -> ClusterData:
        """The sequences of another cluster of the fleet; nothing is read again."""
        other = copy.copy(self)
        other._become(cluster)
        return other

    def sequences(self, start: int, count: int) -> torch.Tensor:
        """Samples `start` to `start + count - 1` of this cluster: int64 [count, S + 1].

        `start` is the number of samples consumed so far, over all ranks and earlier lives of the cluster.
        """
        if start < 0 or count < 0:
            raise ValueError(f"start and count: expected at least 0, got {start} and {count}")
        rows = np.empty((count, self.config.sequence_length + 1), dtype=np.int64)
        for row, sample in enumerate(range(start, start + count)):
            name, index = self.locate(sample)
            rows[row] = self._packed[name].rows[index]
        return torch.from_numpy(rows)

    def locate(self, sample: int) -> tuple[str, int]:
        """Which sequence sample number `sample` of this cluster is: its domain and its index there."""
        cycle, place = divmod(sample, len(self._schedule))
        which = int(self._schedule[place])
        name = self.domains[which]
        share = self._shares[name]
        epoch, position = divmod(
            cycle * int(self._drawn[-1, which]) + int(self._drawn[place, which]), len(share)
        )
        order = _permutation(self.config.seed, self.cluster, name, epoch, len(share))
        return name, share[int(order[position])]

    def evaluation(self, domain: str | None = None) -> torch.Tensor:
        """The held-out sequences, the same on every cluster, of one domain or of all: int64 [n, S + 1]."""
        if domain is not None and domain not in self._packed:
            raise ValueError(f"domain: {domain!r} is not one of {', '.join(self.domains)}")
        names = self.domains if domain is None else (domain,)
        parts = [self._packed[name].evaluation(self.config.eval_sequences) for name in names]
        return torch.from_numpy(np.concatenate(parts))

    def unigram_entropy(self) -> float:
        """Loss (nats per token) that a model knowing only token frequencies reaches on the evaluation set.

        Frequencies are those of the training text, the domains mixed as the fleet's average mixture, with one
        added to each count so that no token is impossible.
        """
        vocabulary = len(self.tokenizer)
        frequencies = np.zeros(vocabulary)
        for name, packed in self._packed.items():
            shares = [weights[name] / sum(weights.values()) for weights in self._mixtures.values()]
            counts = np.bincount(packed.rows[: packed.train].reshape(-1), minlength=vocabulary) + 1.0
            frequencies += sum(shares) / len(shares) * counts / counts.sum()
        targets = self.evaluation()[:, 1:].numpy()
        return float(-np.log(frequencies[targets]).mean())


class _Packed:
    """The sequences of one domain: training first, then what is held out."""

    def __init__(self, name: str, tokens: npt.NDArray[Any], config: DataConfig, users: int) -> None:
        width = config.sequence_length + 1
        total = len(tokens) // width
        self.held_out = max(1, round(total * config.eval_fraction))
        self.train = total - self.held_out
        if self.train < users:
            raise ConfigError(
                f"data.domains.{name}: too little text: {len(tokens)} tokens make {total} sequences of "
                f"{width}; with {self.held_out} held out, none is left for some of {users} clusters"
            )
        self.rows = tokens[: total * width].reshape(total, width)

    def evaluation(self, at_most: int) -> npt.NDArray[np.int64]:
        count = min(at_most, self.held_out)
        chosen = self.train + np.arange(count) * self.held_out // count
        rows: npt.NDArray[np.int64] = self.rows[chosen].astype(np.int64)
        return rows


def mixture_schedule(weights: Sequence[float]) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.int64]]:
    """A periodic order of D domains in which every start has the right mixture, to less than one sample.

    Tijdeman's algorithm ("The chairman assignment problem", 1980), which bounds the deviation of every domain
    after every n samples by 1 - 1/(2D - 2). Weights that need a period above 10,000 are rounded.

    Args:
        weights: [D] not negative, not all zero.

    Returns:
        [P] domain of each sample of a period, and [P + 1, D] how often each domain came before it.
    """
    exact = [Fraction(str(weight)) for weight in weights]
    total = sum(exact)
    period = math.lcm(*((weight / total).denominator for weight in exact))
    if period > _FINEST_PERIOD:
        parts = [max(1, round(weight / total * _FINEST_PERIOD)) if weight else 0 for weight in exact]
        period = sum(parts)
    else:
        parts = [int(weight / total * period) for weight in exact]
    active = [domain for domain, part in enumerate(parts) if part]
    schedule = np.zeros(period, dtype=np.int64)
    drawn = np.zeros((period + 1, len(weights)), dtype=np.int64)
    scale = max(2 * len(active) - 2, 1)
    counts = [0] * len(weights)
    for n in range(1, period + 1):
        # How far each domain is behind, in 1 / (period * scale): one that is not may not be drawn, and of the
        # others the one comes first that would soonest be too far behind.
        behind = {domain: scale * (parts[domain] * n - period * counts[domain]) for domain in active}
        due = {
            domain: Fraction(scale * period - period - lag, parts[domain])
            for domain, lag in behind.items()
            if lag >= period or len(active) == 1
        }
        chosen = min(due, key=lambda domain: (due[domain], domain))
        counts[chosen] += 1
        schedule[n - 1] = chosen
        drawn[n] = counts
    return schedule, drawn


@lru_cache(maxsize=16)
def _permutation(seed: int, cluster: str, domain: str, epoch: int, size: int) -> npt.NDArray[np.int64]:
    """Order of a cluster's share in one epoch: sorts raw bits, a stream that numpy keeps across versions."""
    bits = np.random.PCG64(int(stable_hash(seed, cluster, domain, epoch), 16)).random_raw(size)
    return np.argsort(bits, kind="stable")


def _documents(name: str, domain: DomainConfig, cache: Path) -> Dataset:
    where = f"data.domains.{name}"
    if domain.source == "builtin":
        return BUILTIN[name]()
    if domain.source == "hub":
        assert domain.path is not None
        return hub_documents(domain.path, domain.name, domain.split, domain.text_column, where, cache)
    assert domain.files is not None
    return file_documents(domain.files, domain.text_column, where, cache)
