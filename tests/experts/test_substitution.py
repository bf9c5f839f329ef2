"""Routers that choose other experts instead of trips that are not worth it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from moe_fragment.experts.token_dropping import Thrift
from moe_fragment.fabric import OK, Fabric
from moe_fragment.models.activation_checkpointing import recompute_layers
from moe_fragment.models.router import routers
from tests.experts.test_cross_cluster import LAYOUTS, fragments, loss_of, tokens_of
from tests.fabric.pair import together
from tests.fleet.models import build


def best(choice: Sequence[float], among: set[int], top_k: int) -> list[int]:
    return sorted(among, key=lambda expert: -choice[expert])[:top_k]


def by_the_book(
    choice: Sequence[float],
    scores: Sequence[float],
    owner: Sequence[int],
    least: Sequence[float],
    own: int,
    k: int,
) -> tuple[set[int], set[int]]:
    """Experts of one token, and the clusters it would go to if trips cost nothing."""
    free = best(choice, {*range(len(owner))}, k)
    trips = {owner[expert] for expert in free} - {own}
    goes = {own} | trips

    def score(goes: set[int]) -> float:
        return sum(scores[e] for e in best(choice, {e for e, at in enumerate(owner) if at in goes}, k))

    for cluster in sorted(trips, key=lambda at: -score(goes - {at})):
        if max(0.0, 1 - score(goes - {cluster}) / score(goes)) < least[cluster]:
            goes = goes - {cluster}
    if goes == {own} | trips:
        return {*free}, trips
    return {*best(choice, {e for e, at in enumerate(owner) if at in goes}, k)}, trips


def rule(least: Sequence[float], owner: Sequence[int], own: int) -> Callable[..., torch.Tensor]:
    """The same for a router."""

    def choose(freely: Any, choice_TE: torch.Tensor, scores_TE: torch.Tensor) -> torch.Tensor:
        k = freely(choice_TE).shape[1]
        found = [
            sorted(by_the_book(choice, scores, owner, least, own, k)[0])
            for choice, scores in zip(choice_TE.tolist(), scores_TE.tolist(), strict=True)
        ]
        return torch.tensor(found)

    return choose


@given(st.integers(0, 2**16), st.integers(2, 5), st.integers(1, 3), st.booleans())
def test_tokens_take_the_next_best_experts(seed: int, clusters: int, top_k: int, is_biased: bool) -> None:
    generator = torch.Generator().manual_seed(seed)
    own = seed % clusters
    owner = torch.cat([torch.randint(clusters, (9,), generator=generator), torch.full((3,), own)])
    scores = torch.rand(30, 12, generator=generator, dtype=torch.float64)
    choice = scores + is_biased * torch.randn(12, generator=generator)
    least = (torch.rand(clusters, generator=generator) / 2).tolist()
    least[own] = 0.0
    thrift = Thrift(clusters, own)

    def freely(one: torch.Tensor) -> torch.Tensor:
        return one.topk(top_k).indices

    thrift.ask_for([0.0] * clusters)
    assert torch.equal(thrift.choose(freely, choice, scores, owner, counts=False), freely(choice))
    thrift.ask_for(least)
    found = thrift.choose(freely, choice, scores, owner, counts=True)
    trips = 0
    for token in range(30):
        expected, free = by_the_book(
            choice[token].tolist(), scores[token].tolist(), owner.tolist(), least, own, top_k
        )
        trips += len(free)
        assert {*found[token].tolist()} == expected
        assert len(expected) == top_k
    assert int(thrift.worths().sum()) == trips


def preferring(bias_E: torch.Tensor, preferred: Sequence[int]) -> Callable[..., torch.Tensor]:
    """A sigmoid router's choice where some experts' logits are raised by 1."""

    def choose(_freely: Any, _choice_TE: torch.Tensor, scores_TE: torch.Tensor) -> torch.Tensor:
        logits_TE = scores_TE.detach().logit()
        logits_TE[:, list(preferred)] += 1
        return (logits_TE.sigmoid() + bias_E).topk(2).indices

    return choose


@pytest.mark.parametrize("is_recomputed", [False, True])
@pytest.mark.parametrize(
    ("layout", "way"), [("scattered", "thrifty"), ("thirds", "thrifty"), ("thirds", "at home")]
)
def test_same_as_one_process_that_chooses_so(layout: str, way: str, is_recomputed: bool) -> None:
    """Losses and gradients; evaluation is free."""
    held = LAYOUTS[layout]
    clusters, models = fragments("fragment", layout)
    least = [0.05, 0.1, 0.15][: len(held)]
    owner = [next(at for at, experts in enumerate(held) if expert in experts) for expert in range(8)]
    bias = torch.randn(8, generator=torch.Generator().manual_seed(0)) / 10

    def prepare(model: Any) -> Any:
        for router in routers(model):
            router.e_score_correction_bias.copy_(bias)
        if is_recomputed:
            recompute_layers(model)
        return model

    def work(fabric: Fabric) -> tuple[float, float, int]:
        model = prepare(models[fabric.cluster])
        if way == "thrifty":
            thrift = Thrift(len(held), fabric.cluster)
            thrift.ask_for([0.0 if at == fabric.cluster else price for at, price in enumerate(least)])
            model.fragmented.save_trips(thrift)
        else:
            model.fragmented.prefer_home(1.0)
        fabric.begin_step(0)
        _, loss = loss_of(model, tokens_of(fabric.cluster))
        loss.backward()
        statistics = model.fragmented.statistics.drain()
        assert statistics.dropped_pairs == 0
        model.eval()
        with torch.no_grad():
            free = loss_of(model, tokens_of(fabric.cluster))[1]
        assert fabric.verdict(OK, []).outcome == OK
        return float(loss.detach()), float(free), statistics.remote_rows

    found = together(clusters, work)
    whole = prepare(build("fragment"))
    for cluster, (loss, free, rows) in enumerate(found):
        own_least = [0.0 if at == cluster else price for at, price in enumerate(least)]
        tokens = tokens_of(cluster)
        for router in routers(whole):
            router.thrifty = (
                rule(own_least, owner, cluster) if way == "thrifty" else preferring(bias, held[cluster])
            )
        expected = loss_of(whole.train(), tokens)[1]
        expected.backward()
        assert loss == pytest.approx(float(expected.detach()), rel=1e-5)
        with torch.no_grad():
            assert free == pytest.approx(float(loss_of(whole.eval(), tokens)[1]), rel=1e-5)
        assert loss != pytest.approx(free, rel=1e-4)
        assert 0 < rows < tokens.numel() * 2 * (len(held) - 1)
    for name, parameter in whole.named_parameters():
        total = torch.zeros_like(parameter, dtype=torch.float64)
        for model in models.values():
            ids = model.fragmented.expert_ids(name)
            gradient = dict(model.named_parameters())[name].grad
            if gradient is not None:
                total[slice(None) if ids is None else list(ids)] += gradient.double()
        assert (total - parameter.grad.double()).norm() < 5e-6 * parameter.grad.double().norm(), name
