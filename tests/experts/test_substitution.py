"""Routers replace low-value remote experts with the next best ones."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from moe_fragment.experts.token_dropping import TokenDropper
from moe_fragment.fabric import OK, Fabric
from moe_fragment.models.activation_checkpointing import recompute_layers
from moe_fragment.models.router import routers
from tests.experts.test_cross_cluster import LAYOUTS, fragments, loss_of, tokens_of
from tests.fabric.pair import together
from tests.fleet.models import build


def best(choice: Sequence[float], among: set[int], top_k: int) -> list[int]:
    return sorted(among, key=lambda expert: -choice[expert])[:top_k]


def reference_choice(
    choice: Sequence[float],
    scores: Sequence[float],
    owner: Sequence[int],
    thresholds: Sequence[float],
    local: int,
    k: int,
) -> tuple[set[int], set[int]]:
    """Return one token's experts after rerouting, and the remote clusters that it would use without it."""
    free = best(choice, {*range(len(owner))}, k)
    dispatches = {owner[expert] for expert in free} - {local}
    used = {local} | dispatches

    def score(used: set[int]) -> float:
        return sum(scores[e] for e in best(choice, {e for e, at in enumerate(owner) if at in used}, k))

    for cluster in sorted(dispatches, key=lambda at: -score(used - {at})):
        if max(0.0, 1 - score(used - {cluster}) / score(used)) < thresholds[cluster]:
            used = used - {cluster}
    if used == {local} | dispatches:
        return {*free}, dispatches
    return {*best(choice, {e for e, at in enumerate(owner) if at in used}, k)}, dispatches


def reference_router(
    thresholds: Sequence[float], owner: Sequence[int], local: int
) -> Callable[..., torch.Tensor]:
    """Return a router selection function that applies `reference_choice` to each token."""

    def choose(select: Any, choice_TE: torch.Tensor, scores_TE: torch.Tensor) -> torch.Tensor:
        k = select(choice_TE).shape[1]
        actual = [
            sorted(reference_choice(choice, scores, owner, thresholds, local, k)[0])
            for choice, scores in zip(choice_TE.tolist(), scores_TE.tolist(), strict=True)
        ]
        return torch.tensor(actual)

    return choose


@given(st.integers(0, 2**16), st.integers(2, 5), st.integers(1, 3), st.booleans())
def test_tokens_take_the_next_best_experts(seed: int, clusters: int, top_k: int, is_biased: bool) -> None:
    generator = torch.Generator().manual_seed(seed)
    local = seed % clusters
    owner = torch.cat([torch.randint(clusters, (9,), generator=generator), torch.full((3,), local)])
    scores = torch.rand(30, 12, generator=generator, dtype=torch.float64)
    choice = scores + is_biased * torch.randn(12, generator=generator)
    thresholds = (torch.rand(clusters, generator=generator) / 2).tolist()
    thresholds[local] = 0.0
    dropper = TokenDropper(clusters, local)

    def select(one: torch.Tensor) -> torch.Tensor:
        return one.topk(top_k).indices

    dropper.set_thresholds([0.0] * clusters)
    assert torch.equal(dropper.choose(select, choice, scores, owner, counts=False), select(choice))
    dropper.set_thresholds(thresholds)
    actual = dropper.choose(select, choice, scores, owner, counts=True)
    dispatches = 0
    for token in range(30):
        expected, free = reference_choice(
            choice[token].tolist(), scores[token].tolist(), owner.tolist(), thresholds, local, top_k
        )
        dispatches += len(free)
        assert {*actual[token].tolist()} == expected
        assert len(expected) == top_k
    assert int(dropper.histogram().sum()) == dispatches


def preferring(bias_E: torch.Tensor, preferred: Sequence[int]) -> Callable[..., torch.Tensor]:
    """Return the selection function of a sigmoid router that adds 1 to the preferred experts' logits."""

    def choose(_select: Any, _choice_TE: torch.Tensor, scores_TE: torch.Tensor) -> torch.Tensor:
        logits_TE = scores_TE.detach().logit()
        logits_TE[:, list(preferred)] += 1
        return (logits_TE.sigmoid() + bias_E).topk(2).indices

    return choose


@pytest.mark.parametrize("is_recomputed", [False, True])
@pytest.mark.parametrize(
    ("layout", "way"), [("scattered", "rerouted"), ("thirds", "rerouted"), ("thirds", "locality bias")]
)
@pytest.mark.slow
def test_matches_single_process_with_same_routing(layout: str, way: str, is_recomputed: bool) -> None:
    """Losses and gradients match, and evaluation is not rerouted."""
    held = LAYOUTS[layout]
    clusters, models = fragments("fragment", layout)
    thresholds = [0.05, 0.1, 0.15][: len(held)]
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
        if way == "rerouted":
            dropper = TokenDropper(len(held), fabric.cluster)
            dropper.set_thresholds(
                [0.0 if at == fabric.cluster else price for at, price in enumerate(thresholds)]
            )
            model.fragmented.enable_token_dropping(dropper)
        else:
            model.fragmented.set_locality_bias(1.0)
        fabric.begin_step(0)
        _, loss = loss_of(model, tokens_of(fabric.cluster))
        loss.backward()
        statistics = model.fragmented.statistics.drain()
        assert statistics.dropped_pairs == 0
        model.eval()
        with torch.no_grad():
            free = loss_of(model, tokens_of(fabric.cluster))[1]
        assert fabric.vote(OK, []).outcome == OK
        return float(loss.detach()), float(free), statistics.remote_rows

    actual = together(clusters, work)
    whole = prepare(build("fragment"))
    for cluster, (loss, free, rows) in enumerate(actual):
        cluster_thresholds = [0.0 if at == cluster else price for at, price in enumerate(thresholds)]
        tokens = tokens_of(cluster)
        for router in routers(whole):
            router.reroute = (
                reference_router(cluster_thresholds, owner, cluster)
                if way == "rerouted"
                else preferring(bias, held[cluster])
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
