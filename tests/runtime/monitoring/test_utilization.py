"""The two inputs of MFU: a device's peak rate and a model's FLOPs."""

import pytest

from benchmarks.experts.families import families, small
from moe_fragment.fabric.threads import in_threads
from moe_fragment.models.fragment import fragment
from moe_fragment.models.moe_layers import placeable_layers
from moe_fragment.placement import place_experts
from moe_fragment.runtime.monitoring.utilization import flops_per_token, peak_flops
from moe_fragment.topology import Topology
from moe_fragment.train.model_builder import build_meta_model

MEASURED = {"measured": {"as_of": "2026-12-01", "matmul_tflops": 2}}


def topology_with(**fields):
    return Topology.from_dict({"clusters": [{"name": "ada", "processes": 1, **fields}]})


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, None),
        ({"accelerator": "unlisted"}, None),
        (MEASURED, 2e12),
        ({"accelerator": "a100", **MEASURED}, 312e12),
        ({"accelerator": "v100"}, 125e12),
    ],
)
def test_peak_flops(fields, expected):
    assert peak_flops(topology_with(**fields).clusters[0]) == expected


@pytest.mark.slow
def test_flops_of_every_supported_family():
    models = []
    for config in map(small, families()):
        try:
            model = build_meta_model(config, "eager")
            models.append((model, placeable_layers(model)))
        except ValueError:
            continue
    assert len(models) > 50

    def check(fabric):
        for model, layers in models:
            dense = 6 * sum(weight.numel() for weight in model.parameters())
            indices = [layer.index for layer in layers]
            placement = place_experts(("ada",), num_experts=layers[0].module.num_experts, layers=indices)
            fragment(model, placement, fabric)
            assert 0 < flops_per_token(model, 1, 0) < flops_per_token(model, 2, 0) < dense, type(model)

    in_threads(topology_with(), check)
