"""A recipe trains on quantized experts as it does on their dequantized values, in every layout and after restarts."""

from functools import cache
from itertools import chain

import pytest
import torch

from moe_fragment.observe import RunLog
from tests.fleet.finetuning import LORA, finetune_recipe
from tests.fleet.quantized import save_twins
from tests.fleet.train import test_dpo, test_lora
from tests.fleet.train.test_lora import ATTENTION_ONLY, EXPERT_PARALLEL, cases, reference_losses
from tests.train.runs import losses_of, run_on, state_of, train, train_to

FROZEN = {"freeze": ["experts"]}
GPT_OSS = {**LORA, "attention": "eager"}
REPLICAS = {"exchange": "replicas", "replica_quantization": "none", "replica_refresh_every": 1}
LAYOUTS = {
    **{name: options for name, options in test_lora.LAYOUTS.items() if name != "weight-exchange"},
    "frozen": {"model": FROZEN},
    "frozen-zero3": {"model": FROZEN, "zero": "zero3-fp32"},
    "zero3-expert-parallel": {"zero": "zero3-fp32", "sections": EXPERT_PARALLEL},
    "tensor-parallel": test_dpo.LAYOUTS["tensor-parallel"],
    "replicas-attention-only": {"model": ATTENTION_ONLY, "sections": {"experts": {"exchange": "replicas"}}},
    "int8": {"quantization": "int8"},
    "native": {"quantization": "native", "model": GPT_OSS},
    "native-zero3": {"quantization": "native", "model": GPT_OSS, "zero": "zero3-fp32"},
}
FLEET_ONLY = {
    "replicas-diloco": {"sections": {"experts": REPLICAS, "sync": {"strategy": "diloco", "every": 2}}},
    "replicas-native": {"quantization": "native", "model": GPT_OSS, "sections": {"experts": REPLICAS}},
    "cross-cluster-pipeline": {"sections": {"cross_cluster_pipeline": {}}},
    "cross-cluster-pipeline-attention-only": {
        "model": ATTENTION_ONLY,
        "sections": {"cross_cluster_pipeline": {}},
    },
    "muon": {"optimizer": "muon"},
}
"""Cases that the plain PyTorch loop does not reproduce."""
slow = pytest.mark.slow


@pytest.fixture(scope="module")
def twins(tmp_path_factory):
    return cache(lambda quantization: save_twins(tmp_path_factory.mktemp(quantization), quantization))


@pytest.fixture
def recipes(twins, tmp_path):
    """Returns a function that makes a recipe with quantized experts, and the same one with their values."""

    def make(quantization="int4", model=LORA, name="run", **options):
        base, twin = twins(quantization)
        options = {"gradient_accumulation_steps": 2, "learning_rate": 3e-3, **options}
        settings = {**model, "expert_quantization": quantization}
        quantized = finetune_recipe(tmp_path, base, settings, name=name, **options)
        dequantized = finetune_recipe(tmp_path, twin, model, name="dequantized", **options)
        if "cross_cluster_pipeline" in quantized:
            del quantized["placement"], dequantized["placement"]
        return quantized, dequantized

    return make


@pytest.mark.parametrize("layout", cases(LAYOUTS, "expert-parallel"))
def test_losses_match_one_process_with_dequantized_experts(fleets, tmp_path, recipes, layout):
    quantized, dequantized = recipes(**LAYOUTS[layout])
    fleet = fleets(2, 2, stages=2) if layout == "pipeline" else fleets(2, 1)
    fleet.run(train, quantized)
    assert losses_of(tmp_path, quantized) == pytest.approx(reference_losses(dequantized), abs=1e-5)
    notes = " ".join(RunLog(tmp_path / "run").events.query("kind == 'quantization'")["message"])
    assert "bytes per weight" in notes
    assert ("do not shard" in notes) == ("zero3" in layout and "expert-parallel" not in layout)


def assert_same_training(fleet, home, quantized, dequantized):
    fleet.run(train, quantized)
    fleet.run(train, dequantized)
    assert losses_of(home, quantized) == pytest.approx(losses_of(home, dequantized), abs=1e-5)
    actual = state_of(home, quantized, 4)
    torch.testing.assert_close(actual, state_of(home, dequantized, 4), atol=1e-5, rtol=0)


@pytest.mark.parametrize("case", cases(FLEET_ONLY))
def test_losses_and_weights_match_a_fleet_with_dequantized_experts(fleets, tmp_path, recipes, case):
    assert_same_training(fleets(2, 1), tmp_path, *recipes(**FLEET_ONLY[case]))


@slow
@pytest.mark.parametrize("options", [{}, {"model": FROZEN, "sections": {"experts": REPLICAS}}])
def test_dpo_reference_has_the_quantized_experts(fleets, tmp_path, recipes, options):
    pair = [test_dpo.with_pairs(recipe, tmp_path) for recipe in recipes(**options)]
    assert_same_training(fleets(2, 1), tmp_path, *pair)


def payloads_after_training(rank, recipe):
    """Return the bytes of this rank's own experts and of its replicas, by parameter name and expert."""
    with run_on(rank, recipe) as run:
        run.train()
        fragmented = run.fleet.backend.fragmented
        owned = {}
        copies = {}
        for layer, path in zip(fragmented.layers, fragmented.dispatchers(), strict=True):
            for attribute, weight in layer.quantized():
                for expert, payload in zip(fragmented.held(layer), weight.payloads, strict=True):
                    owned[layer.index, attribute, expert] = payload.tolist()
                for expert in path.replicas.held:
                    copies[layer.index, attribute, expert] = path.replicas.read(attribute, expert).tolist()
        return owned, copies


@pytest.mark.parametrize("precisions", [["bf16"], pytest.param(["bf16", "fp32"], marks=slow)], ids="-".join)
def test_replicas_hold_their_owners_bytes_in_any_precision(fleets, recipes, precisions):
    sections = {"experts": {"exchange": "replicas", "expert_parallel": True, "replica_refresh_every": 1}}
    results = []
    for precision in precisions:
        recipe, _ = recipes(name=precision, zero=f"zero1-{precision}", sections=sections, steps=2)
        owned = {}
        copies = {}
        for rank_owned, rank_copies in chain(*fleets(2, 1).run(payloads_after_training, recipe)):
            owned |= rank_owned
            copies |= rank_copies
        results += [owned, copies]
    assert len(results[0]) == 2 * 2 * 6
    assert all(result == results[0] for result in results)


@slow
def test_resume_is_exact(fleets, tmp_path, recipes):
    whole, _ = recipes(name="whole")
    resumed, _ = recipes(name="resumed")
    fleet = fleets(2, 1)
    fleet.run(train, whole)
    fleet.run(train_to, resumed, 2)
    assert fleet.run(train, resumed) == [[2, 2], [2]]
    torch.testing.assert_close(state_of(tmp_path, resumed, 4), state_of(tmp_path, whole, 4), rtol=0, atol=0)


@slow
def test_resume_with_moved_experts_and_another_layout(fleets, tmp_path, recipes):
    before, dequantized = recipes()
    placement = {"table": {"ada": [0, 1, 3, 4], "bob": [2, 5]}}
    after, _ = recipes(zero="zero3-fp32", sections={"placement": placement, **EXPERT_PARALLEL})
    fleets(2, 1).run(train_to, before, 2)
    assert fleets(2, 1).run(train, after) == [[2, 2], [2]]
    assert losses_of(tmp_path, after) == pytest.approx(reference_losses(dequantized), abs=1e-5)


@slow
def test_quantizing_a_quantized_checkpoint_gives_a_warning(fleets, tmp_path, recipes):
    recipe, _ = recipes("native", GPT_OSS, steps=1)
    recipe["model"]["expert_quantization"] = "int8"
    fleets(2, 1).run(train, recipe)
    assert any("rounded twice" in message for message in RunLog(tmp_path / "run").events["message"])
