"""Trips that a token leaves out because they are not worth it."""

from __future__ import annotations

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from moe_fragment.experts.token_dropping import BINS, Thrift
from moe_fragment.fabric import Fabric
from tests.experts.test_cross_cluster import LAYOUTS, fragments
from tests.experts.test_permutation import apart, batch_of
from tests.fabric.pair import together
from tests.fleet.models import build


def left_out(parts: dict[int, float], least: list[float], own: int) -> set[int]:
    """The same of one token, by the book: parts of its weights by cluster."""
    found: set[int] = set()
    for cluster in sorted(parts.keys() - {own}, key=lambda at: parts[at]):
        left = sum(part for at, part in parts.items() if at not in found)
        if parts[cluster] / left < least[cluster]:
            found.add(cluster)
    return found


@given(st.integers(0, 2**16), st.integers(2, 5), st.integers(1, 6))
def test_what_is_worth_least_is_left_out_first(seed: int, clusters: int, top_k: int) -> None:
    generator = torch.Generator().manual_seed(seed)
    owner = torch.randint(clusters, (40, top_k), generator=generator)
    weights = torch.rand(40, top_k, generator=generator) + 0.01
    least = torch.rand(clusters, generator=generator).tolist()
    own = seed % clusters
    least[own] = 0.0
    thrift = Thrift(clusters, own)
    thrift.ask_for(least)
    found = thrift.left_out(owner, weights, counts=True)
    trips = 0
    for token in range(40):
        parts: dict[int, float] = {}
        for cluster, weight in zip(owner[token].tolist(), weights[token].tolist(), strict=True):
            parts[cluster] = parts.get(cluster, 0.0) + weight
        trips += len(parts.keys() - {own})
        out = left_out(parts, least, own)
        assert {
            at for at, is_out in zip(owner[token].tolist(), found[token].tolist(), strict=True) if is_out
        } == out
    assert thrift.worths().shape == (clusters, BINS)
    assert int(thrift.worths().sum()) == trips
    assert not thrift.worths()[own].any()


def test_tokens_travel_at_any_price_if_they_have_to() -> None:
    thrift = Thrift(3, 0)
    thrift.ask_for([0.0, 0.999, 0.999])
    found = thrift.left_out(
        torch.tensor([[1, 1], [1, 2], [0, 1]]), torch.tensor([[0.5, 0.5]] * 3), counts=False
    )
    assert found.tolist() == [[False, False], [True, False], [False, True]]
    assert not thrift.worths().any(), "it was not to count"


@pytest.mark.parametrize("kind", ["qwen3", "mixtral"])
def test_gradients_are_those_of_one_process_that_leaves_the_same_out(kind: str) -> None:
    clusters, models = fragments(kind, "scattered")
    least = [0.35, 0.35]

    def thrift_of(cluster: int) -> Thrift:
        found = Thrift(2, cluster)
        found.ask_for([0.0 if at == cluster else price for at, price in enumerate(least)])
        return found

    def work(fabric: Fabric) -> list[torch.Tensor]:
        model = models[fabric.cluster]
        model.fragmented.save_trips(thrift_of(fabric.cluster))
        fabric.begin_step(0)
        hidden, ids, weights, gradient = batch_of(fabric.cluster)
        output = model.model.layers[0].mlp.experts(hidden, ids, weights)
        output.backward(gradient)
        assert 0 < model.fragmented.statistics.dropped_pairs < ids.numel()
        return [output.detach(), hidden.grad, weights.grad]  # type: ignore[list-item]

    found = together(clusters, work)
    whole = build(kind).model.layers[0].mlp.experts
    owners = torch.tensor([0 if expert in LAYOUTS["scattered"][0] else 1 for expert in range(8)])
    for cluster, results in enumerate(found):
        hidden, ids, weights, gradient = batch_of(cluster)
        stays = ~thrift_of(cluster).left_out(owners[ids], weights, counts=False)
        kept = weights * stays
        kept = kept * (weights.sum(1, keepdim=True) / kept.sum(1, keepdim=True))
        output = whole(hidden, ids, kept)
        output.backward(gradient)
        for one, other in zip(results, (output.detach(), hidden.grad, weights.grad), strict=True):
            assert other is not None
            assert apart(one, other) < 1e-5
    for fabric in clusters:
        for name, own in models[fabric.cluster].model.layers[0].mlp.experts.named_parameters():
            held = LAYOUTS["scattered"][fabric.cluster]
            assert apart(own.grad, dict(whole.named_parameters())[name].grad[held]) < 1e-5
