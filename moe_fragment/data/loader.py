"""Shard a `torch.utils.data.DataLoader` over the fleet and make it seekable and replayable.

The loader's sampler defines one endless order of samples, epoch after epoch, that is identical on
all ranks. A position in the data is therefore one integer, which is all that resuming and rejoining
need. Batches continue across epoch boundaries, so `drop_last` has no effect.

Seeking restores which samples are read, but not the randomness of `__getitem__` or `collate_fn`.
With an `IterableDataset`, every rank iterates over the whole stream and skips what it does not need.
"""

from __future__ import annotations

import copy
import hashlib
import itertools
import random
from collections.abc import Iterator, Mapping, Sequence, Sized
from typing import Any

import numpy as np
import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset
from torch.utils.data._utils.pin_memory import pin_memory

from moe_fragment.data.sources import StepSamples
from moe_fragment.schema import ConfigError

_Ranges = tuple[tuple[int, int], ...]


class SeekableLoader:
    """Reads one cluster's batches from any position of a `DataLoader`.

    Args:
        loader: Supplies the dataset, sampler, collate function and worker settings. A
            `DistributedSampler` is replaced by its unsharded equivalent.
        shares: Nominal number of samples per step of each cluster. The global order is divided
            among the clusters in consecutive blocks of these sizes.
        cluster: Index of this rank's cluster in `shares`.
        seed: Seeds shuffling, together with the epoch, in place of the sampler's own generator.
        shard: If False, the cluster reads every sample. Use this if each site has its own data.

    Attributes:
        batch_size: Batch size of `loader`.
        fingerprint: Hash of the dataset's length and of the sample order, but not of the contents.
        split: How the samples are divided among the clusters.
        is_shared: Whether all clusters have this data.

    Raises:
        ConfigError: If the dataset is empty or the loader's batches cannot be sharded by sample.
    """

    def __init__(
        self, loader: DataLoader[Any], *, shares: Sequence[int], cluster: int, seed: int, shard: bool = True
    ) -> None:
        if not 0 <= cluster < len(shares) or min(shares) < 0:
            raise ValueError(
                "`shares` (each cluster's samples per step) must be non-negative and have an entry for cluster "
                f"{cluster}, got {shares}"
            )
        batch_sampler = _default_batch_sampler(loader)
        self._loader, self._seed = loader, seed
        self._cluster = cluster
        self._start = 0
        self._skipped = 0
        self.is_shared = shard
        self.split: dict[str, Any] = {}
        self.use_split({"shares": [*shares] if shard else []})
        self._order = (
            _StreamOrder(loader, seed)
            if isinstance(loader.dataset, IterableDataset)
            else _SamplerOrder(batch_sampler.sampler, loader.dataset, seed)
        )
        self.batch_size: int = batch_sampler.batch_size
        self.fingerprint: str = hashlib.sha256(self._order.description.encode()).hexdigest()[:16]
        self._batches: Iterator[Any] = iter(())
        self._last_request: tuple[list[int], _Ranges] | None = None
        self._planned: Iterator[list[int]] | None = None
        """The positions of the steps that `_batches` loads next."""
        self._spans: _Ranges = ()
        self._last_batches: list[Any] = []

    def read(self, start: int, count: int, ranges: Sequence[tuple[int, int]]) -> list[Any]:
        """Return this rank's collated batches of one step, one for each non-empty range.

        Repeating a call returns equal batches, even if the caller modified them. Workers prefetch the next step,
        assuming that it begins at `start + count` and has the same `count` and `ranges`. Reading anything else
        restarts the workers.

        Args:
            start: Number of samples that the cluster has read before this step.
            count: Number of samples that all ranks of the cluster read in this step.
            ranges: Half-open sample ranges `(first, end)`, relative to `start`.
        """
        spans = tuple((first, end) for first, end in ranges if first != end)
        if start < 0 or not all(0 <= first < end <= count for first, end in spans):
            raise ValueError(
                f"expected start >= 0 and sample ranges within 0..{count} (the cluster's samples in this step), "
                f"got start={start} and ranges={ranges}"
            )
        if not spans:
            return []
        if not self._share:
            raise ValueError(
                f"cannot read {count} samples for a cluster whose share of the data is 0; give the cluster a positive "
                "entry in `shares`"
            )
        steps = (
            [self._global_position(step_start + index) for index in range(count)]
            for step_start in itertools.count(start, count)
        )
        return self._read_steps(steps, spans, _derive_seed(self._seed, self._offset, start + spans[0][0]))

    def read_shared(self, samples: StepSamples, ranges: Sequence[tuple[int, int]]) -> list[Any]:
        """Like `read`, for any samples of the loader. Workers prefetch the same samples of the next global batches."""
        spans = tuple((first, end) for first, end in ranges if first != end)
        if not spans:
            return []
        steps = (
            [self._skipped + shift + index for index in samples.own]
            for shift in itertools.count(0, samples.stride)
        )
        partition, position = samples.order.locate(samples.own[0])
        seed = _derive_seed(self._seed, samples.order.offset(partition), position + spans[0][0])
        return self._read_steps(steps, spans, seed)

    def _read_steps(self, steps: Iterator[list[int]], spans: _Ranges, worker_seed: int) -> list[Any]:
        """Return the batches of the first of `steps`, each of which lists the positions of the cluster's samples."""
        current = next(steps)
        if self._last_request == (current, spans):
            return copy.deepcopy(self._last_batches)
        self._last_request = None
        is_prefetched = self._planned is not None and (next(self._planned), self._spans) == (current, spans)
        planned = self._planned
        # If loading raises, the iterator is left in the middle of a step and the next call must seek.
        self._planned = None
        if not is_prefetched:
            loaded, planned = itertools.tee(itertools.chain([current], steps))
            next(planned)
            self._batches = iter(())  # Stops the old workers before new ones start.
            self._batches = self._load(
                (step[first:end] for step in loaded for first, end in spans), worker_seed
            )
        batches = [next(self._batches) for _ in spans]
        self._planned = planned
        self._spans = spans
        self._last_request = (current, spans)
        self._last_batches = copy.deepcopy(batches)
        return batches

    def fingerprint_with(self, split: Mapping[str, Any]) -> str:
        """Return `fingerprint`, which does not depend on the division."""
        return self.fingerprint

    def accepts_split(self, split: Mapping[str, Any]) -> bool:
        """Return whether `split` divides the data if and only if this loader does."""
        return "shares" in split and bool(split["shares"]) == self.is_shared

    def use_split(self, split: Mapping[str, Any]) -> None:
        """Divide the samples by the shares of `split`."""
        self.split = dict(split)
        shares = split["shares"] or [1]
        cluster = self._cluster if self.is_shared else 0
        self._share = sum(shares[cluster : cluster + 1])  # a cluster that was added later has no partition
        self._stride = sum(shares)
        self._offset = sum(shares[:cluster])

    def partition_widths(self, split: Mapping[str, Any]) -> list[int]:
        """Return the batch shares of `split`."""
        return [*split["shares"]]

    def continue_after(self, changes: Sequence[Mapping[str, Any]]) -> None:
        """Skip the samples that the fleet had already read when clusters were added or removed.

        `changes` comes from `Progress.topology_changes` and records how far every cluster had read at each change.
        A global batch is skipped entirely if any cluster had started reading it, so no sample is repeated.
        """
        if not self.split["shares"]:
            return
        starts: Mapping[str, int] = {}
        self._skipped = 0
        for change in changes:
            shares = dict(zip(change["before"], change["data_split"]["shares"], strict=False))
            read = {name: change["positions"][name] - starts.get(name, 0) for name in shares}
            blocks = max((-(-read[name] // share) for name, share in shares.items() if share), default=0)
            self._skipped += blocks * sum(shares.values())
            starts = change["positions"]
        if self._share:
            self._start = starts[changes[-1]["after"][self._cluster]]

    def close(self) -> None:
        """Stop the worker processes. A later `read` starts them again."""
        self._batches = iter(())
        self._planned = None
        self._last_request = None
        self._last_batches = []
        if isinstance(self._order, _StreamOrder):
            self._order.rewind()

    def _global_position(self, index: int) -> int:
        block, position = divmod(index - self._start, self._share)
        return self._skipped + block * self._stride + self._offset + position

    def _load(self, positions: Iterator[list[int]], worker_seed: int) -> Iterator[Any]:
        """Return an iterator that loads one batch for each list in `positions`.

        A position is an index into the endless sequence of samples that the loader yields, epoch after epoch.
        """
        loader, items = self._loader, map(self._order.take, positions)
        if isinstance(self._order, _StreamOrder):
            batches = map(loader.collate_fn, items)
            return (
                map(pin_memory, batches)
                if loader.pin_memory and torch.accelerator.is_available()
                else batches
            )
        return _iterate(
            loader,
            worker_seed,
            batch_sampler=items,
            collate_fn=loader.collate_fn,
            pin_memory=loader.pin_memory,
        )


class _SamplerOrder:
    """Gives random access to the dataset indices that a sampler yields.

    All epochs are treated as one continuous sequence. The dataset must be map-style.
    """

    def __init__(self, sampler: Any, dataset: Any, seed: int) -> None:
        if not isinstance(sampler, Sized):
            raise ConfigError(
                f"the DataLoader's sampler ({type(sampler).__name__}) has no length, which is needed to find the epoch "
                "of a sample when resuming. Use a sampler that defines __len__."
            )
        self._sampler, self._dataset, self._seed = sampler, dataset, seed
        size = len(dataset) if isinstance(dataset, Sized) else None
        self._epoch, self._indices = 0, self._epoch_indices(0) if size != 0 else []
        if not self._indices:
            raise ConfigError("the DataLoader's dataset or sampler is empty. Check its path and filters.")
        self.description = f"{size} {len(self._indices)} {','.join(map(str, self._indices[:1024]))}"

    def take(self, positions: list[int]) -> list[Any]:
        """Return the dataset indices that the sampler yields at `positions`.

        A position counts samples from the start of the first epoch, and keeps increasing across epochs.
        """
        taken = []
        for position in positions:
            epoch, index = divmod(position, len(self._indices))
            if epoch != self._epoch:
                indices = self._epoch_indices(epoch)
                if len(indices) != len(self._indices):
                    raise ConfigError(
                        f"the DataLoader's sampler yields {len(indices)} samples in epoch {epoch} but "
                        f"{len(self._indices)} in epoch 0. Use a sampler with a constant length."
                    )
                self._epoch, self._indices = epoch, indices
            taken.append(self._indices[index])
        return taken

    def _epoch_indices(self, epoch: int) -> list[Any]:
        # A fresh copy, which shares the data, keeps an epoch independent of the epochs drawn before it.
        shared = [getattr(self._sampler, name, None) for name in ("data_source", "dataset", "lengths")]
        sampler: Any = copy.deepcopy(self._sampler, {id(data): data for data in (self._dataset, *shared)})
        seed = _derive_seed(self._seed, epoch)
        if isinstance(sampler, DistributedSampler):
            # transformers' DistributedLengthGroupedSampler keeps `lengths` instead of the dataset.
            samples = getattr(sampler, "dataset", getattr(sampler, "lengths", self._dataset))
            sampler.num_replicas, sampler.rank, sampler.seed = 1, 0, seed
            sampler.num_samples = sampler.total_size = len(samples)
        if isinstance(getattr(sampler, "generator", False), torch.Generator | None):
            sampler.generator = torch.Generator().manual_seed(seed)
        if hasattr(sampler, "initial_seed"):  # accelerate's SeedableRandomSampler reseeds its generator.
            sampler.initial_seed = seed
        if hasattr(sampler, "set_epoch"):
            sampler.set_epoch(epoch)
        with _PrivateRng(seed):
            return list(sampler)


class _StreamOrder:
    """Reads an `IterableDataset` by position, restarting it from the beginning to seek backwards."""

    def __init__(self, loader: DataLoader[Any], seed: int) -> None:
        self._loader, self._seed = loader, seed
        # The workers' streams are interleaved, so their number determines the order.
        self.description = f"{type(loader.dataset).__name__} {seed} {max(loader.num_workers, 1)}"
        self.rewind()

    def rewind(self) -> None:
        """Return to the start of the first epoch and stop the worker processes."""
        self._samples, self._position = self._repeat(), 0
        self._rng = _PrivateRng(_derive_seed(self._seed))

    def take(self, positions: list[int]) -> list[Any]:
        """Return the samples at the given positions in the dataset's stream.

        `positions` must be in ascending order.
        """
        if positions[0] < self._position:
            self.rewind()
        taken = []
        try:
            with self._rng:
                for position in positions:
                    taken.append(next(itertools.islice(self._samples, position - self._position, None)))
                    self._position = position + 1
        except BaseException:
            self.rewind()  # A generator that has raised cannot continue.
            raise
        return taken

    def _repeat(self) -> Iterator[Any]:
        for epoch in itertools.count():
            if hasattr(self._loader.dataset, "set_epoch"):
                self._loader.dataset.set_epoch(epoch)
            samples = None
            for samples in _iterate(self._loader, _derive_seed(self._seed, epoch), collate_fn=list):
                yield from samples
            if samples is None:
                raise ConfigError(
                    f"the DataLoader's IterableDataset is empty in epoch {epoch}. Check that it has "
                    "samples and that every call of __iter__ starts from the beginning."
                )


class _PrivateRng:
    """Context that swaps the global CPU generators of torch, NumPy and Python for seeded ones.

    A sampler or stream that shuffles with a global generator then yields the same order on all ranks.
    """

    def __init__(self, seed: int) -> None:
        self._states = (
            torch.Generator().manual_seed(seed).get_state(),
            np.random.RandomState(seed).get_state(),
            random.Random(seed).getstate(),
        )

    def _swap(self, *_: object) -> None:
        states, self._states = self._states, (torch.get_rng_state(), np.random.get_state(), random.getstate())
        torch.set_rng_state(states[0])
        np.random.set_state(states[1])
        random.setstate(states[2])

    __enter__ = __exit__ = _swap


def _default_batch_sampler(loader: DataLoader[Any]) -> BatchSampler:
    """Return the loader's `BatchSampler`, or raise `ConfigError` if it forms batches in another way."""
    if not isinstance(loader, DataLoader):
        raise ConfigError(
            f"expected a DataLoader, got {type(loader).__name__}. Wrap the data in a DataLoader."
        )
    if type(loader.batch_sampler) is BatchSampler:
        return loader.batch_sampler
    custom = f"a custom batch_sampler ({type(loader.batch_sampler).__name__})"
    raise ConfigError(
        f"the DataLoader has {'batch_size=None' if loader.batch_sampler is None else custom}, so its batches "
        "cannot be divided among clusters by sample. Create it with batch_size and, if needed, a sampler."
    )


def _iterate(loader: DataLoader[Any], seed: int, **options: Any) -> Iterator[Any]:
    """Return an iterator over a new `DataLoader` with the dataset and worker settings of `loader`.

    `seed` seeds the workers. `options` are passed to the `DataLoader` constructor.
    """
    for name in ("num_workers", "prefetch_factor", "timeout", "worker_init_fn", "multiprocessing_context"):
        options[name] = getattr(loader, name)
    # Without a generator, a DataLoader draws its workers' seed from the global one.
    return iter(DataLoader(loader.dataset, generator=torch.Generator().manual_seed(seed), **options))


def _derive_seed(*parts: int) -> int:
    return int.from_bytes(hashlib.sha256(" ".join(map(str, parts)).encode()).digest()[:4])
