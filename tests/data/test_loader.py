"""`SeekableLoader` shards, seeks and replays a user's DataLoader."""

import multiprocessing
import random

import numpy as np
import pytest
import torch
from torch.utils import data
from torch.utils.data import DataLoader
from transformers.trainer_pt_utils import DistributedLengthGroupedSampler, LengthGroupedSampler

from moe_fragment.data.loader import SeekableLoader
from moe_fragment.schema import ConfigError

SIZE = 23
SAMPLES = list(range(SIZE))


class Recording(data.Dataset):
    def __init__(self):
        self.loaded, self.broken = [], None

    def __len__(self):
        return SIZE

    def __getitem__(self, index):
        if index == self.broken:
            raise OSError("unreadable")
        self.loaded.append(index)
        return index


class Stream(data.IterableDataset):
    def __init__(self, samples):
        self.samples = samples

    def __iter__(self):
        return (self.samples[index] for index in range(len(self.samples)))


class GloballyShuffled(data.IterableDataset):
    """Usable as a stream and as a sampler; draws from all three global generators."""

    def __len__(self):
        return SIZE

    def __iter__(self):
        return iter(random.sample(np.random.permutation(torch.randperm(SIZE).tolist()).tolist(), SIZE))


def seekable(loader, **options):
    return SeekableLoader(loader, **{"shares": [4], "cluster": 0, "seed": 1, **options})


def read(loader, start, count):
    return loader.read(start, count, [(0, count)])[0].tolist()


def sampled(sampler):
    return DataLoader(SAMPLES, sampler=sampler)


SHUFFLED = {
    "random": lambda rank: DataLoader(SAMPLES, shuffle=True, generator=torch.Generator().manual_seed(rank)),
    "subset": lambda rank: sampled(data.SubsetRandomSampler(SAMPLES)),
    "weighted": lambda rank: sampled(data.WeightedRandomSampler(range(1, SIZE + 1), SIZE, replacement=False)),
    "grouped": lambda rank: sampled(LengthGroupedSampler(2, lengths=SAMPLES)),
    "distributed": lambda rank: sampled(data.DistributedSampler(SAMPLES, 2 + rank, rank, drop_last=True)),
    "distributed-grouped": lambda rank: sampled(
        DistributedLengthGroupedSampler(2, num_replicas=2, rank=rank, lengths=SAMPLES)
    ),
    "custom": lambda rank: sampled(GloballyShuffled()),
    "stream": lambda rank: DataLoader(GloballyShuffled()),
}


@pytest.mark.parametrize("dataset", [SAMPLES, Stream(SAMPLES)])
def test_clusters_read_consecutive_blocks_across_epochs(dataset):
    loader = seekable(DataLoader(dataset, batch_size=2), shares=[3, 0, 5, 1], cluster=2)
    assert loader.batch_size == 2
    batches = loader.read(0, 5, [(0, 2), (2, 2), (3, 5)])
    assert [batch.tolist() for batch in batches] == [[3, 4], [6, 7]]
    assert read(loader, 8, 6) == [15, 16, 21, 22, 0, 1]
    assert read(loader, 1, 2) == [4, 5]
    assert read(seekable(DataLoader(dataset), shares=[3, 5], cluster=1, shard=False), 4, 3) == [4, 5, 6]


@pytest.mark.parametrize("make", SHUFFLED.values(), ids=SHUFFLED)
def test_shuffling_depends_only_on_seed_and_epoch(make):
    def global_state():
        return torch.get_rng_state().tolist(), repr(np.random.get_state()), random.getstate()

    before = global_state()
    loader = seekable(make(0))
    epochs = [read(loader, epoch * SIZE, SIZE) for epoch in range(3)]
    assert global_state() == before
    assert all(sorted(epoch) == SAMPLES for epoch in epochs)
    assert epochs[0] != epochs[1] != epochs[2]

    list(GloballyShuffled())  # Another rank has other global generator states.
    other_rank, other_seed = seekable(make(1)), seekable(make(0), seed=2)
    assert [read(other_rank, epoch * SIZE, SIZE) for epoch in (2, 1, 0)] == epochs[::-1]
    assert read(other_seed, 0, SIZE) not in epochs
    assert other_rank.fingerprint == loader.fingerprint != other_seed.fingerprint


def test_seeking_and_retrying_load_no_other_samples():
    dataset = Recording()
    loader = seekable(DataLoader(dataset, collate_fn=lambda samples: {"labels": torch.tensor(samples)}))
    for _ in range(3):
        labels = loader.read(10**9 * SIZE, 4, [(1, 3)])[0].pop("labels")
        assert labels.tolist() == [1, 2]
        labels.zero_()
    assert dataset.loaded == [1, 2]


@pytest.mark.parametrize("stream", [False, True])
def test_a_read_that_raised_can_be_repeated(stream):
    dataset = Recording()
    loader = seekable(DataLoader(Stream(dataset) if stream else dataset))
    read(loader, 0, 4)
    dataset.broken = 6
    with pytest.raises(OSError, match="unreadable"):
        read(loader, 4, 4)
    dataset.broken = None
    assert read(loader, 4, 4) == [4, 5, 6, 7]


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
@pytest.mark.parametrize("dataset", [SAMPLES, Stream(SAMPLES)])
def test_workers_survive_steps_and_retries_until_close(dataset):
    others = set(multiprocessing.active_children())
    loader = seekable(DataLoader(dataset, num_workers=1, multiprocessing_context="fork"))
    workers = set()
    for start in (0, 4, 4, 8):
        assert read(loader, start, 4) == SAMPLES[start : start + 4]
        workers |= set(multiprocessing.active_children()) - others
    assert len(workers) == 1
    assert read(loader, 1, 2) == [1, 2]
    loader.close()
    assert set(multiprocessing.active_children()) <= others


def test_fingerprint_depends_on_length_but_not_on_batch_size():
    explicit = DataLoader(SAMPLES, batch_sampler=data.BatchSampler(SAMPLES, 5, drop_last=True))
    assert seekable(explicit).batch_size == 5
    assert seekable(explicit).fingerprint == seekable(DataLoader(SAMPLES)).fingerprint
    assert seekable(explicit).fingerprint != seekable(DataLoader(SAMPLES[1:])).fingerprint


@pytest.mark.parametrize(
    ("loader", "cause"),
    [
        (DataLoader(SAMPLES, batch_sampler=[[0], [1, 2]]), "custom batch_sampler"),
        (DataLoader(SAMPLES, batch_size=None), "batch_size=None"),
        (DataLoader([]), "is empty"),
        (DataLoader(Stream([])), "is empty"),
        (sampled(iter(SAMPLES)), "has no length"),
        (SAMPLES, "expected a DataLoader, got list"),
    ],
)
def test_unsupported_loaders_are_refused(loader, cause):
    with pytest.raises(ConfigError, match=cause):
        read(seekable(loader), 0, 1)


def test_invalid_requests_are_refused():
    idle = seekable(DataLoader(SAMPLES), shares=[0, 4])
    assert idle.read(0, 0, [(0, 0)]) == []
    with pytest.raises(ValueError, match="share of the data is 0"):
        read(idle, 0, 1)
    with pytest.raises(ValueError, match="ranges within 0..4"):
        idle.read(0, 4, [(2, 5)])
