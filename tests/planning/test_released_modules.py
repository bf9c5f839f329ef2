"""Tests that the formula modules of the first release keep their functions and signatures."""

import importlib
import inspect

import pytest

SIGNATURES = {
    "bubble.bubble_fraction": "stages micro_batches chunks",
    "cost.gpu_hours": "tokens flops_per_token flops_per_gpu_s",
    "cost.rent_usd": "hours usd_per_gpu_hour",
    "data_parallel.sync_time": "method size_bytes nodes bandwidth_bytes_per_s one_way_s",
    "flops.attention_flops_per_token": "shape sequence",
    "flops.training_flops_per_token": "shape sequence",
    "goodput.goodput": "chips mtbi_s clusters lost_s",
    "throughput.flops_per_gpu": "flops_per_token tokens_per_second gpus",
    "throughput.tokens_per_s": "sequences sequence step_s",
}


@pytest.mark.parametrize("path", SIGNATURES)
def test_released_function_keeps_its_parameters(path: str) -> None:
    module, name = path.split(".")
    function = getattr(importlib.import_module(f"moe_fragment.planning.{module}"), name)
    assert list(inspect.signature(function).parameters) == SIGNATURES[path].split()
