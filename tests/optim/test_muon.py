"""Muon's update, checked against the SVD, against `torch.optim.Muon`, and for independence of summation order."""

from __future__ import annotations

import re
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from moe_fragment.models.fragment import fragment
from moe_fragment.optim.muon import (
    MuonAdamW,
    directions,
    orthogonalize,
    orthogonalize_reproducibly,
    parameter_group,
)
from moe_fragment.optim.muon_parameters import find_muon_matrices
from moe_fragment.placement import Placement
from tests.fabric.pair import fabrics
from tests.fleet.models import LAYERS, build

SHAPES = [(3, 20, 33), (1, 64, 64), (2, 129, 16), (1, 2, 700)]


def random_tensor(shape: tuple[int, ...], seed: int = 0) -> torch.Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


@pytest.mark.parametrize("method", [orthogonalize, orthogonalize_reproducibly])
@pytest.mark.parametrize("shape", SHAPES)
def test_singular_values_come_near_one(method: Any, shape: tuple[int, int, int]) -> None:
    matrices = random_tensor(shape) * 1e-3
    actual = method(matrices).double()
    u, values, vt = torch.linalg.svd(matrices.double(), full_matrices=False)
    assert torch.linalg.svdvals(actual).max() < 1.25
    assert torch.linalg.svdvals(actual)[values > 0.1 * values.max()].min() > 0.65
    inside = u.mT @ actual @ vt.mT  # the same singular vectors: diagonal
    assert (inside - torch.diag_embed(inside.diagonal(dim1=1, dim2=2))).abs().max() < 1e-3


@pytest.mark.parametrize("shape", SHAPES)
def test_reproducible_variant_matches_the_fast_one(shape: tuple[int, int, int]) -> None:
    matrices = random_tensor(shape)
    assert torch.allclose(orthogonalize(matrices), orthogonalize_reproducibly(matrices).float(), atol=1e-4)


@pytest.mark.parametrize("shape", [*SHAPES, (1, 300, 1000)])
@pytest.mark.parametrize("spread", [0.0, 6.0])
def test_reproducible_variant_ignores_summation_order(shape: tuple[int, int, int], spread: float) -> None:
    """Permuting rows and columns changes the summation order."""
    matrices = random_tensor(shape) * torch.exp(spread * random_tensor(shape, 1))
    rows, columns = (torch.randperm(size, generator=torch.Generator().manual_seed(2)) for size in shape[1:])
    shuffled = matrices[:, rows][:, :, columns]
    assert torch.equal(
        orthogonalize_reproducibly(shuffled), orthogonalize_reproducibly(matrices)[:, rows][:, :, columns]
    )
    assert not torch.equal(orthogonalize(shuffled), orthogonalize(matrices)[:, rows][:, :, columns])


@pytest.mark.parametrize("method", [orthogonalize, orthogonalize_reproducibly])
def test_zero_gradient_stays_zero(method: Any) -> None:
    """An expert that has never received a token has a zero gradient."""
    assert not method(torch.zeros(2, 5, 7)).any()
    assert method(torch.full((1, 5, 7), 1e-30)).isfinite().all()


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
        gradient.copy_(directions(gradient[None])[0])
        torch_muon.step()
        our_muon.step()
    moved = theirs.detach() - weights
    assert (ours.detach() - theirs.detach()).norm() < 0.02 * moved.norm()


def test_other_groups_match_adamw() -> None:
    weights = random_tensor((6, 5))
    reference, non_muon, matrix = (torch.nn.Parameter(weights.clone()) for _ in range(3))
    options = {"lr": 0.1, "betas": (0.8, 0.9), "eps": 1e-6}
    adamw = torch.optim.AdamW([parameter_group([reference], 0.1, muon=False)], **options)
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
    actual = find_muon_matrices(torch.nn.Module(), fragmented)[name].view(stack.detach().flatten())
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
