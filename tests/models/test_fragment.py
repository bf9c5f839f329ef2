"""`fragment` shards the experts, and refuses unsupported models and placements."""

from __future__ import annotations

import threading
from typing import Any

import pytest
import torch

from moe_fragment.experts import IMPLEMENTATION
from moe_fragment.fabric import Fabric
from moe_fragment.models.fragment import fragment
from moe_fragment.models.moe_layers import expert_layers
from moe_fragment.placement import Placement
from moe_fragment.schema import ConfigError
from tests.fabric.pair import fabrics
from tests.fleet.models import LAYERS, build

KINDS = ("qwen3", "mixtral", "fragment")
HELD = [[6, 1, 3], [7, 5, 4, 2, 0]]


@pytest.fixture
def fabric() -> Fabric:
    """Return the fabric of cluster bob. These tests never communicate."""
    return fabrics(2)[1]


def placed(**changes: Any) -> Placement:
    fields: dict[str, Any] = {
        "clusters": ("ada", "bob"),
        "num_experts": 8,
        "layers": dict.fromkeys(range(LAYERS), HELD),
    }
    return Placement(**{**fields, **changes})


@pytest.mark.parametrize("kind", KINDS)
def test_keeps_this_clusters_experts_in_packed_order(kind: str, fabric: Fabric) -> None:
    model, whole = build(kind), build(kind).state_dict()
    assert fragment(model, placed(), fabric) is model
    state = model.state_dict()
    assert state.keys() == whole.keys()
    for name, tensor in whole.items():
        ids = model.fragmented.expert_ids(name)
        assert torch.equal(state[name], tensor if ids is None else tensor[list(ids)]), name
    stacked = [name for name in whole if model.fragmented.expert_ids(name) is not None]
    assert len(stacked) == 2 * LAYERS
    for name in stacked:
        assert model.fragmented.expert_ids(name) == tuple(HELD[1])
        assert torch.equal(state[name], whole[name][HELD[1]])


@pytest.mark.parametrize("kind", KINDS)
def test_selects_cross_cluster_implementation(kind: str, fabric: Fabric) -> None:
    model = fragment(build(kind), placed(), fabric)
    for layer in model.fragmented.layers:
        assert layer.module.config._experts_implementation == IMPLEMENTATION
        assert layer.module.num_experts == len(HELD[1])
    assert all(parameter.requires_grad for parameter in model.parameters())


def test_a_model_that_does_not_take_the_implementation_is_refused(
    fabric: Fabric, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Transformers silently keeps the eager loop for a class in which it detects no experts."""
    model = build("qwen3")
    monkeypatch.setattr(type(model), "set_experts_implementation", lambda *_: None)
    with pytest.raises(
        ValueError, match="Qwen3MoeForCausalLM did not switch to the cross_cluster experts implementation"
    ):
        fragment(model, placed(), fabric)


def test_loads_are_compared_among_experts_that_the_same_tokens_can_choose(fabric: Fabric) -> None:
    """Under local routing, experts are grouped by the present clusters that hold them."""
    layers = {0: [[0, 1, 2, 3], [4, 5, 6, 7]], 1: [[0, 1, 2, 3, 4, 5], [4, 5, 6, 7]]}
    fragmented = fragment(build("qwen3"), placed(layers=layers), fabric).fragmented
    assert fragmented.competing_groups() == [None]
    fragmented.route_locally(True)

    def groups() -> set[tuple[tuple[int, ...], ...]]:
        return {
            tuple(tuple(among_E.nonzero().flatten().tolist()) for among_E in among_LE)
            for among_LE in fragmented.competing_groups()
        }

    assert groups() == {((0, 1, 2, 3), (0, 1, 2, 3)), ((), (4, 5)), ((4, 5, 6, 7), (6, 7))}
    fragmented.set_present_clusters((1,))
    assert groups() == {((4, 5, 6, 7), (4, 5, 6, 7))}
    fragmented.route_locally(False)
    (present_LE,) = fragmented.competing_groups()
    assert present_LE.sum(1).tolist() == [4, 4]


def test_a_cluster_without_experts_has_nothing_to_train_there(fabric: Fabric) -> None:
    layers = {layer: [list(range(8)), []] for layer in range(LAYERS)}
    model = fragment(build("mixtral"), placed(layers=layers), fabric)
    frozen = [name for name, parameter in model.named_parameters() if not parameter.requires_grad]
    assert len(frozen) == 2 * LAYERS
    assert all(".experts." in name for name in frozen)


def test_refuses_a_second_time(fabric: Fabric) -> None:
    model = fragment(build("qwen3"), placed(), fabric)
    with pytest.raises(ValueError, match="fragmented already"):
        fragment(model, placed(), fabric)


def test_an_optimizer_that_was_built_before_cannot_step(fabric: Fabric) -> None:
    """It would keep training the unsharded experts, which the model no longer uses."""
    model = build("qwen3")
    optimizer = torch.optim.AdamW(model.parameters())
    fragment(model, placed(), fabric)
    with pytest.raises(
        ValueError, match=r"AdamW was built before fragmenting and holds .*experts\.gate_up_proj"
    ):
        optimizer.step()
    torch.optim.AdamW(model.parameters()).step()


def test_does_not_break_tuple_construction_in_other_threads(fabric: Fabric) -> None:
    """Scanning all objects would reference partly built tuples, which CPython then cannot resize."""
    done, trouble = threading.Event(), []

    def make_tuples() -> None:
        while not done.is_set():
            try:
                tuple(number for number in range(2000))
            except SystemError as error:
                trouble.append(error)

    thread = threading.Thread(target=make_tuples)
    thread.start()
    fragment(build("qwen3"), placed(), fabric)
    done.set()
    thread.join()
    assert not trouble


def test_experts_that_are_more_than_their_projections_are_refused(fabric: Fabric) -> None:
    """Ergo normalizes each expert's output outside of the dispatched computation."""
    ergo = pytest.importorskip("transformers.models.ergo", reason="Ergo needs transformers 5.25")
    config = ergo.ErgoConfig(
        vocab_size=64,
        hidden_size=32,
        num_hidden_layers=2,
        num_attention_heads=4,
        num_key_value_heads=2,
        head_dim=8,
        intermediate_size=40,
        moe_intermediate_size=24,
        shared_intermediate_size=24,
        num_experts=8,
        num_experts_per_tok=2,
    )
    with pytest.raises(ValueError, match=r"experts of ErgoForCausalLM .* also have post_expert_norm\.weight"):
        fragment(ergo.ErgoForCausalLM(config), placed(layers={1: HELD}), fabric)


@pytest.mark.parametrize(
    ("placement", "message"),
    [
        (
            placed(clusters=("ada", "cyd")),
            r"for clusters \('ada', 'cyd'\), but the fleet has \('ada', 'bob'\)",
        ),
        (
            placed(num_experts=9, layers={layer: [[8, 6, 1, 3], HELD[1]] for layer in range(LAYERS)}),
            "has 9 experts per layer, .* has 8",
        ),
        (placed(layers={0: HELD}), "has no entry for MoE layer 1"),
        (placed(layers=dict.fromkeys(range(LAYERS + 1), HELD)), r"layers \[2\], which have no experts"),
    ],
    ids=["clusters", "experts", "missing layer", "extra layer"],
)
def test_refuses_a_placement_that_does_not_fit(placement: Placement, message: str, fabric: Fabric) -> None:
    model = build("qwen3")
    before = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    with pytest.raises(ValueError, match=message):
        fragment(model, placement, fabric)
    assert all(torch.equal(tensor, before[name]) for name, tensor in model.state_dict().items())
    assert not hasattr(model, "fragmented")


def test_a_model_without_experts_is_refused(fabric: Fabric) -> None:
    from transformers import LlamaConfig, LlamaForCausalLM

    config = LlamaConfig(
        vocab_size=8, hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=1
    )
    with pytest.raises(ConfigError, match="LlamaForCausalLM has no experts module"):
        expert_layers(LlamaForCausalLM(config))


def test_routing_is_counted_again_after_an_uncounted_pass_fails(fabric: Fabric) -> None:
    fragmented = fragment(build("qwen3"), placed(), fabric).fragmented
    with pytest.raises(MemoryError), fragmented.micro_batch(0, counted=False):
        raise MemoryError
    assert fragmented.counts
