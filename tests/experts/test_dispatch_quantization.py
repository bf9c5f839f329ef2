"""Quantized dispatch matches a single process that applies the same quantization."""

from __future__ import annotations

from math import comb
from typing import Any

import pytest
import torch

from moe_fragment.checkpoint.progress import Progress
from moe_fragment.codecs import RowLayout, VectorLayout
from moe_fragment.experts.all_to_all import Exchange
from moe_fragment.fabric import OK, Fabric
from moe_fragment.models.fragment import fragment
from moe_fragment.placement import Placement
from moe_fragment.runtime.traffic_budget import TrafficBudget
from moe_fragment.settings.dispatch_quantization import DISPATCH_FORMATS, DispatchQuantization, RowFormats
from moe_fragment.settings.sections import ExpertsConfig
from tests.experts.test_cross_cluster import LAYOUTS, fragments
from tests.fabric.pair import NAMES, fabrics, together
from tests.fleet.harness import topology_of
from tests.fleet.models import HIDDEN, build

CPU = torch.device("cpu")
TOKENS = 24
TOP_K = 3


class Quantize(torch.autograd.Function):
    """Quantizes activations in one wire format and their gradients in another."""

    @staticmethod
    def forward(
        ctx: Any, rows: torch.Tensor, forward_layout: VectorLayout, backward_layout: VectorLayout
    ) -> torch.Tensor:
        ctx.backward_layout = backward_layout
        return forward_layout.unpack(forward_layout.start(rows).wait(), CPU)[0]

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> Any:
        return ctx.backward_layout.unpack(ctx.backward_layout.start(gradient).wait(), CPU)[0], None, None


def batch_of(cluster: int) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor, torch.Tensor]:
    """Return tokens, expert ids, routing weights and an output gradient."""
    generator = torch.Generator().manual_seed(cluster)
    weights, ids = torch.rand(TOKENS, 8, generator=generator).topk(TOP_K)
    hidden = torch.randn(TOKENS, HIDDEN, generator=generator)
    return (
        hidden.requires_grad_(),
        ids,
        weights.requires_grad_(),
        torch.randn(hidden.shape, generator=generator),
    )


def in_one_process(module: Any, cluster: int, formats: RowFormats) -> list[torch.Tensor]:
    """Return the reference output and gradients of a cluster's tokens from an unsharded layer."""
    hidden, ids, weights, gradient = batch_of(cluster)
    copied, summed = (VectorLayout(form, HIDDEN, torch.float32) for form in (formats.copied, formats.summed))
    total = torch.zeros(TOKENS, HIDDEN)
    for owner, experts in enumerate(LAYOUTS["scattered"]):
        held = weights * torch.isin(ids, torch.tensor(experts))
        if owner == cluster:
            total = total + module(hidden, ids, held)
        else:
            total = total + Quantize.apply(
                module(Quantize.apply(hidden, copied, summed), ids, held), summed, copied
            )
    total.backward(gradient)
    assert hidden.grad is not None
    assert weights.grad is not None
    return [total.detach(), hidden.grad, weights.grad]


def relative_error(one: torch.Tensor, other: torch.Tensor) -> float:
    return float((one - other).norm() / other.norm())


@pytest.mark.parametrize("level", DISPATCH_FORMATS)
def test_gradients_match_quantizing_single_process(level: DispatchQuantization) -> None:
    clusters, models = fragments("qwen3", "scattered", rows=DISPATCH_FORMATS[level])

    def work(fabric: Fabric) -> list[torch.Tensor]:
        fabric.begin_step(0)
        hidden, ids, weights, gradient = batch_of(fabric.cluster)
        output = models[fabric.cluster].model.layers[0].mlp.experts(hidden, ids, weights)
        output.backward(gradient)
        assert hidden.grad is not None
        assert weights.grad is not None
        return [output.detach(), hidden.grad, weights.grad]

    actual = together(clusters, work)
    whole = build("qwen3").model.layers[0].mlp.experts
    exact = build("qwen3").model.layers[0].mlp.experts
    for cluster, results in enumerate(actual):
        expected = in_one_process(whole, cluster, DISPATCH_FORMATS[level])
        unrounded = in_one_process(exact, cluster, DISPATCH_FORMATS["none"])
        for one, other, plain in zip(results, expected, unrounded, strict=True):
            assert relative_error(one, other) < 1e-5
            assert (
                relative_error(one, plain) < 1e-5
                if level == "none"
                else 1e-4 < relative_error(one, plain) < 0.2
            )
    for name, parameter in whole.named_parameters():
        for fabric in clusters:
            local = dict(models[fabric.cluster].model.layers[0].mlp.experts.named_parameters())[name]
            held = LAYOUTS["scattered"][fabric.cluster]
            assert relative_error(local.grad, parameter.grad[held]) < 1e-5


def test_evaluation_is_not_quantized() -> None:
    """The evaluation loss should measure the model, not the quantization."""
    outputs = []
    for level in ("none", "int4_int8"):
        clusters, models = fragments("qwen3", "scattered", rows=DISPATCH_FORMATS[level])

        def work(fabric: Fabric, models: dict[int, Any] = models) -> torch.Tensor:
            fabric.begin_step(0)
            hidden, ids, weights, _ = batch_of(fabric.cluster)
            return models[fabric.cluster].eval().model.layers[0].mlp.experts(hidden, ids, weights)

        outputs.append(together(clusters, work))
    assert all(map(torch.equal, *outputs, strict=True))


def test_non_finite_token_reaches_remote_gradients() -> None:
    """The commit vote can then detect it."""
    clusters, models = fragments("qwen3", "even", rows=DISPATCH_FORMATS["int4_int8"])

    def work(fabric: Fabric) -> bool:
        fabric.begin_step(0)
        hidden, ids, weights, gradient = batch_of(fabric.cluster)
        if fabric.cluster == 0:
            with torch.no_grad():
                hidden[3, 5] = torch.inf
            ids[3] = torch.tensor([4, 5, 6])
        experts = models[fabric.cluster].model.layers[0].mlp.experts
        experts(hidden, ids, weights).backward(gradient)
        return bool(experts.down_proj.grad.isfinite().all())

    assert together(clusters, work)[1] is False


def test_bytes_compared_with_per_expert_dispatch() -> None:
    """Two clusters, 64 experts of which each token chooses 8 at random, 2,048 channels in bf16; all four transfers.

    A flat exchange sends a row for each of the 4 that are elsewhere, with one id and weight.
    """
    width = 2048
    experts = 64
    top_k = 8
    vector = (width, torch.bfloat16)
    one_id = (1, torch.int16)
    weight = (1, torch.float32)
    ways = ((vector, one_id, weight), (vector,), (vector,), (vector, weight))
    flat = top_k / 2 * sum(RowLayout(columns).row_bytes for columns in ways)
    leaves = 1 - comb(experts // 2, top_k) / comb(experts, top_k)
    fewer = {}
    for level, formats in DISPATCH_FORMATS.items():
        exchange = Exchange(
            None,  # type: ignore[arg-type]
            width=width,
            top_k=top_k,
            dtype=torch.bfloat16,
            weights_dtype=torch.float32,
            formats=formats,
        )
        layouts = (
            exchange.dispatched,
            exchange.combined_rows,
            exchange.combined_gradients,
            exchange.dispatched_gradients,
        )
        fewer[level] = flat / (leaves * sum(layout.row_bytes for layout in layouts))
    assert fewer["none"] == pytest.approx(4, rel=0.005)
    assert fewer["int8_bf16"] >= 5.3
    assert fewer["int8"] >= 7.8
    assert fewer["int4_int8"] >= 10


@pytest.mark.slow
def test_quantization_with_traffic_budget_sends_a_twelfth() -> None:
    """Bytes are measured on the links, with int4 dispatch and a budget of 85 % of the unconstrained traffic."""
    tokens = 512
    width = 2048
    clusters = fabrics(2)
    placement = Placement(clusters=NAMES[:2], num_experts=64, layers={0: [[*range(32)], [*range(32, 64)]]})
    sizes = {"hidden_size": width, "num_hidden_layers": 1, "num_experts": 64, "num_experts_per_tok": 8}
    models = [
        fragment(
            build("fragment", moe_intermediate_size=4, **sizes),
            placement,
            fabric,
            rows=DISPATCH_FORMATS["int4_int8"],
        )
        for fabric in clusters
    ]

    def work(fabric: Fabric) -> float:
        model = models[fabric.cluster]
        budget = None
        hidden = 0.2 * torch.randn(1, tokens, width, generator=torch.Generator().manual_seed(fabric.cluster))
        for step in range(7):
            with fabric.commit_scope(step) as scope:
                fabric.meter.drain()
                if budget:
                    budget.begin()
                model.model.layers[0].mlp(hidden.requires_grad_())[0].sum().backward()
                sent = sum(fabric.meter.sent(("dispatch", "combine")).values())
                verdict = scope.vote(OK, budget.report() if budget else [sent])
            if budget:
                budget.update(verdict.ballots)
            else:
                limit = ExpertsConfig(traffic_budget=f"{0.85 * verdict.values_CV[0][0]:.0f} B")
                budget = TrafficBudget(limit, topology_of((1, 1)), fabric, model.fragmented, Progress())
        return sent

    flat = 2 * tokens * 4 * (4 * 2 * width + 10)
    assert 12 <= flat / sum(together(clusters, work)) < 12.5
