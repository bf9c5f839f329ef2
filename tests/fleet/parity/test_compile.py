"""Fleets with `model.compile` train like eager ones in every layout, with kernels that Inductor has generated."""

import shutil
from unittest import mock

import pytest
import torch

from benchmarks.experts.families import small
from moe_fragment import ModelConfig
from moe_fragment.data.tokenizer import byte_tokenizer
from moe_fragment.observe import RunLog
from tests.fleet.finetuning import LORA, finetune_recipe, save_base
from tests.fleet.fsdp import Sharding
from tests.fleet.harness import NAMES
from tests.fleet.train.test_fsdp_build import train as train_script
from tests.train.runs import MODELS, TINY, losses_of, recipe_for, run_on, state_of

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not shutil.which("c++"), reason="Inductor needs a C++ compiler"),
]

STEPS = 5
TRAIN = {
    "steps": STEPS,
    "eps": 1e-3,
    "weight_decay": 0.0,
    "gradient_accumulation_steps": 2,
    "global_batch_size": 20,
}
"""A large epsilon keeps Adam from amplifying the rounding of tiny gradients."""
OVERLAP = {
    "experts": {"interleave": 2, "overlap_forward_backward": True, "delay_wgrad": 1},
    "sync": {"overlap_grad_reduce": True},
}
LAYOUTS = {
    "zero1": {},
    "zero3": {"zero": "zero3-fp32"},
    "zero3-half-recomputed": {"zero": "zero3-fp32", "sections": {"model": {"activation_checkpointing": 0.5}}},
    "zero3-offload": {"zero": "zero3-offload-fp32"},
    "zero2": {"zero": "zero2-fp32"},
    "zero2-offload": {"zero": "zero2-offload-fp32", "sizes": (2, 2)},
    "expert-parallel": {"sections": {"experts": {"expert_parallel": True}}},
    "pipeline": {"zero": "pipeline2-zero1-fp32", "sizes": (2, 2)},
    "tensor-parallel": {"zero": "tensor2-zero2-fp32", "sizes": (2, 2)},
    "interleaved": {"sections": OVERLAP},
    "interleaved-half-recomputed": {"sections": {**OVERLAP, "model": {"activation_checkpointing": 0.5}}},
}
SMALL = {"RMSNorm", "rotary embedding"}
EXPERTS = {"experts", "experts' gradients"}
BLOCKS = EXPERTS | {"attention and router", "shared experts"}
SHORTCUT_BLOCKS = EXPERTS | {"dense layer", "shortcut router"}
MODULES = SMALL | EXPERTS | {"router scores", "routing weights", "router losses", "MLP activation"}
"""The regions of a layer whose modules have hooks."""
OPTIMIZER = {"Muon momentum", "Muon normalization", "Muon iteration", "Muon update", "AdamW"}


def train(rank, recipe, compiling, chunks_loss):
    """Train with `model.compile` on the clusters in `compiling`, and return this rank's report."""
    from moe_fragment.models.loss import chunked

    recipe = recipe | {"model": recipe["model"] | {"compile": NAMES[rank.place.cluster] in compiling}}
    limit = 0 if chunks_loss else chunked.MAX_WHOLE_LOGITS
    with mock.patch.object(chunked, "MAX_WHOLE_LOGITS", limit), run_on(rank, recipe) as run:
        run.train()
        return next((hook.compiler.report for hook in run.fleet.callbacks if hasattr(hook, "compiler")), None)


def run(fleets, recipe, compiling=(), chunks_loss=False):
    """Return the names of the compiled regions, after checking that nothing fell back to eager mode."""
    sizes = [cluster["processes"] for cluster in recipe["topology"]["clusters"]]
    results = fleets(*sizes).run(train, recipe, compiling, chunks_loss, timeout_s=600)
    reports = [report for cluster in results for report in cluster if report]
    for report in reports:
        assert not report.failures
        assert report.compiled_calls > 10 * report.eager_calls.total(), report
    return {name for report in reports for name in report.graphs}


def assert_matches_eager(fleets, home, recipe, regions, chunks_loss=False):
    compiled = recipe | {"name": "compiled"}
    run(fleets, recipe, (), chunks_loss)
    assert run(fleets, compiled, NAMES, chunks_loss) >= regions
    assert losses_of(home, compiled) == pytest.approx(losses_of(home, recipe), rel=1e-5)
    expected = state_of(home, recipe, STEPS)
    torch.testing.assert_close(state_of(home, compiled, STEPS), expected, rtol=1e-5, atol=1e-5)
    assert_identical_trunks(home, compiled)


def is_checked(key):
    """Select matrices, norms and the embedding, which have different optimizers or parameter groups."""
    return "self_attn" in key or "embed_tokens" in key


def assert_identical_trunks(home, recipe):
    state = state_of(home, recipe, STEPS)
    trunk = [key.removeprefix("ada ") for key in state if key.startswith("ada ") and is_checked(key)]
    assert trunk
    for key in trunk:
        if not key.startswith("feedback"):  # each cluster has its own compression error
            assert torch.equal(state[f"ada {key}"], state[f"bob {key}"]), key


@pytest.mark.parametrize("name", LAYOUTS)
def test_layout(fleets, tmp_path, name):
    config = {"num_hidden_layers": 4, "decoder_sparse_step": 2}
    recipe = recipe_for(tmp_path, config=config, **TRAIN, **LAYOUTS[name])
    calls_modules = name.startswith(("zero3", "tensor", "zero2-offload"))
    assert_matches_eager(fleets, tmp_path, recipe, MODULES if calls_modules else BLOCKS | {"dense layer"})


@pytest.mark.parametrize("name", ["expert-parallel", "interleaved-half-recomputed"])
def test_shortcut(fleets, tmp_path, name):
    recipe = recipe_for(tmp_path, model="shortcut", **TRAIN, **LAYOUTS[name])
    assert_matches_eager(fleets, tmp_path, recipe, SHORTCUT_BLOCKS)


def test_cross_cluster_pipeline(fleets, tmp_path):
    recipe = recipe_for(tmp_path, **TRAIN, sections={"cross_cluster_pipeline": {}})
    del recipe["placement"]
    compiled = recipe | {"name": "compiled"}
    run(fleets, recipe)
    assert run(fleets, compiled, NAMES) >= BLOCKS
    assert losses_of(tmp_path, compiled) == pytest.approx(losses_of(tmp_path, recipe), rel=1e-5)
    expected = state_of(tmp_path, recipe, STEPS)
    torch.testing.assert_close(state_of(tmp_path, compiled, STEPS), expected, rtol=1e-5, atol=1e-5)


def test_settings_of_a_large_model_in_bf16(fleets, tmp_path):
    """These are the settings that `init` writes for a 60B model on links with 10 Gbit/s."""
    sections = {
        "model": {"activation_checkpointing": "selective"},
        "experts": {
            "interleave": 2,
            "overlap_forward_backward": True,
            "dispatch_quantization": "int8",
            "expert_parallel": True,
        },
        "sync": {"codec": "int8", "requantize": True},
    }
    config = {"moe_latent_size": 16, "num_hidden_layers": 4, "decoder_sparse_step": 2, "scoring": "sigmoid"}
    config["moe_shortcut"] = 2
    recipe = recipe_for(
        tmp_path, zero="zero2-bf16", config=config, sections=sections, optimizer="muon", **TRAIN
    )
    compiled = recipe | {"name": "compiled"}
    run(fleets, recipe)
    assert run(fleets, compiled, NAMES) >= SHORTCUT_BLOCKS | {"dispatch dequantization"}
    losses = losses_of(tmp_path, compiled)
    assert losses == pytest.approx(losses_of(tmp_path, recipe), rel=5e-3)
    assert losses["ada", STEPS] < losses["ada", 1] - 0.3
    assert_identical_trunks(tmp_path, compiled)


def test_fsdp(fleets, tmp_path):
    model = ModelConfig(**MODELS["fragment"])
    options = {"tokenizer": byte_tokenizer(), "parallelize_fn": Sharding()}
    fleet = fleets(2, 1)
    expected = fleet.run(train_script, tmp_path / "eager", model, options, STEPS)[0][0]
    model = model.model_copy(update={"compile": True})
    actual = fleet.run(train_script, tmp_path / "compiled", model, options, STEPS, timeout_s=600)[0][0]
    assert actual == pytest.approx(expected, abs=1e-5)
    (directory,) = (tmp_path / "compiled").iterdir()
    events = RunLog(directory).events
    assert "compile_failed" not in set(events["kind"])
    for fields in events.query("kind == 'compiled'")["fields"]:
        assert set(fields["regions"]) >= BLOCKS
    assert set(events.query("kind == 'compiled'")["cluster"]) == {"ada", "bob"}


@pytest.mark.parametrize("family", ["qwen3_moe", "gpt_oss", "granitemoe"])
def test_published_family(fleets, tmp_path, family):
    recipe = recipe_for(tmp_path, **TRAIN)
    fields = {**TINY, "moe_intermediate_size": 24, "num_experts": 6, "num_local_experts": 6}
    known = small(family).to_dict()
    recipe["model"] = {"architecture": family, "config": {key: fields[key] for key in fields if key in known}}
    regions = SMALL | EXPERTS | {"router", "chunked loss", "chunked loss gradient"}
    assert_matches_eager(fleets, tmp_path, recipe, regions, chunks_loss=True)


@pytest.mark.parametrize("zero", ["zero1-fp32", "zero3-fp32"])
def test_lora(fleets, tmp_path, zero):
    model = LORA | {"activation_checkpointing": "selective"}
    recipe = finetune_recipe(tmp_path, save_base(tmp_path / "base"), model, zero=zero, **TRAIN)
    # Below ZeRO-3, the frozen experts stay in bf16, and a loop outside the graphs converts them.
    experts = EXPERTS if zero == "zero3-fp32" else {"expert activation"}
    assert_matches_eager(fleets, tmp_path, recipe, SMALL | experts | {"MLP activation"})


@pytest.mark.parametrize(("overlaps", "zero"), [(False, "zero2-bf16"), (True, "zero1-fp32")])
def test_replicas_stay_identical_if_only_one_cluster_compiles(fleets, tmp_path, overlaps, zero):
    sections = {
        "sync": {"codec": "int8", "overlap_grad_reduce": overlaps},
        "experts": {"dispatch_quantization": "int8"},
    }
    recipe = recipe_for(tmp_path, zero=zero, sections=sections, optimizer="muon", **TRAIN)
    codecs = {
        f"{kind} {what}" for kind in ("sync", "dispatch") for what in ("quantization", "dequantization")
    }
    assert run(fleets, recipe, ["ada"]) >= codecs | OPTIMIZER
    assert_identical_trunks(tmp_path, recipe)
    events = RunLog(tmp_path / "run").events
    assert events.query("kind == 'compiled'")["cluster"].tolist() == ["ada"]
    losses = losses_of(tmp_path, recipe)
    assert losses["ada", STEPS] < losses["ada", 1] - 0.3
