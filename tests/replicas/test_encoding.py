"""Encoding and installing experts in batches gives the same bytes as doing so one by one."""

import pytest
import torch

from moe_fragment.experts.replicas import LayerReplicas, ReplicaSpec
from moe_fragment.fabric import WaitClock
from moe_fragment.replicas.encoding import encode_finite, stack_snapshots
from moe_fragment.replicas.transport import Snapshot

EXPERTS = [7, 2, 5, 3, 11]
SHAPES = {"down_proj": (8, 16), "gate_up_proj": (5, 9), "down_proj_lora_A": (3, 50)}


@pytest.fixture(params=["none", "int8", "int4"])
def specs(request, monkeypatch):
    monkeypatch.setattr("moe_fragment.codecs.chunks.CHUNK_ELEMENTS", 400)
    monkeypatch.setattr("moe_fragment.replicas.encoding._STACK_BYTES", 600)
    return {
        attribute: ReplicaSpec.of(attribute, torch.Size(shape), torch.bfloat16, request.param)
        for attribute, shape in SHAPES.items()
    }


def random_weights(specs, seed=0):
    generator = torch.Generator().manual_seed(seed)
    return {
        f"{attribute}#{expert}": torch.randn(spec.shape.numel(), generator=generator)
        for expert in EXPERTS
        for attribute, spec in specs.items()
    }


def encode(weights, specs):
    return encode_finite({name: values.tensor_split([11]) for name, values in weights.items()}, specs)


@pytest.mark.parametrize("fault", [torch.nan, torch.inf, -torch.inf, 6.6e37])
def test_only_finite_experts_are_encoded(specs, fault):
    weights = random_weights(specs)
    weights["gate_up_proj#5"][-1] = fault
    encoded = encode(weights, specs)
    del weights["gate_up_proj#5"]
    expected = {name: specs[name.partition("#")[0]].encode(values) for name, values in weights.items()}
    torch.testing.assert_close(encoded, expected, rtol=0, atol=0)


def test_stacked_snapshots_install_like_single_ones(specs):
    single, stacked = (
        LayerReplicas(
            torch.nn.Module(), EXPERTS, specs, device=torch.device("cpu"), parallel=None, clock=WaitClock()
        )
        for _ in range(2)
    )
    snapshots = [
        Snapshot(name, step, data)
        for step in (1, 2)
        for name, data in encode(random_weights(specs, step), specs).items()
    ]
    relayed = [Snapshot(f"{attribute}#2", 3, single.read(attribute, 2)) for attribute in specs]
    for snapshot in snapshots + relayed:
        attribute, expert = snapshot.name.split("#")
        single.write(attribute, int(expert), snapshot.data)
    for steps, rows in stack_snapshots(snapshots + relayed):
        attributes, experts = zip(*(name.split("#") for name in steps), strict=True)
        assert list(steps.values()) == [3 if expert == "2" else 2 for expert in experts]
        stacked.write_many(attributes[0], [*map(int, experts)], rows)
    for attribute in specs:
        for expert in EXPERTS:
            assert torch.equal(stacked.read(attribute, expert), single.read(attribute, expert))
