"""Muon's update, checked against `torch.optim.Muon`, and its stacks of matrices."""

from __future__ import annotations

import re
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import torch

from moe_fragment.models.fragment import fragment
from moe_fragment.optim.adamw import AdamW
from moe_fragment.optim.muon import MuonAdamW, parameter_group, replace_with_updates
from moe_fragment.optim.muon_parameters import MatrixLayout, find_muon_matrices
from moe_fragment.optim.newton_schulz import orthogonalize
from moe_fragment.placement import Placement
from tests.fabric.pair import fabrics
from tests.fleet.models import LAYERS, build


def random_tensor(shape: tuple[int, ...], seed: int = 0) -> torch.Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


@pytest.mark.parametrize(("limit", "stacks"), [(10_000, [21, 2]), (200, [8, 8, 5, 2]), (1, [1] * 23)])
def test_matrices_of_one_shape_form_stacks_of_bounded_size(limit: int, stacks: list[int]) -> None:
    """Fused, interleaved and tall matrices of 4 x 6 elements share stacks."""
    kinds = [(8, (2, 4, 6), 0), (2, (1, 5, 5), 0), (1, (1, 6, 4), 0), (2, (4, 6, 2), 2)]
    views = [MatrixLayout(shape, dim).view(random_tensor((count, *shape))) for count, shape, dim in kinds]
    matrices = [matrix for view in views for fused in view for matrix in fused]
    expected = [orthogonalize(matrix[None])[0] * 0.2 * max(matrix.shape) ** 0.5 for matrix in matrices]
    with (
        mock.patch("moe_fragment.optim.muon.muon_stack", return_value=limit),
        mock.patch("moe_fragment.optim.muon.orthogonalize", wraps=orthogonalize) as method,
    ):
        replace_with_updates(views, torch.float32)
    assert sorted((len(call.args[0]) for call in method.call_args_list), reverse=True) == stacks
    torch.testing.assert_close(matrices, expected, rtol=0, atol=1e-5)


@pytest.mark.parametrize("options", [{}, {"momentum": 0.5}])
def test_matches_torch_muon(options: dict[str, Any]) -> None:
    """`torch.optim.Muon` multiplies in bf16, hence the tolerance."""
    weights = random_tensor((24, 40))
    theirs, ours = (torch.nn.Parameter(weights.clone()) for _ in range(2))
    torch_muon = torch.optim.Muon(
        [theirs], lr=0.1, weight_decay=0.1, adjust_lr_fn="match_rms_adamw", **options
    )
    our_muon = MuonAdamW([parameter_group([ours], 0.1, muon=True)], lr=0.1, **options)
    for step in range(4):
        gradient = random_tensor((24, 40), step)
        theirs.grad, ours.grad = gradient.clone(), gradient
        our_muon.add_momentum(ours, gradient)
        replace_with_updates([gradient[None, None]], torch.float32)
        torch_muon.step()
        our_muon.step()
    moved = theirs.detach() - weights
    assert (ours.detach() - theirs.detach()).norm() < 0.02 * moved.norm()


def test_other_groups_match_adamw() -> None:
    weights = random_tensor((6, 5))
    reference, non_muon, matrix = (torch.nn.Parameter(weights.clone()) for _ in range(3))
    options = {"lr": 0.1, "betas": (0.8, 0.9), "eps": 1e-6}
    adamw = AdamW([parameter_group([reference], 0.1, muon=False)], **options)
    muon = MuonAdamW(
        [parameter_group([matrix], 0.1, muon=True), parameter_group([non_muon], 0.1, muon=False)], **options
    )
    for step in range(3):
        for parameter in (reference, non_muon, matrix):
            parameter.grad = random_tensor((6, 5), step)
        muon.add_momentum(matrix, matrix.grad)
        adamw.step()
        muon.step()
    assert torch.equal(reference, non_muon)
    assert not torch.equal(reference, matrix)
    assert len(muon.param_groups) == 2


def test_unprepared_gradient_is_refused() -> None:
    """A custom loop under ZeRO would get here by calling DeepSpeed's step directly."""
    weights = torch.nn.Parameter(random_tensor((6, 5)))
    muon = MuonAdamW([parameter_group([weights], 0.1, muon=True)], lr=0.1)
    weights.grad = random_tensor((6, 5), 1)
    muon.add_momentum(weights, weights.grad)
    muon.step()
    before = weights.detach().clone()
    with pytest.raises(RuntimeError, match="Muon needs whole matrices"):
        muon.step()
    assert torch.equal(weights, before)


@pytest.mark.parametrize(
    ("transposed", "concatenated"), [(False, True), (False, False), (True, True), (True, False)]
)
def test_gate_and_up_projection_are_two_matrices(transposed: bool, concatenated: bool) -> None:
    gate, up = random_tensor((4, 6)), random_tensor((4, 6), 1)
    fused = torch.cat([gate, up]) if concatenated else torch.stack([gate, up], 1).flatten(0, 1)
    stack = torch.nn.Parameter((fused.T if transposed else fused)[None].contiguous())
    module = SimpleNamespace(is_transposed=transposed, is_concatenated=concatenated)
    name = "model.layers.3.mlp.experts.gate_up_proj"
    fragmented: Any = SimpleNamespace(
        layers=(), stacked=lambda: [(name, SimpleNamespace(module=module), stack)]
    )
    actual = find_muon_matrices(torch.nn.Module(), fragmented)[name].view(stack.detach())[0]
    assert torch.equal(actual.mT if transposed else actual, torch.stack([gate, up]))


@pytest.mark.parametrize("kind", ["qwen3", "mixtral", "glm4", "fragment"])
def test_which_parameters_are_matrices(kind: str) -> None:
    """Muon updates projections, but not the embedding, head, norms or routers."""
    placement = Placement(
        clusters=("ada", "bob"),
        num_experts=8,
        layers=dict.fromkeys(range(LAYERS), ((0, 5), (1, 2, 3, 4, 6, 7))),
    )
    model = fragment(build(kind), placement, fabrics(2)[0])
    actual = find_muon_matrices(model, model.fragmented)
    assert set(actual) == {
        name for name, _ in model.named_parameters() if re.search(r"_proj(\.weight)?$", name)
    }
    assert len(actual) >= 6 * LAYERS
