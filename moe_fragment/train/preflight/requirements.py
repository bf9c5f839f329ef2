"""Estimate a recipe's memory per rank and its checkpoint size, using the planner's cost model."""

from __future__ import annotations

from collections.abc import Sequence

from moe_fragment.planning.cost_model.layout import cluster_partition, stages
from moe_fragment.planning.cost_model.memory import memory
from moe_fragment.planning.cost_model.model_state import MASTER_BYTES, moments_bytes
from moe_fragment.planning.cost_model.outer_state import outer_state
from moe_fragment.planning.cost_model.parameters import count, count_synced, count_trainable
from moe_fragment.planning.fleet import Site
from moe_fragment.planning.job import Job
from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.preflight.planner_inputs import candidate_of, job_from_recipe


def _checkpoint_bytes(parameters: float, *, muon_share: float = 0.0) -> float:
    """Return the checkpoint bytes of the fp32 master weights and optimizer moments of this many parameters.

    `muon_share` is the fraction of the parameters that Muon updates instead of AdamW.
    """
    return (MASTER_BYTES + moments_bytes(muon_share)) * parameters


def estimate_requirements(
    recipe: Recipe, clusters: Sequence[str], job: Job | None = None
) -> dict[str, dict[str, float]]:
    """Estimate the memory and disk space that a validated training recipe needs on each named cluster.

    `job` is the planner's description of the workload. By default, it is derived from `recipe`.

    Returns:
        For each cluster, a dictionary of sizes in bytes:

        * `states`: weights, gradients, optimizer state and frozen copies of remote experts, per rank.
        * `accelerator`: peak device memory per rank.
        * `host`: peak host memory per rank.
        * `least`: the host memory that a rank needs however small the micro-batches are.
        * `checkpoint`: the cluster's checkpoint, which excludes frozen weights.

    Raises:
        ValueError: the planner has no cost model for this architecture.
    """
    job, topology = job or job_from_recipe(recipe), recipe.fleet()
    candidate, tied = candidate_of(recipe, job), not count(job.model).head
    synced = count_synced(job.model, candidate.replicated)
    estimates = {}
    for name in clusters:
        index = topology.index(name)
        cluster, held = topology.clusters[index], candidate.pinned[index] + candidate.replicated
        site = Site(
            name=name, ranks=cluster.size, accelerator=cluster.accelerator, flops=1.0, flops_source=""
        )
        parts = stages(job.model, candidate.of(index), index)
        used = memory(
            job, site, candidate.of(index), experts_held=held, cluster=index, rails=topology.num_rails
        )
        outer = outer_state(candidate, synced, cluster=index, rails=1)
        first, layers, _ = cluster_partition(job.model, candidate.of(index), index)
        trained = count_trainable(job.model, range(first, first + layers))
        in_layers = sum(
            part.layer_parameters(trained, held) + part.is_last * trained.last_norm for part in parts
        )
        is_first, is_last = parts[0].is_first, parts[-1].is_last
        ends = (is_first or (is_last and tied)) * trained.embedding + is_last * trained.head
        estimates[name] = {
            "states": used.states,
            "accelerator": used.resident if used.unified else used.total,
            "host": used.resident,
            "least": max(used.start, used.states if used.unified else 0.0),
            "checkpoint": _checkpoint_bytes(in_layers, muon_share=float(job.optimizer == "muon"))
            + _checkpoint_bytes(ends)
            + outer.copies,
        }
    return estimates
