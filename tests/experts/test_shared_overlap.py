"""Shared experts compute during the expert exchange."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from benchmarks.experts.families import compare
from moe_fragment.experts import cross_cluster
from moe_fragment.experts.shared_overlap import SHARED_LAST
from moe_fragment.fabric import OK, Fabric
from moe_fragment.models.activation_checkpointing import recompute_layers
from tests.experts.test_cross_cluster import fragments, loss_of, tokens_of
from tests.fabric.pair import together


def step(clusters: list[Fabric], models: dict[int, Any]) -> list[torch.Tensor]:
    """Run one step and return the first cluster's gradients."""

    def work(fabric: Fabric) -> None:
        fabric.begin_step(0)
        loss_of(models[fabric.cluster], tokens_of(fabric.cluster))[1].backward()
        assert fabric.vote(OK, []).outcome == OK

    together(clusters, work)
    return [parameter.grad for parameter in models[0].parameters()]


@pytest.mark.parametrize("kind", ["fragment", "glm4"])
def test_shared_experts_run_once_during_combine_with_identical_gradients(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    clusters, models = fragments(kind, "even")
    block, order = models[0].model.layers[0].mlp, []
    path = block.experts.dispatcher
    for name in ("token_combine", "combine_postprocess"):
        stage = getattr(path, name)
        setattr(path, name, lambda *given, name=name, stage=stage: order.append(name) or stage(*given))
    block.shared_experts.down_proj.register_forward_hook(lambda *_: order.append("shared"))
    actual = step(clusters, models)
    assert order == ["token_combine", "shared", "combine_postprocess"]
    monkeypatch.setattr(cross_cluster, "run_overlapped_work", lambda: None)
    assert all(map(torch.equal, actual, step(*fragments(kind, "even")), strict=True))


@pytest.mark.parametrize("kind", ["fragment", "glm4"])
def test_recomputation_adds_no_traffic(kind: str) -> None:
    sent = []
    for recomputes in (False, True):
        clusters, models = fragments(kind, "even")
        for model in models.values() if recomputes else ():
            recompute_layers(model)
        step(clusters, models)
        sent.append(clusters[0].meter.sent(("dispatch", "combine")))
    assert sent[0] == sent[1]


@pytest.mark.parametrize("family", SHARED_LAST)
def test_overlap_preserves_transformers_outputs(family: str) -> None:
    assert compare(family).equal
