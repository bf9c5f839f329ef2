"""Token dropping skips low-value dispatches."""

from __future__ import annotations

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from moe_fragment.experts.token_dropping import BINS, TokenDropper
from moe_fragment.fabric import Fabric
from tests.experts.test_cross_cluster import LAYOUTS, fragments
from tests.experts.test_dispatch_quantization import batch_of, relative_error
from tests.fabric.pair import together
from tests.fleet.models import build


def reference_drops(parts: dict[int, float], thresholds: list[float], local: int) -> set[int]:
    """Return the clusters that one token drops, given its routing weight on each cluster."""
    result: set[int] = set()
    for cluster in sorted(parts.keys() - {local}, key=lambda at: parts[at]):
        left = sum(part for at, part in parts.items() if at not in result)
        if parts[cluster] / left < thresholds[cluster]:
            result.add(cluster)
    return result


@given(st.integers(0, 2**16), st.integers(2, 5), st.integers(1, 6))
@pytest.mark.slow
def test_least_valuable_dispatch_is_dropped_first(seed: int, clusters: int, top_k: int) -> None:
    generator = torch.Generator().manual_seed(seed)
    owner = torch.randint(clusters, (40, top_k), generator=generator)
    weights = torch.rand(40, top_k, generator=generator) + 0.01
    thresholds = torch.rand(clusters, generator=generator).tolist()
    local = seed % clusters
    thresholds[local] = 0.0
    dropper = TokenDropper(clusters, local)
    dropper.set_thresholds(thresholds)
    result = dropper.drop_mask(owner, weights, counts=True)
    dispatches = 0
    for token in range(40):
        parts: dict[int, float] = {}
        for cluster, weight in zip(owner[token].tolist(), weights[token].tolist(), strict=True):
            parts[cluster] = parts.get(cluster, 0.0) + weight
        dispatches += len(parts.keys() - {local})
        out = reference_drops(parts, thresholds, local)
        assert {
            at for at, is_out in zip(owner[token].tolist(), result[token].tolist(), strict=True) if is_out
        } == out
    assert dropper.histogram().shape == (clusters, BINS)
    assert int(dropper.histogram().sum()) == dispatches
    assert not dropper.histogram()[local].any()


def test_last_remaining_cluster_is_never_dropped() -> None:
    dropper = TokenDropper(3, 0)
    dropper.set_thresholds([0.0, 0.999, 0.999])
    result = dropper.drop_mask(
        torch.tensor([[1, 1], [1, 2], [0, 1]]), torch.tensor([[0.5, 0.5]] * 3), counts=False
    )
    assert result.tolist() == [[False, False], [True, False], [False, True]]
    assert not dropper.histogram().any(), "counts=False must not update the histogram"


@pytest.mark.parametrize("kind", ["qwen3", "mixtral"])
def test_gradients_match_single_process_with_same_dropping(kind: str) -> None:
    clusters, models = fragments(kind, "scattered")
    thresholds = [0.35, 0.35]

    def make_dropper(cluster: int) -> TokenDropper:
        result = TokenDropper(2, cluster)
        result.set_thresholds([0.0 if at == cluster else price for at, price in enumerate(thresholds)])
        return result

    def work(fabric: Fabric) -> list[torch.Tensor]:
        model = models[fabric.cluster]
        model.fragmented.enable_token_dropping(make_dropper(fabric.cluster))
        fabric.begin_step(0)
        hidden, ids, weights, gradient = batch_of(fabric.cluster)
        output = model.model.layers[0].mlp.experts(hidden, ids, weights)
        output.backward(gradient)
        assert 0 < model.fragmented.statistics.dropped_pairs < ids.numel()
        return [output.detach(), hidden.grad, weights.grad]  # type: ignore[list-item]

    result = together(clusters, work)
    whole = build(kind).model.layers[0].mlp.experts
    owners = torch.tensor([0 if expert in LAYOUTS["scattered"][0] else 1 for expert in range(8)])
    for cluster, results in enumerate(result):
        hidden, ids, weights, gradient = batch_of(cluster)
        keep = ~make_dropper(cluster).drop_mask(owners[ids], weights, counts=False)
        kept = weights * keep
        kept = kept * (weights.sum(1, keepdim=True) / kept.sum(1, keepdim=True))
        output = whole(hidden, ids, kept)
        output.backward(gradient)
        for one, other in zip(results, (output.detach(), hidden.grad, weights.grad), strict=True):
            assert other is not None
            assert relative_error(one, other) < 1e-5
    for fabric in clusters:
        for name, local in models[fabric.cluster].model.layers[0].mlp.experts.named_parameters():
            held = LAYOUTS["scattered"][fabric.cluster]
            assert relative_error(local.grad, dict(whole.named_parameters())[name].grad[held]) < 1e-5
