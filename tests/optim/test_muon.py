"""Muon's rule: against singular values, torch's own for one matrix, and itself in another order of sums."""

from __future__ import annotations

import re
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from moe_fragment.models.fragment import fragment
from moe_fragment.optim.muon import MuonAdamW, directions, orthogonal, orthogonal_alike, parameter_group
from moe_fragment.optim.muon_parameters import matrices_of
from moe_fragment.placement import Placement
from tests.fabric.pair import fabrics
from tests.fleet.models import LAYERS, build

SHAPES = [(3, 20, 33), (1, 64, 64), (2, 129, 16), (1, 2, 700)]


def drawn(shape: tuple[int, ...], seed: int = 0) -> torch.Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


@pytest.mark.parametrize("orthogonalise", [orthogonal, orthogonal_alike])
@pytest.mark.parametrize("shape", SHAPES)
def test_singular_values_come_near_one(orthogonalise: Any, shape: tuple[int, int, int]) -> None:
    matrices = drawn(shape) * 1e-3
    found = orthogonalise(matrices).double()
    u, values, vt = torch.linalg.svd(matrices.double(), full_matrices=False)
    assert torch.linalg.svdvals(found).max() < 1.25
    assert torch.linalg.svdvals(found)[values > 0.1 * values.max()].min() > 0.65
    inside = u.mT @ found @ vt.mT  # the same singular vectors: diagonal
    assert (inside - torch.diag_embed(inside.diagonal(dim1=1, dim2=2))).abs().max() < 1e-3


@pytest.mark.parametrize("shape", SHAPES)
def test_both_ways_agree(shape: tuple[int, int, int]) -> None:
    matrices = drawn(shape)
    assert torch.allclose(orthogonal(matrices), orthogonal_alike(matrices).float(), atol=1e-4)


@pytest.mark.parametrize("shape", [*SHAPES, (1, 300, 1000)])
@pytest.mark.parametrize("spread", [0.0, 6.0])
def test_no_order_of_sums_changes_a_bit(shape: tuple[int, int, int], spread: float) -> None:
    """Rows and columns in another order are summed in another order."""
    matrices = drawn(shape) * torch.exp(spread * drawn(shape, 1))
    rows, columns = (torch.randperm(size, generator=torch.Generator().manual_seed(2)) for size in shape[1:])
    shuffled = matrices[:, rows][:, :, columns]
    assert torch.equal(orthogonal_alike(shuffled), orthogonal_alike(matrices)[:, rows][:, :, columns])
    assert not torch.equal(orthogonal(shuffled), orthogonal(matrices)[:, rows][:, :, columns])


@pytest.mark.parametrize("orthogonalise", [orthogonal, orthogonal_alike])
def test_nothing_stays_nothing(orthogonalise: Any) -> None:
    """An expert that has never had a token."""
    assert not orthogonalise(torch.zeros(2, 5, 7)).any()
    assert orthogonalise(torch.full((1, 5, 7), 1e-30)).isfinite().all()


@pytest.mark.parametrize("options", [{}, {"momentum": 0.5}])
def test_moves_one_matrix_as_torch_does(options: dict[str, Any]) -> None:
    """`torch.optim.Muon` multiplies in bf16, hence the tolerance."""
    weights = drawn((24, 40))
    theirs, ours = (torch.nn.Parameter(weights.clone()) for _ in range(2))
    theirs_by = torch.optim.Muon(
        [theirs], lr=0.1, weight_decay=0.1, adjust_lr_fn="match_rms_adamw", **options
    )
    ours_by = MuonAdamW([parameter_group([ours], 0.1, turned=True)], lr=0.1, **options)
    for step in range(4):
        gradient = drawn((24, 40), step)
        theirs.grad, ours.grad = gradient.clone(), gradient
        ours_by.add_momentum(ours, gradient)
        gradient.copy_(directions(gradient[None])[0])
        theirs_by.step()
        ours_by.step()
    moved = theirs.detach() - weights
    assert (ours.detach() - theirs.detach()).norm() < 0.02 * moved.norm()


def test_the_rest_moves_as_under_adamw() -> None:
    weights = drawn((6, 5))
    alone, beside, turned = (torch.nn.Parameter(weights.clone()) for _ in range(3))
    options = {"lr": 0.1, "betas": (0.8, 0.9), "eps": 1e-6}
    adamw = torch.optim.AdamW([parameter_group([alone], 0.1, turned=False)], **options)
    muon = MuonAdamW(
        [parameter_group([turned], 0.1, turned=True), parameter_group([beside], 0.1, turned=False)], **options
    )
    for step in range(3):
        for parameter in (alone, beside, turned):
            parameter.grad = drawn((6, 5), step)
        muon.add_momentum(turned, turned.grad)
        adamw.step()
        muon.step()
    assert torch.equal(alone, beside)
    assert not torch.equal(alone, turned)
    assert len(muon.param_groups) == 2


def test_no_step_by_a_gradient_that_is_no_direction() -> None:
    """As DeepSpeed's own step would take it, in a loop of one's own under ZeRO."""
    weights = torch.nn.Parameter(drawn((6, 5)))
    muon = MuonAdamW([parameter_group([weights], 0.1, turned=True)], lr=0.1)
    weights.grad = drawn((6, 5), 1)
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
    """However a family has put them together."""
    gate, up = drawn((4, 6)), drawn((4, 6), 1)
    fused = torch.cat([gate, up]) if concatenated else torch.stack([gate, up], 1).flatten(0, 1)
    stack = torch.nn.Parameter((fused.T if transposed else fused)[None].contiguous())
    module = SimpleNamespace(is_transposed=transposed, is_concatenated=concatenated)
    name = "model.layers.3.mlp.experts.gate_up_proj"
    fragmented: Any = SimpleNamespace(
        layers=(), stacked=lambda: [(name, SimpleNamespace(module=module), stack)]
    )
    found = matrices_of(torch.nn.Module(), fragmented)[name].view(stack.detach().flatten())
    assert torch.equal(found.mT if transposed else found, torch.stack([gate, up]))


@pytest.mark.parametrize("kind", ["qwen3", "mixtral", "glm4", "fragment"])
def test_which_parameters_are_matrices(kind: str) -> None:
    """Projections; neither embedding, head and norms nor routers."""
    placement = Placement(
        clusters=("ada", "bob"),
        num_experts=8,
        layers=dict.fromkeys(range(LAYERS), ((0, 5), (1, 2, 3, 4, 6, 7))),
    )
    model = fragment(build(kind), placement, fabrics(2)[0])
    found = matrices_of(model, model.fragmented)
    assert set(found) == {
        name for name, _ in model.named_parameters() if re.search(r"_proj(\.weight)?$", name)
    }
    assert len(found) >= 6 * LAYERS
