"""What a launch would do, without doing it: where ranks run, what they hold, and what crosses between clusters."""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from moe_fragment.launch.fleet import place_ranks
from moe_fragment.launch.ssh import host_of
from moe_fragment.planning import fleet_of, predict
from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.job import Job
from moe_fragment.schema import FieldError
from moe_fragment.settings.codecs import read_codec
from moe_fragment.settings.recipe import Recipe
from moe_fragment.topology import Topology
from moe_fragment.topology.measured import MeasuredCompute
from moe_fragment.train.accept import accept
from moe_fragment.train.planned import job_of


def rehearse(path: Path, overrides: Sequence[str] = ()) -> dict[str, Any]:
    """Check a recipe as a launch would, and say what that would do.

    Args:
        path: of the recipe.
        overrides: changes to it.

    Returns:
        `run_dir`, `coordinator`, `clusters` (name, host, ranks, devices, sequences, experts, memory_bytes of the
        fullest rank and what it has), `links` (from, to, bytes_per_step), `step_s` or None where nobody knows how fast
        clusters compute, and `notes`.

    Raises:
        ConfigError: it cannot be launched.
    """
    recipe = Recipe.load(path, overrides)
    topology = recipe.fleet()
    devices = place_ranks(topology, accept(path, overrides))
    job, notes = job_of(recipe), list[str]()
    measured, guessed = _with_speeds(topology)
    fleet, _ = fleet_of(
        measured, dtype=job.dtype, streams=recipe.fabric.streams, emulated=recipe.fabric.emulate
    )
    candidate = candidate_of(recipe, job)
    found = None
    try:
        if len(topology.names) > 1:
            found = predict(job, fleet, candidate)
    except FieldError as error:
        notes.append(f"traffic and memory are not predicted: {error}")
    if found is not None and (full := found.fits(fleet)):
        notes.append(
            f"it does not fit the memory of {' and '.join(full)}; `moe-fragment plan` looks for what does"
        )
    if guessed:
        notes.append(
            f"no time is predicted, as nobody has measured the speed of {' and '.join(guessed)} (`measured` in the "
            f"topology)"
        )
    clusters = [
        {
            "name": cluster.name,
            "host": host_of(cluster) or "this machine",
            "scheduler": "Slurm" if cluster.start and cluster.start.slurm else None,
            "ranks": cluster.size,
            "devices": devices.get(cluster.name) if cluster.accelerator != "cpu" else None,
            "accelerator": cluster.accelerator,
            "sequences": candidate.batches[at],
            "experts": candidate.pinned[at] + candidate.replicated,
            "memory_bytes": None if found is None else found.memory[at].total,
            "has_bytes": site.memory_bytes if math.isfinite(site.memory_bytes) else None,
            "host_memory_bytes": None if found is None else found.memory[at].host,
        }
        for at, (cluster, site) in enumerate(zip(topology.clusters, fleet.sites, strict=True))
    ]
    links = [] if found is None else found.wan_bytes.items()
    return {
        "run_dir": str(recipe.run_directory),
        "steps": recipe.train.steps,
        "coordinator": topology.coordinator,
        "rails": topology.num_rails,
        "clusters": clusters,
        "links": [
            {"from": topology.names[source], "to": topology.names[target], "bytes_per_step": size}
            for (source, target), size in links
        ],
        "step_s": None if found is None or guessed else found.step_s,
        "notes": notes,
    }


def candidate_of(recipe: Recipe, job: Job) -> Candidate:
    """What a recipe chooses, for the planner."""
    topology, model, sync = recipe.fleet(), job.model, recipe.sync
    layers = range(model.dense_layers, model.num_layers)
    placement = recipe.place(topology, num_experts=model.num_experts, layers=layers, top_k=None)
    # Tables may differ by layer; the planner knows one kind.
    held = [{*placement.experts_of(layers[0], cluster)} for cluster in range(len(topology.names))]
    everywhere = set.intersection(*held)
    deepspeed = recipe.deepspeed_config(topology.names[0])
    return Candidate(
        strategy=sync.strategy,
        batches=recipe.batches(topology),
        pinned=tuple(len(own - everywhere) for own in held),
        replicated=len(everywhere),
        every=sync.every,
        fragments=sync.fragments or min(8, model.num_layers),
        overlap=sync.overlap,
        codec=f"{read_codec(sync.codec).bits:g}-bit",
        exchange=recipe.experts.exchange,
        exchange_every=recipe.experts.exchange_every,
        interleave=recipe.experts.interleave,
        ahead=recipe.experts.ahead,
        row_codec=job.dtype,
        zero=deepspeed.get("zero_optimization", {}).get("stage", 0),
        stages=recipe.stages,
        micro_batches=recipe.train.accumulation,
        local_parallel=bool(recipe.experts.local_parallel),
    )


def _with_speeds(topology: Topology) -> tuple[Topology, list[str]]:
    """The same fleet, in which every cluster has a speed; and for which of them it is made up."""
    guessed = [each.name for each in topology.clusters if each.accelerator == "cpu" and not each.measured]
    some = MeasuredCompute(as_of="1970-01-01", step_s_per_token=1e-3)
    clusters = tuple(
        each.model_copy(update={"measured": some}) if each.name in guessed else each
        for each in topology.clusters
    )
    return topology.model_copy(update={"clusters": clusters}), guessed
