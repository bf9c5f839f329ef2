"""What a recipe takes on its hosts, as the planner predicts it: memory of a rank, and room for a checkpoint."""

from __future__ import annotations

from collections.abc import Sequence

from moe_fragment.planning.cost_model.memory import memory
from moe_fragment.planning.cost_model.model_state import MASTER_BYTES, moments_bytes
from moe_fragment.planning.cost_model.outer_state import outer_state
from moe_fragment.planning.cost_model.parameters import count, count_synced, count_trainable
from moe_fragment.planning.fleet import Site
from moe_fragment.planning.layout import cluster_partition, stages
from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.preflight.dry_run import candidate_of
from moe_fragment.train.preflight.planner_inputs import job_of


def _saved(parameters: float, *, turned: float = 0.0) -> float:
    """Bytes in a checkpoint: master weights and moments, fp32."""
    return (MASTER_BYTES + moments_bytes(turned)) * parameters


def needs(recipe: Recipe, clusters: Sequence[str]) -> dict[str, dict[str, float]]:
    """Bytes by cluster.

    `states` (weights, gradients and optimizer) and `accelerator` (all) are those of a rank's accelerator at its peak,
    `host` what it takes of the host's memory, `least` the part of that which no micro-batch makes smaller, `checkpoint`
    what a checkpoint of the cluster takes on disk; it holds no frozen weights.

    Args:
        recipe: whose model has been checked.
        clusters: names.

    Raises:
        ValueError: the planner cannot describe it.
    """
    job, topology = job_of(recipe), recipe.fleet()
    candidate, tied = candidate_of(recipe, job), not count(job.model).head
    synced = count_synced(job.model, candidate.replicated)
    found = {}
    for name in clusters:
        at = topology.index(name)
        cluster, held = topology.clusters[at], candidate.pinned[at] + candidate.replicated
        site = Site(
            name=name, ranks=cluster.size, accelerator=cluster.accelerator, flops=1.0, flops_source=""
        )
        parts = stages(job.model, candidate.of(at), at)
        used = memory(job, site, candidate.of(at), experts_held=held, cluster=at, rails=topology.num_rails)
        outer = outer_state(candidate, synced, cluster=at, rails=1)
        first, layers, _ = cluster_partition(job.model, candidate.of(at), at)
        trained = count_trainable(job.model, range(first, first + layers))
        inside = sum(
            part.layer_parameters(trained, held) + part.is_last * trained.last_norm for part in parts
        )
        is_first, is_last = parts[0].is_first, parts[-1].is_last
        ends = (is_first or (is_last and tied)) * trained.embedding + is_last * trained.head
        found[name] = {
            "states": used.states,
            "accelerator": used.total,
            "host": used.total if used.unified else used.host,
            "least": max(used.start, used.states if used.unified else 0.0),
            "checkpoint": _saved(inside, muon_share=float(job.optimizer == "muon"))
            + _saved(ends)
            + outer.copies,
        }
    return found
