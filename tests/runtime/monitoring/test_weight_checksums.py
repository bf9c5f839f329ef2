"""The monitor reports each corrupted weight in the step that used it, and never a legitimate change."""

from collections import Counter
from types import SimpleNamespace
from unittest import mock

import pytest
import torch

from moe_fragment.runtime.monitoring import weight_checksums
from moe_fragment.runtime.monitoring.integrity import IntegrityMonitor
from moe_fragment.sync.cluster_health import ClusterHealth
from moe_fragment.sync.update_check import Fault

TRAINED = ["master weights 0", "adapter", "experts.adapter", "gate.e_score_correction_bias"]
FROZEN = ["frozen", "transposed", "quantized", "odd bytes"]


class MonitoredRank:
    """Calls an `IntegrityMonitor` in the order of the training loop."""

    def __init__(self):
        values = torch.randn(6, 10, generator=torch.Generator().manual_seed(0))
        self.weights = {name: values.clone() for name in TRAINED} | {
            "frozen": values.bfloat16(),
            "transposed": values.clone().T,
            "quantized": values.clone().view(torch.uint8),
            "odd bytes": torch.arange(35, dtype=torch.uint8).view(5, 7),
            "empty": torch.empty(0, 8, dtype=torch.uint8),
        }
        self.shards = SimpleNamespace(
            canonical_sizes={"adapter": 60, "experts.adapter#3": 60},
            weight_tensors=self.weights.copy,
            masters=lambda: [self.weights["experts.adapter"]],
            learning_rate=0.1,
        )
        self.fabric = SimpleNamespace(
            cluster=0, contributing=(0,), local_rank=0, local_ranks=1, cluster_gather=lambda value: [value]
        )
        self.health = ClusterHealth()
        self.is_pinned = False
        pinned = SimpleNamespace(views=lambda masters: masters if self.is_pinned else [])
        executor = SimpleNamespace(
            shards=self.shards,
            engine=SimpleNamespace(module=torch.nn.Module()),
            sync=SimpleNamespace(layout=SimpleNamespace(health=self.health, pinned=pinned)),
        )
        self.monitor = IntegrityMonitor(executor, self.fabric)
        assert self.step() == []

    def train(self):
        for name in TRAINED:
            self.weights[name] += 0.1

    def publish(self):
        self.train()
        self.shards.after_publish()

    def flip(self, name, bit):
        self.weights[name][2, 3].view(1).view(torch.uint8)[bit // 8] ^= 1 << bit % 8

    def step(self, *, skipped=False, after_update=lambda: None):
        if not skipped:
            self.shards.before_step()
            self.train()
        after_update()
        return [(change["weights"], change["bit"]) for change in self.monitor.changes(self.monitor.observe())]


@pytest.mark.parametrize("skipped", [False, True])
@pytest.mark.parametrize("name", TRAINED + FROZEN)
def test_every_flipped_bit_is_reported_once(name, skipped):
    rank = MonitoredRank()
    for bit in range(8 * rank.weights[name].element_size()):
        rank.flip(name, bit)
        assert rank.step(skipped=skipped) == [(name, bit)]
    assert rank.step() == []


@pytest.mark.parametrize("name", TRAINED + FROZEN)
def test_replaced_tensor_is_reported_despite_an_outer_step(name):
    rank = MonitoredRank()
    rank.weights[name] = rank.weights[name] * 3
    assert rank.step(after_update=rank.publish) == [(name, None)]
    assert rank.step() == []


@pytest.mark.parametrize(
    ("name", "is_pinned", "fault"),
    [
        ("adapter", False, Fault.WEIGHT),
        ("experts.adapter", True, Fault.STATE),
        ("frozen", False, Fault.STATE),
    ],
)
def test_only_an_impossible_weight_is_a_fault(name, is_pinned, fault):
    rank = MonitoredRank()
    rank.is_pinned = is_pinned
    rank.weights[name][2, 3] = 500.0
    assert rank.step()
    assert rank.health.fault == Fault.NONE
    rank.weights[name][2, 3] = -6.6e37
    assert rank.step()
    assert rank.health.fault == fault


def test_frozen_weights_are_also_covered_during_updates_and_restores():
    rank = MonitoredRank()
    assert rank.step(after_update=lambda: rank.flip("frozen", 3)) == []
    rank.publish()
    assert rank.step() == [("frozen", 3)]


def test_restore_and_catch_up_are_not_reported():
    rank = MonitoredRank()
    rank.publish()
    assert rank.step() == []
    assert rank.step(skipped=True, after_update=rank.publish) == []
    rank.fabric.contributing = (1,)
    assert rank.step() == []
    rank.train()
    assert rank.step() == []


def test_frozen_weights_are_read_once_per_step():
    rank = MonitoredRank()
    with mock.patch.object(weight_checksums, "Checksums", wraps=weight_checksums.Checksums) as checksums:
        rank.step(after_update=rank.publish)
    reads = Counter(name for call in checksums.call_args_list for name in call.args[0])
    assert {reads[name] for name in FROZEN} == {1}
