"""Shapes of published architectures come from their modules, and agree with the formulas where those apply."""

from __future__ import annotations

import logging
from typing import Any

import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM

from benchmarks.experts.families import families, small
from moe_fragment.models.shape import shape_of
from moe_fragment.planning import fleet_of
from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model import activations
from moe_fragment.planning.cost_model.dispatch_traffic import token_bytes
from moe_fragment.planning.cost_model.layout import stages
from moe_fragment.planning.cost_model.memory import Memory, memory
from moe_fragment.planning.cost_model.parameters import (
    attention_flops_of_layers,
    attention_flops_per_token,
    count,
    count_trainable,
)
from moe_fragment.planning.job import Job
from moe_fragment.planning.shape import ModelShape, from_transformers
from moe_fragment.schema import ConfigError
from moe_fragment.settings.model import ModelConfig
from moe_fragment.topology import Topology
from tests.architectures import GEMMA_4, NEMOTRON_3_SUPER, QWEN_3_5
from tests.starter.workspace import QWEN, SHAPES

LORA = ModelConfig(pretrained="owner/name", lora={"r": 16})
DENSE_FIRST_LAYER = {
    "qwen3_moe": {"mlp_only_layers": [0]},
    "nemotron_h": {
        "layers_block_type": ["linear_attention", "moe"],
        "mamba_num_heads": 8,
        "ssm_state_size": 16,
    },
}


def memory_on_eight_h100s(shape: ModelShape, *, recompute: bool) -> tuple[Memory, bool]:
    """Return a rank's memory with one sequence of 8,192 tokens and expert parallelism, and whether it fits."""
    topology = Topology.from_dict({"clusters": [{"name": "site", "processes": 8, "accelerator": "h100"}]})
    site = fleet_of(topology, dtype="bf16")[0].sites[0]
    job = Job(model=shape, sequence_length=8192, batch=8, activation_checkpointing=recompute)
    candidate = Candidate(
        strategy="allreduce",
        batches=(8,),
        pinned=(0,),
        replicated=shape.num_experts,
        zero=1,
        expert_parallel=True,
    )
    usage = memory(job, site, candidate, experts_held=shape.num_experts, cluster=0)
    return usage, usage.fits(site)


def test_the_trace_of_qwen3_agrees_with_the_formulas() -> None:
    configuration = AutoConfig.for_model(**SHAPES[QWEN] | {"num_hidden_layers": 2})
    shape = shape_of(configuration)
    derived = from_transformers(configuration.to_dict())
    (layer,) = shape.traced.layer_types
    assert layer.layers == (0, 1)
    assert layer.saved_bytes.at(8192) == pytest.approx(activations.sparse_layer_bytes(derived, 2), rel=0.02)
    assert layer.recomputable_bytes == pytest.approx(
        activations.recomputable_bytes(derived, 2, sparse=True), rel=0.02
    )
    assert shape.traced.experts.saved_bytes == pytest.approx(activations.row_bytes(derived, 2), rel=0.01)
    assert attention_flops_per_token(shape, 8192) == attention_flops_per_token(derived, 8192)
    assert count(shape) == count(derived)
    job = Job(model=shape, sequence_length=8192, batch=8)
    assert Job.model_validate_json(job.model_dump_json()) == job


@pytest.mark.parametrize(
    ("family", "attention"), [("qwen3_moe", "sdpa"), ("qwen3_moe", "eager"), ("nemotron_h", "sdpa")]
)
def test_traced_bytes_equal_what_autograd_saves_on_the_cpu(family: str, attention: str) -> None:
    configuration = small(family, **DENSE_FIRST_LAYER[family])
    model = AutoModelForCausalLM.from_config(configuration, attn_implementation=attention).train()
    length = 256
    storages = {}

    def save(tensor: torch.Tensor) -> torch.Tensor:
        storages[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage().nbytes()
        return tensor

    hooks = torch.autograd.graph.saved_tensors_hooks(save, lambda tensor: tensor)
    model.model.layers[0].register_forward_pre_hook(lambda *_: hooks.__enter__())
    model.model.layers[0].register_forward_hook(lambda *_: hooks.__exit__())
    model(torch.zeros(2, length, dtype=torch.long), use_cache=False)
    weights = {weight.untyped_storage().data_ptr() for weight in model.parameters()}
    saved = sum(size for address, size in storages.items() if address not in weights)
    traced = shape_of(configuration, ModelConfig(attention=attention), "fp32").traced
    assert 2 * length * traced.layer_types[0].saved_bytes.at(length) == pytest.approx(saved, rel=0.05)


def test_gemma_4_needs_no_field_for_the_experts_per_token(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("moe_fragment.models.shape.top_k_of", lambda _configuration: None)
    shape = shape_of(AutoConfig.for_model(**GEMMA_4))
    assert (shape.num_experts, shape.top_k, shape.moe_intermediate_size) == (128, 8, 704)
    sliding, full = shape.traced.layer_types
    assert (len(sliding.layers), sliding.window, sliding.attention_width) == (25, 1024, 16 * 2 * 256)
    assert (len(full.layers), full.window, full.attention_width) == (5, None, 16 * 2 * 512)
    mean_keys = (1024 * 1024 / 2 + 7168 * 1024) / 8192
    assert sliding.token_mixing_flops(8192) == 2 * sliding.attention_width * mean_keys


@pytest.mark.slow
def test_recurrent_layers_make_qwen3_5_need_checkpointing() -> None:
    shape = shape_of(AutoConfig.for_model(**QWEN_3_5), LORA)
    recurrent, attention = shape.traced.layer_types
    assert (len(recurrent.layers), len(attention.layers)) == (30, 10)
    assert recurrent.saved_bytes.at(8192) > 345e3
    usage, fits = memory_on_eight_h100s(shape, recompute=False)
    assert usage.total > 93e9
    assert not fits
    assert memory_on_eight_h100s(shape, recompute=True)[1]


def test_nemotron_3_super_has_three_block_types_and_dispatches_latent_vectors() -> None:
    configuration = AutoConfig.for_model(**NEMOTRON_3_SUPER)
    shape = shape_of(configuration)
    mamba, moe, attention = shape.traced.layer_types
    assert [len(trace.layers) for trace in (mamba, moe, attention)] == [40, 40, 8]
    assert list(shape.moe_layers) == [i for i, kind in enumerate(configuration.layer_types) if kind == "moe"]
    assert moe.token_mixing_flops(8192) == 0
    assert attention_flops_of_layers(shape, 8192, attention.layers) == 6 * 8 * 8192 * 32 * 128
    assert (shape.expert_width, shape.moe_intermediate_size, shape.gated_experts) == (1024, 2688, False)
    assert count(shape).one_expert == shape.expert_matrices == 2 * 1024 * 2688
    job = Job(model=shape, sequence_length=8192, batch=2)
    candidate = Candidate(strategy="allreduce", batches=(1, 1), pinned=(256, 256), replicated=0)
    assert token_bytes(job, candidate).combine == 2 * 1024


def test_pipeline_stages_hold_the_layers_in_their_real_order() -> None:
    kinds = ["linear_attention", "moe", "moe", "full_attention", "linear_attention", "moe"]
    settings = ModelConfig(pretrained="owner/name", freeze=["layers.[0-2]"])
    shape = shape_of(small("nemotron_h", layers_block_type=kinds), settings)
    candidate = Candidate(strategy="allreduce", batches=(2,), pinned=(0,), replicated=8, stages=2)
    assert [(stage.dense, stage.sparse) for stage in stages(shape, candidate, 0)] == [(1, 2), (2, 1)]
    assert count_trainable(shape, range(3)).one_expert == 0
    assert count_trainable(shape, range(3, 6)).one_expert == count(shape).one_expert


def test_tracing_changes_neither_the_configuration_nor_the_random_state() -> None:
    configuration = small("mixtral", router_jitter_noise=0.1)
    before = (dict(vars(configuration)), torch.get_rng_state().tolist())
    assert shape_of(configuration, LORA).traced is not None
    assert (vars(configuration), torch.get_rng_state().tolist()) == before


def test_a_model_that_cannot_be_traced_uses_the_formulas_and_says_so(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def needs_values(_module: Any, hidden: torch.Tensor) -> torch.Tensor:
        return hidden[hidden.nonzero()]

    monkeypatch.setattr("transformers.models.olmoe.modeling_olmoe.OlmoeRMSNorm.forward", needs_values)
    with caplog.at_level(logging.WARNING):
        shape = shape_of(small("olmoe", num_experts_per_tok=3, vocab_size=77))
    assert (shape.traced, shape.top_k) == (None, 3)
    assert "The layers of olmoe do not run on the meta device" in caplog.text


@pytest.mark.slow
@pytest.mark.extended
def test_every_supported_family_is_traced() -> None:
    shapes = {}
    for family in families():
        try:
            shapes[family] = shape_of(small(family))
        except ConfigError:
            continue
    assert len(shapes) > 50
    assert [family for family, shape in shapes.items() if shape.traced is None] == []
