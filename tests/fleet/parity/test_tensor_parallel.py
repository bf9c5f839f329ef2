"""Tensor parallelism changes neither training nor the traffic between clusters. `test_parity` has the tolerances."""

from __future__ import annotations

from dataclasses import replace
from unittest import mock

import pytest
import torch
from transformers import AutoModelForCausalLM

from moe_fragment.export import export
from moe_fragment.observe import RunLog
from moe_fragment.planning.cost_model.memory import memory
from moe_fragment.planning.fleet import Site
from moe_fragment.train.preflight.planner_inputs import candidate_of, job_from_recipe
from tests.fleet.faults import Drop
from tests.fleet.finetuning import LORA, finetune_recipe, save_base
from tests.fleet.moves import Layout, check_resume_across_layouts
from tests.fleet.parity.test_parity import assert_matches_single_process, check_agreement
from tests.fleet.recovery.test_faults import assert_faults_have_no_effect
from tests.fleet.recovery.test_resume import max_relative_error
from tests.fleet.single_process import reference, run_single_process
from tests.fleet.train.test_lora import ATTENTION_ONLY, FROZEN, RECOMPUTED, reference_losses
from tests.fleet.training import Scenario, start, train
from tests.train import runs

slow = pytest.mark.slow
BASE = Scenario(sizes=(2, 1), tensor=(2, 1), steps=3, length=11)
TIED = {"tie_word_embeddings": True}
SCENARIOS = {
    "qwen3": replace(BASE, accumulation=2, clip_norm=0.1),
    "own": replace(BASE, model="fragment", zero="zero3-fp32", checkpointing=True, padding="right"),
    "dense-layer": replace(BASE, model="fragment", options={"first_k_dense": 1}, exchange_every=2),
    "granite": replace(BASE, model="granite", zero="zero2-fp32", options=TIED),
    "mixtral": replace(BASE, model="mixtral", parallel=((2, 1), ()), padding="left", checkpointing=True),
    "glm4": replace(BASE, model="glm4", checkpointing=True),
    "biases": replace(BASE, options={"attention_bias": True}, zero="zero3-fp32"),
    "no-sequences": replace(BASE, share="one", zero="zero3-fp32", checkpointing=True),
    "muon-offload": replace(BASE, optimizer="muon", zero="zero3-offload-fp32"),
    "weight-gather": replace(BASE, exchange="weights"),
    "overlap": replace(
        BASE, model="fragment", accumulation=2, interleave=2, ahead=True, defer=1, checkpointing=True
    ),
    "two-groups": replace(BASE, sizes=(4, 2), tensor=(2, 2), zero="zero2-fp32", optimizer="muon"),
    "four-ranks": replace(BASE, sizes=(4, 2), tensor=(4, 1), options={"num_key_value_heads": 4}),
}


def with_tensor_parallelism(recipe, stage=2, **options):
    """Return `recipe` with tensor parallelism on its first cluster only."""
    config = {"zero_optimization": {"stage": stage}, "tensor_parallel": {"autotp_size": 2, **options}}
    return recipe | {"deepspeed": recipe["deepspeed"] | {"clusters": {"ada": config}}}


@pytest.mark.parametrize("name", [pytest.param(name, marks=[slow] * (name != "qwen3")) for name in SCENARIOS])
def test_matches_single_process(fleets, name):
    assert_matches_single_process(fleets, SCENARIOS[name], name)


@slow
@pytest.mark.parametrize("zero", ["zero1-bf16", "zero2-bf16", "zero3-bf16"])
def test_bf16_trains_like_fp32(fleets, zero):
    scenario = replace(BASE, sizes=(4, 2), zero=zero, model="fragment", accumulation=2)
    fleet = check_agreement(fleets(4, 2).run(train, scenario), scenario.steps)
    assert fleet.losses == pytest.approx(reference(scenario).losses, abs=0.03)


def one_step(rank, scenario):
    """Return the bytes that a step sends by channel, the rank's dispatched tokens, and its attention weights."""
    stepper = start(rank, scenario)
    rank.fabric.meter.drain()
    stepper.step(rank.next_step(), scenario.batches(0, scenario.reader(rank.place)), learning_rate=1e-3)
    sent = [sum(rank.fabric.meter.sent([name]).values()) for name in ("dispatch", "combine", "trunk")]
    attention = stepper.engine.module.model.layers[0].self_attn
    shapes = attention.k_proj.weight.shape, attention.o_proj.weight.shape
    stepper.engine.destroy()
    return rank.fabric.cluster_sum(torch.tensor(sent)).tolist(), stepper.statistics.remote_rows, shapes


@slow
def test_tokens_cross_once(fleets):
    split = fleets(2, 1).run(one_step, BASE)
    plain = fleets(1, 1).run(one_step, replace(BASE, sizes=(1, 1), tensor=()))
    for ranks, [(sent, rows, _)] in zip(split, plain, strict=True):
        assert all(sent)
        assert ranks[0][0] == sent
        assert sum(own for _, own, _ in ranks) == rows
        assert all(own for _, own, _ in ranks)
    assert split[0][0][2] == ((8, 32), (32, 16))


@slow
def test_a_failed_step_leaves_no_trace(fleets):
    assert_faults_have_no_effect(fleets, replace(BASE, accumulation=2), [Drop(9, cluster=1)])


def random_step(rank, scenario):
    """Return a step's attention dropout masks, final hidden states and gradient norm, and the next random number."""
    stepper, masks, hidden = start(rank, scenario), [], []
    model, dropout = stepper.engine.module, torch.nn.functional.dropout
    model.set_attn_implementation("eager")
    model.model.norm.register_forward_hook(lambda _, __, output: hidden.append(output.tolist()))

    def record(values, **options):
        mask = dropout(torch.ones_like(values), **options)
        masks.append(mask.tolist())
        return values * mask

    torch.manual_seed(rank.place.rank)
    with mock.patch.object(torch.nn.functional, "dropout", record):
        batches = scenario.batches(0, scenario.reader(rank.place))
        report = stepper.step(rank.next_step(), batches, learning_rate=1e-3)
    stepper.engine.destroy()
    return {"masks": masks, "hidden": hidden, "norm": report.grad_norm, "next": float(torch.rand(()))}


@slow
def test_ranks_share_router_jitter_but_not_attention_dropout(fleets):
    scenario = replace(BASE, model="mixtral", options={"attention_dropout": 0.3, "router_jitter_noise": 0.2})
    (first, second), _ = fleets(2, 1).run(random_step, scenario)
    assert first["hidden"] == second["hidden"]
    assert first["masks"][1] != first["masks"][0] != second["masks"][0]
    assert first["next"] != second["next"]
    (recomputed, _), _ = fleets(2, 1).run(random_step, replace(scenario, checkpointing=True))
    assert recomputed["norm"] == pytest.approx(first["norm"], rel=1e-6)


DILOCO = {"strategy": "diloco", "every": 2}
SECTIONS = {
    "all-reduce": {},
    "diloco": {"sync": DILOCO},
    "streaming-replicas": {
        "sync": {"strategy": "streaming_diloco", "every": 2, "fragments": 2, "overlap": 0, "codec": "fp32"},
        "experts": {"exchange": "replicas", "replica_refresh_every": 100},
    },
    "traffic-budget": {"experts": {"traffic_budget": "30kB"}},
}


@slow
@pytest.mark.parametrize("name", SECTIONS)
def test_recipe_trains_and_evaluates_as_without_it(fleets, tmp_path, name):
    options = {"sections": SECTIONS[name], "steps": 4, "eval_every": 2, "eps": 1e-5}
    plain = runs.recipe_for(tmp_path, name="plain", sizes=(1, 1), **options)
    split = with_tensor_parallelism(runs.recipe_for(tmp_path, name="split", **options))
    fleets(1, 1).run(runs.train, plain)
    fleets(2, 1).run(runs.train, split)
    actual, expected = RunLog(tmp_path / "split"), RunLog(tmp_path / "plain")
    for column in ("loss", "tokens", "grad_norm", "remote_pairs"):
        assert actual.steps[column].tolist() == pytest.approx(expected.steps[column].tolist(), rel=1e-5)
    for column in ("loss", "tokens"):
        assert actual.evaluations[column].tolist() == pytest.approx(
            expected.evaluations[column].tolist(), rel=1e-5
        )
    assert max_relative_error(*(runs.state_of(tmp_path, recipe, 4) for recipe in (split, plain))) <= 1e-4


@slow
@pytest.mark.parametrize(
    ("model", "stage"),
    [(LORA, 2), (RECOMPUTED, 3), (ATTENTION_ONLY, 1), (FROZEN, 3)],
    ids=["lora", "lora-zero3", "lora-attention", "frozen"],
)
def test_finetuning_matches_one_process(fleets, tmp_path, model, stage):
    recipe = finetune_recipe(tmp_path, save_base(tmp_path / "base"), model, gradient_accumulation_steps=4)
    recipe = with_tensor_parallelism(recipe, stage, tp_overlap_comm=stage == 3)
    fleets(2, 1).run(runs.train_to, recipe, 2)
    assert fleets(2, 1).run(runs.train, recipe) == [[2, 2], [2]]
    assert runs.losses_of(tmp_path, recipe) == pytest.approx(reference_losses(recipe), abs=1e-5)


@slow
def test_export_matches_one_process(fleets, tmp_path):
    recipe = runs.recipe_for(tmp_path, model="qwen3", config=TIED, steps=2, eps=1e-5)
    fleets(2, 1).run(runs.train, with_tensor_parallelism(recipe))
    export(tmp_path / "run", tmp_path / "model")
    exported = AutoModelForCausalLM.from_pretrained(tmp_path / "model")
    torch.testing.assert_close(exported.state_dict(), run_single_process(recipe)[1].state_dict())


@slow
@pytest.mark.timeout(360)
def test_resume_across_layouts(fleets, tmp_path):
    layouts = (
        Layout((4, 2), "tensor2-zero2-fp32"),
        Layout((2, 1), "zero3-fp32"),
        Layout((4, 2), "tensor2-zero2-fp32", spread=True),
    )
    check_resume_across_layouts(fleets, tmp_path, layouts, config=TIED)


def held_bytes(rank, recipe):
    """Return the bytes of this rank's weights, its master weights, and the activations that one step saves."""
    with runs.run_on(rank, recipe) as run:
        backend, saved = run.fleet.backend, {}
        weights = (
            [*backend.module.parameters(), *backend.split_weights.parameters.values()]
            if not rank.place.cluster
            else []
        )

        def record(tensor):
            saved[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage().nbytes()
            return tensor

        with torch.autograd.graph.saved_tensors_hooks(record, lambda tensor: tensor):
            run.step()
        for weight in weights:
            saved.pop(weight.untyped_storage().data_ptr(), None)
        masters = run.fleet._loop.executor.shards.masters()
        return *(sum(tensor.nbytes for tensor in tensors) for tensors in (weights, masters)), sum(
            saved.values()
        )


@slow
def test_dry_run_counts_what_a_rank_holds(fleets, tmp_path):
    config = {"hidden_size": 128, "head_dim": 32, "num_hidden_layers": 6, "first_k_dense": 1}
    recipe = with_tensor_parallelism(runs.recipe_for(tmp_path, config=config))
    weights, masters, activations = map(max, *fleets(2, 1).run(held_bytes, recipe)[0], strict=True)
    job = job_from_recipe(runs.load(recipe))
    site = Site(name="ada", ranks=2, accelerator="cpu", flops=1.0, flops_source="")
    estimate = memory(job, site, candidate_of(runs.load(recipe), job).of(0), experts_held=3, cluster=0)
    print(f"MEMORY {estimate.weights / weights:.3f} {estimate.activations / activations:.3f}")
    assert (estimate.weights, estimate.masters) == pytest.approx((weights, masters), rel=0.01)
    assert estimate.activations == pytest.approx(activations, rel=0.15)
