"""Pipeline partitions: DeepSpeed's methods, measured and manual partitions, and unsupported models."""

from __future__ import annotations

import itertools
from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from moe_fragment.backends.deepspeed.pipeline.stages import (
    StageRange,
    copy_layer,
    pipeline_layers,
    prune_to_stage,
    run,
)
from moe_fragment.placement import Placement
from moe_fragment.schema import ConfigError
from tests.fleet.models import VOCABULARY, build


@pytest.fixture(autouse=True)
def local_rank(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LOCAL_RANK", "0")


def config(stages: int, partition: Any) -> dict[str, Any]:
    return {"pipeline": {"stages": stages, "partition": partition}}


@pytest.mark.parametrize(
    ("kind", "tied"),
    [*itertools.product(["qwen3", "mixtral", "fragment", "latent"], [False, True]), ("nemotron", False)],
)
@pytest.mark.slow
def test_stages_in_sequence_match_the_model(kind: str, tied: bool) -> None:
    """Every three-stage partition gives identical logits, keeps names and duplicates only tied weights."""
    whole = build(kind, tie_word_embeddings=tied, num_hidden_layers=3).eval()
    tokens = torch.randint(0, VOCABULARY, (2, 7), generator=torch.Generator().manual_seed(0))
    mask = torch.ones_like(tokens)
    mask[0, :3] = 0
    count = len(pipeline_layers(whole))
    names = dict(whole.named_parameters())
    with torch.no_grad():
        expected = whole(input_ids=tokens, attention_mask=mask, use_cache=False).logits
        for low, high in itertools.combinations(range(1, count), 2):
            bounds, hidden, held = [0, low, high, count], tokens, []
            for number in range(3):
                model = build(kind, tie_word_embeddings=tied, num_hidden_layers=3).eval()
                prune_to_stage(model, stage := StageRange.of(bounds, number))
                hidden, _ = run(model, stage, hidden, attention_mask=mask)
                held += [name for name, _ in model.named_parameters()]
            assert torch.equal(hidden, expected), bounds
            twice = ["model.embed_tokens.weight"] if tied else []
            assert sorted(held) == sorted([*names, *twice])


def test_methods_match_deepspeed() -> None:
    """Compare with `PipelineModule._partition_layers` on the same layers."""
    from types import SimpleNamespace

    from deepspeed.pipe import PipelineModule

    from moe_fragment.backends.deepspeed.pipeline.partition import partition

    model = build("fragment", num_hidden_layers=5, first_k_dense=2)
    for method, stages in itertools.product(("uniform", "parameters", "type:DecoderLayer"), (2, 3)):
        theirs: Any = SimpleNamespace(
            num_stages=stages,
            global_rank=1,
            _topo=SimpleNamespace(get_coord=lambda _: SimpleNamespace(pipe=0)),
            _layer_specs=[piece.module for piece in pipeline_layers(model)],
            _set_bounds=lambda **_: None,
        )
        theirs._count_layer_params = lambda theirs=theirs: PipelineModule._count_layer_params(theirs)
        theirs._find_layer_type = lambda name, theirs=theirs: PipelineModule._find_layer_type(theirs, name)
        PipelineModule._partition_layers(theirs, method=method)
        assert partition(model, config(stages, method)) == list(theirs.parts), method
    assert partition(model, config(3, [1, 5, 2])) == [0, 1, 6, 8]


def test_a_model_of_another_shape_is_refused() -> None:
    model = build("qwen3")
    model.model.add_module("vision_tower", torch.nn.Linear(1, 1))
    with pytest.raises(
        ConfigError, match="Qwen3MoeForCausalLM cannot be split into pipeline stages: it has vision_tower"
    ):
        pipeline_layers(model)


COSTS = st.lists(st.tuples(st.floats(0.1, 10), st.floats(0, 10), st.floats(0, 10)), min_size=3, max_size=7)


@given(first=COSTS, second=COSTS, stages=st.integers(2, 3), micro_batches=st.integers(1, 4))
def test_balance_matches_exhaustive_search(first: Any, second: Any, stages: int, micro_batches: int) -> None:
    """The result needs the least memory among the partitions within 3 % of the fastest."""
    from moe_fragment.backends.deepspeed.pipeline.layer_costs import Cost, balance

    count = min(len(first), len(second))
    costs = [[Cost(*row) for row in rows[:count]] for rows in (first, second)]

    def worst(bounds: tuple[int, ...], weigh: Any) -> float:
        return max(
            sum(weigh(cost, stage) for cost in rows[bounds[stage] : bounds[stage + 1]])
            for rows in costs
            for stage in range(stages)
        )

    def seconds(bounds: tuple[int, ...]) -> float:
        return worst(bounds, lambda cost, _: cost.seconds)

    def size(bounds: tuple[int, ...]) -> float:
        return worst(
            bounds,
            lambda cost, stage: cost.state_bytes + min(stages - stage, micro_batches) * cost.activation_bytes,
        )

    candidates = [(0, *inner, count) for inner in itertools.combinations(range(1, count), stages - 1)]
    fastest = min(map(seconds, candidates))
    good = [bounds for bounds in candidates if seconds(bounds) <= 1.03 * fastest * (1 + 1e-12)]
    chosen = tuple(balance(costs, stages, micro_batches))
    assert chosen in candidates
    assert seconds(chosen) <= 1.03 * fastest * (1 + 1e-9)
    assert size(chosen) <= min(map(size, good)) * (1 + 1e-9)


@pytest.mark.parametrize("tied", [False, True])
def test_costs_are_measured_on_copies(tied: bool) -> None:
    """The model is unchanged, remote experts cost no memory, and activation checkpointing saves memory."""
    from moe_fragment.backends.deepspeed.pipeline.layer_costs import measure_costs
    from moe_fragment.models.activation_checkpointing import recompute_layers

    model = build("fragment", tie_word_embeddings=tied)
    before = {name: parameter.clone() for name, parameter in model.named_parameters()}
    layers = {layer: [[0, 1], [2, 3, 4, 5, 6, 7]] for layer in range(2)}
    placement = Placement(clusters=("ada", "bob"), num_experts=8, layers=layers)
    ada, bob = (measure_costs(model, {}, placement, cluster, width=1, sample=(2, 32)) for cluster in range(2))
    assert all(cost.seconds > 0 for cost in ada)
    assert ada[1].state_bytes < bob[1].state_bytes
    assert (ada[0].state_bytes, ada[4].state_bytes) == (bob[0].state_bytes, bob[4].state_bytes)
    experts = 3 * 24 * 32
    assert bob[1].state_bytes - ada[1].state_bytes == pytest.approx(4 * experts * 20)
    recompute_layers(model)
    less = measure_costs(model, {}, placement, 0, width=1, sample=(2, 32))
    assert less[1].activation_bytes < ada[1].activation_bytes
    assert dict(model.named_parameters()).keys() == before.keys()
    assert all(torch.equal(parameter, before[name]) for name, parameter in model.named_parameters())
    assert all(parameter.grad is None for parameter in model.parameters())


def test_each_layer_is_measured_with_its_own_checkpointing() -> None:
    from moe_fragment.backends.deepspeed.pipeline.layer_costs import measure_costs
    from moe_fragment.models.activation_checkpointing import recompute_layers

    model = build("fragment")
    placement = Placement(
        clusters=("ada",), num_experts=8, layers={layer: [list(range(8))] for layer in range(2)}
    )
    plain = measure_costs(model, {}, placement, 0, width=1, sample=(2, 32))[2]
    recompute_layers(model, 0.5)
    whole, selective = measure_costs(model, {}, placement, 0, width=1, sample=(2, 32))[1:3]
    assert whole.activation_bytes < selective.activation_bytes < plain.activation_bytes


@pytest.mark.slow
def test_copying_a_layer_leaves_the_model_intact() -> None:
    model = build("qwen3")
    copy, stage = copy_layer(model, 1)
    assert (stage.is_first, stage.is_last) == (False, False)
    assert [name for name, _ in copy.model.layers.named_children()] == ["0"]
    assert len(model.model.layers) == 2


def test_shipped_configurations_name_a_method() -> None:
    from moe_fragment.settings.deepspeed import METHODS, load_deepspeed_config, partition_method

    for path in Path(__file__).parents[4].glob("ds_configs/pipeline*.json"):
        assert partition_method(load_deepspeed_config(path)) in METHODS
