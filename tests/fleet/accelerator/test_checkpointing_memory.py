"""The planner predicts the memory of each level of activation checkpointing, at the 60B tutorial model's layer size.

The model is one period of the design: five dense layers and an MoE layer. To keep weights and their gradients from
hiding an error in the activations, that layer has only as many routed experts as a token selects, and they are frozen.
Neither changes what it saves, except for the router's scores.
"""

from __future__ import annotations

import gc
from dataclasses import replace
from typing import Any

import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM

from benchmarks.planning.layer_memory import MAX_TERMS, TOLERANCE
from moe_fragment.models.activation_checkpointing import recompute_layers
from moe_fragment.models.fragment import fragment
from moe_fragment.models.shape import shape_of
from moe_fragment.models.trainable import select_trainable
from moe_fragment.placement import Placement
from moe_fragment.planning import fleet_of
from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.memory import memory
from moe_fragment.planning.design.architecture import Design
from moe_fragment.planning.job import Job
from moe_fragment.settings.activation_checkpointing import LEVELS, Level
from moe_fragment.settings.model import ModelConfig
from moe_fragment.topology import Topology
from tests.fabric.pair import NAMES, fabrics
from tests.fleet.harness import Fleets, Rank

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

DESIGN = replace(Design.of_size(60e9), sparse_step=6, latent_size=768)
EXPERTS = DESIGN.config["num_experts_per_tok"]
LAYERS = DESIGN.sparse_step
TOKENS = 512
FROZEN = ModelConfig(pretrained="owner/name", freeze=["mlp.experts"])


def configuration() -> Any:
    sizes = {"num_hidden_layers": LAYERS, "num_experts": EXPERTS, "vocab_size": 320}
    return AutoConfig.for_model("moe_fragment", **DESIGN.config | sizes)


def predict_bytes(level: Level) -> float:
    """Return the planner's peak above the model state, without ZeRO's buffers."""
    topology = Topology.from_dict({"clusters": [{"name": "site", "processes": 1, "accelerator": "h100"}]})
    site = fleet_of(topology, dtype="bf16")[0].sites[0]
    job = Job(
        model=shape_of(configuration(), FROZEN),
        sequence_length=TOKENS,
        batch=1,
        activation_checkpointing=level,
    )
    candidate = Candidate(
        strategy="allreduce", batches=(1,), pinned=(0,), replicated=EXPERTS, expert_parallel=True, zero=0
    )
    used = memory(job, site, candidate, experts_held=EXPERTS, cluster=0)
    return used.activations + used.workspace + used.logits


def build_model(device: torch.device) -> Any:
    with torch.device("meta"):
        model = AutoModelForCausalLM.from_config(configuration(), dtype=torch.bfloat16)
    model.to_empty(device=device)
    for tensor in (*model.parameters(), *model.buffers()):
        tensor.detach().zero_()
    select_trainable(model, FROZEN)
    held = {LAYERS - 1: [list(range(EXPERTS))]}
    fragment(model, Placement(clusters=NAMES[:1], num_experts=EXPERTS, layers=held), fabrics(1)[0])
    for parameter in model.parameters():
        if parameter.requires_grad:  # Gradients are model state.
            parameter.register_post_accumulate_grad_hook(lambda parameter: setattr(parameter, "grad", None))
    return model.train()


def measure_bytes(rank: Rank, level: Level) -> int:
    """Return the peak memory of a forward and backward pass, above the weights."""
    model = build_model(rank.place.device)
    if level:
        recompute_layers(model, level)
    tokens = torch.zeros(1, TOKENS, dtype=torch.long, device=rank.place.device)
    gc.collect()
    resting_bytes = torch.accelerator.memory_allocated()
    torch.accelerator.reset_peak_memory_stats()
    torch.sim.set_max_terms(MAX_TERMS)
    try:
        model(input_ids=tokens, labels=tokens, use_cache=False).loss.backward()
    finally:
        torch.sim.set_max_terms(None)
    return torch.accelerator.max_memory_allocated() - resting_bytes


@pytest.mark.parametrize("level", LEVELS)
def test_predicted_activation_memory_is_within_the_tolerance(fleets: Fleets, level: Level) -> None:
    ((measured,),) = fleets(1, simulated=True).run(measure_bytes, level, timeout_s=600)
    print(f"MEMORY {level}: predicted {predict_bytes(level) / 1e6:.0f} MB, measured {measured / 1e6:.0f} MB")
    assert predict_bytes(level) == pytest.approx(measured, rel=TOLERANCE)
