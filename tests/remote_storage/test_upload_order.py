"""Clusters that cannot upload every checkpoint skip the same ones."""

from __future__ import annotations

import random
from unittest.mock import Mock

import pytest

from moe_fragment.catalog.restore import plan_restore
from moe_fragment.catalog.retention import Retention, deletable
from moe_fragment.remote_storage.listing import BucketLister
from moe_fragment.remote_storage.upload_order import next_upload
from tests.catalog.builders import FIRST
from tests.remote_storage.disks import entry, index_of


@pytest.mark.parametrize("seed", range(20))
def test_safe_step_advances_when_uploads_are_slower_than_saves(seed: int) -> None:
    """Clusters with different upload times save every 4 ticks, hold two steps, and poll at random."""
    rng, names = random.Random(seed), ["ada", "bob", "cyd"]
    indexes, ends = {name: index_of(name) for name in names}, dict.fromkeys(names, 0)
    durations, safe_steps = {name: rng.randint(1, 30) for name in names}, [0]
    lister = BucketLister(Mock())
    for tick in range(4, 400):
        for name in rng.sample(names, rng.randint(1, 3)):
            own = indexes[name]
            if own.uploading is not None and tick >= ends[name]:
                own.checkpoints, own.uploading = [*own.checkpoints, own.uploading], None
                pending = [index.uploading.step for index in indexes.values() if index.uploading]
                policy = Retention(cluster=name, identity=FIRST, keep=1, pending=pending)
                unneeded = {piece.path for piece in deletable(lister.catalog(indexes), policy)}
                own.checkpoints = [item for item in own.checkpoints if item.id not in unneeded]
            held = [step for step in (tick // 4 - 1, tick // 4) if step > own.target_step]
            step = next_upload(held, own, [indexes[other] for other in names if other != name])
            if step is not None and step != own.target_step:
                own.uploading, ends[name] = entry(name, step, names), tick + durations[name]
            assert len(own.checkpoints) <= 3
        safe = plan_restore(lister.catalog(indexes)).state
        safe_steps.append(safe.step if safe else 0)
        assert tick - 4 * safe_steps[-1] <= 4 * (max(durations.values()) + 8)
    assert safe_steps == sorted(safe_steps)
