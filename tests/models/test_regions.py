"""Regions compute what the model's own modules compute, whether they run eagerly, recomputed or compiled."""

from __future__ import annotations

import re
from collections import Counter
from pathlib import Path

import pytest
import torch

from moe_fragment.compilation.region import NOT_COMPILED, set_runner
from moe_fragment.data.batch import Batch
from moe_fragment.models.activation_checkpointing import recompute_layers
from moe_fragment.models.attention.decoder import use_document_attention
from moe_fragment.models.loss import micro_batch_losses
from moe_fragment.models.packing import LEAKS, PACKABLE, PACKABLE_WITH_MASK
from moe_fragment.models.regions import _is_gated_mlp
from tests.compiling import compiling
from tests.models.test_packing import PACKED, SHORT_WINDOWS, UNPACKED, build, sequences

MAIN = {
    "moe_fragment": "FragmentMoe",
    "qwen3_moe": "Qwen3-MoE",
    "gpt_oss": "gpt-oss",
    "granitemoe": "Granite",
}
FAMILIES = {*PACKABLE, *PACKABLE_WITH_MASK, *LEAKS}
MANUAL = Path(__file__).parents[2] / "docs" / "reference" / "kernels.md"


def trainable(family, **options):
    if family == "moe_fragment":
        options["num_shared_experts"] = 1
    if family == "deepseek_v4":
        options |= SHORT_WINDOWS
    model = build(family, **options).requires_grad_().train()
    use_document_attention(model)
    return model


def gradients(model, groups=UNPACKED, layout="padded"):
    torch.manual_seed(0)  # some families route at random
    model.zero_grad()
    micro_batch_losses(model, Batch.of(sequences(groups), 0, layout)).total.backward()
    return {name: weight.grad for name, weight in model.named_parameters() if weight.grad is not None}


def assert_close(actual, expected):
    assert actual.keys() == expected.keys()
    for name, gradient in expected.items():
        assert (actual[name] - gradient).norm() <= 1e-5 * gradient.norm() + 1e-6, name


class CallCounter:
    """A runner that leaves every region to eager mode."""

    def __init__(self):
        self.calls = Counter()

    def run(self, region, _args, _recompute):
        self.calls[region.name] += 1
        return NOT_COMPILED


def count_calls(model):
    with compiling(model):
        set_runner(counter := CallCounter())
        return gradients(model), counter.calls


@pytest.mark.parametrize(
    "family", [*MAIN, *(pytest.param(name, marks=pytest.mark.slow) for name in sorted(FAMILIES - set(MAIN)))]
)
def test_regions_and_selective_recomputation_keep_the_gradients(family):
    model = trainable(family)
    expected = gradients(model)
    assert_close(count_calls(model)[0], expected)
    recompute_layers(model, "selective")
    assert_close(gradients(model), expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    "family", ["qwen3_moe", "gpt_oss", "granitemoe", "mixtral", "deepseek_v3", "glm4_moe", "qwen3_next"]
)
def test_regions_trace_without_graph_breaks_for_any_batch(family):
    model = trainable(family)
    batches = [(PACKED, "padded"), (UNPACKED, "padded"), ([[0, 3], [1], [2]], "padded"), (UNPACKED, "flat")]
    expected = [gradients(model, *batch) for batch in batches]
    with compiling(model) as compiler:
        for batch, reference in zip(batches, expected, strict=True):
            assert_close(gradients(model, *batch), reference)
            compiler.is_warming_up = False
    assert not compiler.report.failures
    assert {"RMSNorm", "cross-entropy"} <= compiler.report.graphs.keys()
    # A single row specializes the regions that see rows.
    assert compiler.report.eager_calls.keys() <= {"router"}


@pytest.mark.parametrize("family", [name for name in MAIN if name != "moe_fragment"])
def test_manual_lists_the_regions_of_a_layer(family):
    layers = {"gpt_oss": (2, 4)}.get(family, (1, 3))
    options = [{"num_hidden_layers": count} for count in layers]
    if family == "gpt_oss":
        options = [
            each | {"layer_types": ["full_attention"] * count}
            for each, count in zip(options, layers, strict=True)
        ]
    few, many = (count_calls(trainable(family, **each))[1] for each in options)
    regions = (many.total() - few.total()) // 2 + 1  # transformers' own experts stand in for ours here
    (row,) = re.findall(rf"^\| {MAIN[family]} \|.*\| (\d+) \|$", MANUAL.read_text(), re.MULTILINE)
    assert int(row) == regions


def test_rotary_embedding_is_restored():
    from transformers.models.qwen3_moe import modeling_qwen3_moe

    original = modeling_qwen3_moe.apply_rotary_pos_emb
    assert count_calls(trainable("qwen3_moe"))[1]["rotary embedding"]
    assert modeling_qwen3_moe.apply_rotary_pos_emb is original


def test_evaluation_runs_no_region_of_the_trunk():
    model = trainable("moe_fragment").eval()
    with compiling(model), torch.no_grad():
        set_runner(counter := CallCounter())
        micro_batch_losses(model, Batch.of(sequences(PACKED), 0, "padded"))
    assert not counter.calls


@pytest.mark.parametrize(
    ("forward", "is_gated"),
    [
        (lambda self, x: self.down_proj(self.act_fn(self.gate_proj(x)) * self.up_proj(x)), True),
        (lambda self, x: self.down_proj(self.act_fn(self.up_proj(x)) * self.gate_proj(x)), False),
        (lambda self, x: self.down_proj(self.act_fn(self.gate_proj(x)) * self.up_proj(x)) * 2, False),
        (
            lambda self, x: self.down_proj(self.act_fn(self.gate_proj(x).clamp(max=7)) * self.up_proj(x)),
            False,
        ),
        (
            lambda self, x: self.down_proj(self.act_fn(self.gate_proj(x)) * self.up_proj(x) * self.scale),
            False,
        ),
    ],
)
def test_only_the_plain_gated_mlp_is_replaced(forward, is_gated):
    assert _is_gated_mlp(type("Mlp", (torch.nn.Module,), {"forward": forward})) == is_gated
