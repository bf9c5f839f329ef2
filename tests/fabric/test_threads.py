"""Tests for `in_threads`: parity with the unsharded model, and error propagation."""

from __future__ import annotations

import copy
import time

import pytest
import torch
import torch.distributed as dist

from moe_fragment.fabric import Fabric
from moe_fragment.fabric.threads import in_threads
from moe_fragment.models.fragment import fragment
from moe_fragment.placement import place_experts
from tests.fleet.harness import topology_of
from tests.fleet.models import EXPERTS, LAYERS, VOCABULARY, build
from tests.patience import scale_timeout

pytestmark = pytest.mark.filterwarnings(
    "ignore:The 'warn' method is deprecated"
)  # raised by torchft at every quorum


def test_sharded_logits_match_the_full_model() -> None:
    model, fleet = build("qwen3").eval(), topology_of((1, 1))
    placement = place_experts(fleet, num_experts=EXPERTS, layers=LAYERS)
    tokens = torch.randint(0, VOCABULARY, (2, 9), generator=torch.Generator().manual_seed(1))

    def logits(fabric: Fabric) -> torch.Tensor:
        with torch.no_grad():
            part = fragment(copy.deepcopy(model), placement, fabric)
            output = part(input_ids=tokens).logits
        assert fabric.meter.drain()[1 - fabric.cluster, "dispatch"].sent > 0
        return output

    with torch.no_grad():
        whole = model(input_ids=tokens).logits
    output = in_threads(fleet, logits)
    assert list(output) == ["ada", "bob"]
    for part in output.values():
        torch.testing.assert_close(part, whole, rtol=0, atol=1e-6)
    assert not dist.is_initialized()


def test_error_in_one_cluster_aborts_all_clusters() -> None:
    """Includes a cluster that is blocked in a token dispatch."""

    def act(fabric: Fabric) -> None:
        if fabric.cluster:
            raise RuntimeError("bob failed")
        rows = torch.zeros(4, 8, dtype=torch.uint8)
        fabric.open_route(rows, [0, 4]).wait()

    started = time.monotonic()
    with pytest.raises(RuntimeError, match="bob failed"):
        in_threads(topology_of((1, 1)), act)
    assert time.monotonic() - started < scale_timeout(30.0)  # exchanges wait for 60 s
    assert not dist.is_initialized()


def test_larger_clusters_are_refused() -> None:
    with pytest.raises(ValueError, match="runs each cluster as one local thread"):
        in_threads(topology_of((2, 1)), lambda _: None)
