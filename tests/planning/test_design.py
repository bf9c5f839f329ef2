"""The family of designed models, and the scaling laws of their pre-training."""

from dataclasses import replace

import pandas as pd
import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM

from benchmarks.architecture import extra_steps, study
from benchmarks.architecture.variants import DESIGNS
from benchmarks.planning.dispatch_bytes import dispatch_bytes
from moe_fragment.observe.architecture_results import architecture_results
from moe_fragment.planning.cost_model.parameters import count
from moe_fragment.planning.design import quality, scaling
from moe_fragment.planning.design.architecture import Design
from moe_fragment.planning.design.comparison import narrower_designs
from moe_fragment.planning.design.quality import MIN_MOE_LAYERS, gain_share, leverage
from moe_fragment.planning.shape import ModelShape


@pytest.mark.parametrize("size", [2e6, 3e6, 1e7, 5e7, 3e8, 1e9, 7e9, 3e10, 1.2e11, 6e11, 2e12])
def test_variants_keep_the_size_and_the_active_parameters(size):
    plain = Design.of_size(size)
    for design in narrower_designs(plain):
        counts = count(design.shape)
        assert counts.total == pytest.approx(size, rel=0.1), design
        assert counts.active == pytest.approx(count(plain.shape).active, rel=0.1), design
        assert all(
            width % 8 == 0 for width in (design.shape.moe_intermediate_size, design.shape.expert_width)
        )
        assert design.moe_layers >= MIN_MOE_LAYERS
        assert leverage(design) <= leverage(plain)


@pytest.mark.parametrize("variant", ["few", "few-half"])
def test_estimated_share_of_the_gain_is_that_of_the_study(variant):
    results = {result.name: result for result in architecture_results(pd.read_csv(study.RECORDED))}
    assert 100 * gain_share(DESIGNS[variant]) == pytest.approx(results[variant].gain_share.mean, abs=5)


def test_shortcut_is_charged_at_least_the_cost_of_the_longer_runs():
    results = extra_steps.compare(pd.read_csv(extra_steps.RECORDED))
    longer = [result for result in results if result["steps"] == max(extra_steps.LENGTHS)]
    assert longer
    for result in longer:
        charged = quality.extra_steps(extra_steps.VARIANTS[result["variant"]].shortcut)
        assert 100 * charged >= max(0, *result["extra"].values)


@pytest.mark.parametrize("size", [2e6, 3e10])
def test_counts_are_those_of_the_built_model(size):
    *_, design = narrower_designs(Design.of_size(size))
    with torch.device("meta"):
        config = AutoConfig.for_model("moe_fragment", vocab_size=design.vocab_size, **design.config)
        model = AutoModelForCausalLM.from_config(config)
    biases = design.moe_layers * design.shape.num_experts  # These are buffers.
    assert count(design.shape).total == model.num_parameters() + biases


def test_eight_latent_layers_send_under_a_tenth_of_plain_dispatch():
    plain = Design.of_size(30e9)
    narrow = replace(plain, sparse_step=6, latent_size=512)
    assert narrow.describe() == "experts in 8 of 48 layers, at width 512 of 2,048"
    sizes = [dispatch_bytes(design.shape, clusters=4, quantization="int8") for design in (narrow, plain)]
    assert sizes[0] < sizes[1] / 15
    # In bf16, four vectors and ten bytes per expert cross the link to each of nearly three other sites.
    expected = 8 * 3 * (1 - 0.75**16) * (4 * 2 * 512 + 10 * 16)
    assert dispatch_bytes(narrow.shape, clusters=4, quantization="none") == pytest.approx(expected, rel=0.005)


def test_compute_goes_furthest_at_the_optimal_tokens_per_parameter():
    shape = Design.of_size(30e9).shape
    active = count(shape).active_without_embedding
    shares = [
        scaling.equivalent_flops(shape, ratio * active) / (6 * ratio * active**2) for ratio in (2, 20, 200)
    ]

    def reducible_loss(parameters, tokens):
        """The fit of arXiv:2404.10102."""
        return 482.01 / parameters**0.3478 + 2085.43 / tokens**0.3658

    assert shares[1] == pytest.approx(1)
    for ratio, share in ((2, shares[0]), (200, shares[2])):
        best_size = active * (share * ratio / 20) ** 0.5
        expected = reducible_loss(best_size, 20 * best_size)
        assert reducible_loss(active, ratio * active) == pytest.approx(expected, rel=0.02)


def test_laws_reproduce_the_settings_of_deepseek_llm_7b():
    """It was trained on 2T tokens at 4.2e-4, in batches of 2,304 sequences of 4,096 tokens."""
    shape = ModelShape(
        hidden_size=4096,
        num_layers=30,
        num_heads=32,
        num_kv_heads=32,
        vocab_size=102400,
        intermediate_size=11008,
    )
    batch = scaling.batch_tokens(shape, 4096, 2e12)
    assert batch == pytest.approx(2304 * 4096, rel=0.05)
    assert scaling.learning_rate(shape, 4096, 2e12, batch) == pytest.approx(4.2e-4, rel=0.05)
    assert scaling.learning_rate(shape, 4096, 2e12, batch / 4) == pytest.approx(2.1e-4, rel=0.05)
