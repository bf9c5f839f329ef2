"""Estimates for LoRA and frozen parameters, against counts derived from the model's dimensions."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from transformers import AutoConfig

from moe_fragment.models.shape import shape_of
from moe_fragment.planning import Job, plan, predict
from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.availability import catch_up_s
from moe_fragment.planning.cost_model.compute import layer_times
from moe_fragment.planning.cost_model.local_collectives import local_collectives
from moe_fragment.planning.cost_model.memory import Memory, memory
from moe_fragment.planning.cost_model.parameters import count, count_trainable, training_flops_per_token
from moe_fragment.planning.search.result import make_row
from moe_fragment.planning.simulator.traffic import traffic_of
from moe_fragment.settings.model import ModelConfig
from tests.planning.search.fleets import fleet, site

GRANITE = {
    "model_type": "granitemoe",
    "hidden_size": 1024,
    "intermediate_size": 512,
    "num_hidden_layers": 24,
    "num_attention_heads": 16,
    "num_key_value_heads": 8,
    "num_local_experts": 32,
    "num_experts_per_tok": 8,
    "vocab_size": 49155,
    "tie_word_embeddings": True,
}
"""The dimensions of ibm-granite/granite-3.1-1b-a400m-instruct."""
EMBEDDING = 49155 * 1024
LAYER = 1024 * (2 * 1024 + 2 * 512 + 32 + 2)
TRUNK = EMBEDDING + 24 * LAYER + 1024
EXPERT = 24 * 3 * 1024 * 512
"""One expert of every layer."""
LORA_TRUNK = 24 * 16 * (2 * (1024 + 1024) + 2 * (1024 + 512))
LORA_EXPERT = 24 * 16 * ((1024 + 1024) + (512 + 1024))
FLEET = fleet(site("a", ranks=2), site("b", ranks=2))
PINNED = Candidate(strategy="allreduce", batches=(8, 8), pinned=(16, 16))


def make_job(dtype: Any = "bf16", stored: str = "bfloat16", **settings: Any) -> Job:
    shape = shape_of(
        AutoConfig.for_model(**GRANITE, dtype=stored), ModelConfig(pretrained="base", **settings)
    )
    return Job(model=shape, sequence_length=512, batch=16, dtype=dtype)


def rank_memory(job: Job, **changes: Any) -> Memory:
    return memory(job, FLEET.sites[0], replace(PINNED, **changes), experts_held=16, cluster=0)


@pytest.fixture(scope="module")
def lora() -> Job:
    return make_job(lora={})


@pytest.mark.parametrize(
    ("settings", "trunk", "expert"),
    [
        ({}, TRUNK, EXPERT),
        ({"lora": {}}, LORA_TRUNK, LORA_EXPERT),
        ({"lora": {"r": 4, "target_modules": ["q_proj"]}}, 24 * 4 * 2048, 0),
        ({"freeze": ["experts"]}, TRUNK, 0),
        ({"freeze": ["lm_head", "layers.[0-5].*"]}, 18 * LAYER + 1024, EXPERT * 18 // 24),
    ],
)
def test_parameter_counts(settings: dict[str, Any], trunk: int, expert: int) -> None:
    shape = make_job(**settings).model
    trained = count_trainable(shape)
    assert (trained.trunk, trained.experts) == (trunk, 32 * expert)
    assert count(shape).total == TRUNK + 32 * EXPERT + (trained.total if "lora" in settings else 0)


@pytest.mark.parametrize(
    ("dtype", "stored", "zero", "trunk_bytes", "expert_bytes", "adapter_bytes"),
    [
        ("bf16", "bfloat16", 1, 2, 2, 12),
        ("fp32", "bfloat16", 0, 4, 2, 16),
        ("fp32", "bfloat16", 2, 4, 2, 12),
        ("fp32", "float32", 2, 4, 4, 12),
        ("fp32", "bfloat16", 3, 4 / 2, 4 / 2, 10),
    ],
)
def test_frozen_weights_have_no_training_state(
    dtype: str, stored: str, zero: int, trunk_bytes: float, expert_bytes: float, adapter_bytes: int
) -> None:
    used = rank_memory(make_job(dtype, stored, lora={}), zero=zero, strategy="diloco")
    frozen = trunk_bytes * TRUNK + expert_bytes * 16 * EXPERT
    assert used.states == frozen + adapter_bytes * (LORA_TRUNK + 16 * LORA_EXPERT)
    assert used.outer_state == 8 * LORA_TRUNK / 2  # two ranks share it


def test_expert_parallelism_shards_frozen_experts(lora: Job) -> None:
    used = rank_memory(lora, expert_parallel=True)
    assert used.expert_weights == 2 * 8 * (EXPERT + LORA_EXPERT)
    assert used.expert_masters == 4 * 8 * LORA_EXPERT


@pytest.mark.parametrize("zero", [1, 2])
def test_offload_moves_only_trainable_state(lora: Job, zero: int) -> None:
    used = rank_memory(lora, zero=zero, offload=True)
    assert (used.masters, used.optimizer) == (0, 0)
    assert used.offloaded == 16 * (LORA_TRUNK + 16 * LORA_EXPERT) / 2


def test_a_pipeline_stage_counts_its_own_layers() -> None:
    last_stage = rank_memory(make_job(freeze=["layers.[0-9].*"]), stages=2)
    assert last_stage.states == 18 * (12 * LAYER + 16 * EXPERT / 2 + EMBEDDING + 1024)


def test_sync_and_rejoin_send_only_adapters(lora: Job) -> None:
    replicated = replace(PINNED, pinned=(0, 0), replicated=32, exchange="local")
    sent = predict(lora, FLEET, replicated).wan_bytes[0, 1]
    assert sent == pytest.approx(4 * (LORA_TRUNK + 32 * LORA_EXPERT), rel=1e-4)
    ratio = catch_up_s(lora, FLEET, PINNED, 1) / catch_up_s(make_job(), FLEET, PINNED, 1)
    assert ratio == pytest.approx(LORA_TRUNK / TRUNK)


def test_fetched_experts_include_frozen_weights(lora: Job) -> None:
    traffic = traffic_of(lora, FLEET, replace(PINNED, exchange="weights"))
    assert 24 * traffic.weights[0, 1] == 2 * 16 * (EXPERT + LORA_EXPERT)


def test_zero3_gathers_frozen_weights_without_reducing_them() -> None:
    full, frozen = (
        local_collectives(job, FLEET.sites[0], replace(PINNED, zero=3), experts_held=16, cluster=0)
        for job in (make_job(), make_job(freeze=["layers"]))
    )
    assert frozen.gather_s == full.gather_s
    assert 0 < frozen.reduce_s < full.reduce_s / 10


def test_frozen_weights_have_no_weight_gradient_flops(lora: Job) -> None:
    assert training_flops_per_token(lora.model, 0) == 4 * (TRUNK + 8 * EXPERT) + 6 * (
        LORA_TRUNK + 8 * LORA_EXPERT
    )
    times = layer_times(lora, site("a", flops=1.0), tokens=1)
    assert 24 * times.trunk.parameters_s == 2 * LORA_TRUNK
    assert 24 * times.expert_row.parameters_s == 2 * LORA_EXPERT
    assert times.ends.parameters_s == 0


def test_search_with_a_fully_frozen_trunk() -> None:
    job = make_job(freeze=["embed_tokens", "self_attn", "*norm", "router"])
    job = job.model_copy(update={"optimizer": "muon", "overlap_grad_reduce": True})
    assert count_trainable(job.model).trunk == 0
    result = plan(job, FLEET)
    assert result.best_launchable is result.best
    assert not any(row.candidate.expert_parallel for row in result.rows)


def test_a_fully_frozen_stage_is_not_launchable() -> None:
    job = make_job(freeze=["embed_tokens", "layers.?", "layers.1?"])
    stages = replace(PINNED, stages=2)
    assert make_row(job, FLEET, stages, predict(job, FLEET, stages)).obstacles == ("a fully frozen stage",)
