"""Estimates the cost of replicating an expert on an additional cluster.

A replica takes memory, and keeping it in sync adds traffic. Both estimates come from the planner's cost model.
"""

from __future__ import annotations

import numpy as np

from moe_fragment.planning.cost_model.model_state import expert_parallel_state, zero_state
from moe_fragment.planning.cost_model.parameters import count
from moe_fragment.planning.placement import CopyCost
from moe_fragment.planning.simulator.sync import payloads
from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.preflight.planner_inputs import candidate_of, job_from_recipe


def estimate_replica_cost(recipe: Recipe) -> CopyCost:
    """Estimate the memory and sync traffic of each additional expert replica.

    Raises:
        ConfigError: the planner does not support the model, or the sync strategy cannot keep replicas equal.
    """
    if recipe.sync.is_pairwise:
        raise ConfigError(
            f"{recipe.name}: sync.rounds: one round per sync (gossip averaging) does not work with expert replicas; "
            "set `sync.rounds: all`, or leave out --copies"
        )
    job, topology = job_from_recipe(recipe), recipe.fleet()
    candidate, parameters = candidate_of(recipe, job), count(job.model).one_expert
    memory_bytes, muon_share = [], float(job.optimizer == "muon")
    for name, ranks in zip(topology.names, topology.sizes, strict=True):
        if recipe.local_shares(topology, name) is not None:
            state = expert_parallel_state(parameters, job.dtype, muon_share=muon_share)
        else:
            state = zero_state(
                parameters, job.dtype, candidate.zero, ranks // recipe.stages, muon_share=muon_share
            )
        memory_bytes.append(state.weights + state.gradients + state.masters + state.moments)

    def sync_bytes(copies: int) -> float:
        if copies < 2:
            return 0.0
        links = 1 - np.eye(copies)
        sent = sum(
            float((links * payload).sum()) for payload in payloads(candidate, 4.0 * parameters, copies)
        )
        return sent / candidate.every

    return CopyCost(memory_bytes=memory_bytes, sync_bytes=sync_bytes)
