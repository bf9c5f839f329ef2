"""What a launch would do, without doing it: where ranks run, what they hold, and what crosses between clusters."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from moe_fragment.data.preview import preview
from moe_fragment.launch.fleet import place_ranks
from moe_fragment.launch.remote.ssh import host_of
from moe_fragment.planning import fleet_of, predict
from moe_fragment.planning.candidate import Candidate, Engine
from moe_fragment.planning.cost_model.parameters import count, count_trainable
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.planning.search.layouts import Layouts
from moe_fragment.planning.search.pipelines import Partitioner
from moe_fragment.schema import ConfigError, FieldError
from moe_fragment.settings.codecs import read_codec
from moe_fragment.settings.deepspeed import offloads
from moe_fragment.settings.recipe import Recipe
from moe_fragment.topology import Topology
from moe_fragment.topology.measurements import MeasuredCompute
from moe_fragment.train.preflight.planner_inputs import job_of
from moe_fragment.train.preflight.validate import accept


def rehearse(path: Path, overrides: Sequence[str] = ()) -> dict[str, Any]:
    """Check a recipe as a launch would, and say what that would do.

    Args:
        path: of the recipe.
        overrides: changes to it.

    Returns:
        `run_dir`, `coordinator`, `clusters` (name, host, ranks, devices, sequences, layers, experts, memory_bytes
        of the fullest rank and what it has), `links` (from, to, bytes_per_step), `step_s` or None where nobody
        knows how fast clusters compute, `parameters` (trainable, total), and `notes`.

    Raises:
        ConfigError: it cannot be launched.
    """
    recipe = Recipe.load(path, overrides)
    topology = recipe.fleet()
    devices = place_ranks(topology, accept(path, overrides))
    data = preview(recipe)
    job = job_of(recipe)
    notes = recipe.deepspeed_notes(topology.names, job.model.hidden_size)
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
    if not recipe.data.packing and any("example" in domain for domain in data["domains"]):
        notes.append(
            f"the estimates assume {job.sequence_length:,} tokens per example; shorter ones cost less"
        )
    if candidate.layers:
        held = ", ".join(
            f"{name} {count}" for name, count in zip(topology.names, candidate.layers, strict=True)
        )
        how = "" if recipe.given_layers else ", as estimated; the run measures its clusters"
        notes.append(f"layers of the chain: {held}{how}")
    clusters = [
        {
            "name": cluster.name,
            "host": host_of(cluster) or "this machine",
            "scheduler": "Slurm" if cluster.start and cluster.start.slurm else None,
            "ranks": cluster.size,
            "devices": devices.get(cluster.name) if cluster.accelerator != "cpu" else None,
            "accelerator": cluster.accelerator,
            "sequences": candidate.sequences if candidate.layers else candidate.batches[at],
            "layers": candidate.layers[at] if candidate.layers else job.model.num_layers,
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
        "steps": data["steps"],
        "data": data,
        "coordinator": topology.coordinator,
        "parameters": {"trainable": count_trainable(job.model).total, "total": count(job.model).total},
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
    if recipe.chain is not None:
        return _chain_of(recipe, job, recipe.chain.cover)
    topology, model, sync = recipe.fleet(), job.model, recipe.sync
    layers = range(model.dense_layers, model.num_layers)
    placement = recipe.place(topology, num_experts=model.num_experts, layers=layers, top_k=None)
    # Tables may differ by layer; the planner knows one kind.
    held = [{*placement.experts_of(layers[0], cluster)} for cluster in range(len(topology.names))]
    everywhere = set.intersection(*held)
    engines = _engines(recipe)
    return Candidate(
        strategy=sync.strategy,
        batches=recipe.batches(topology),
        pinned=tuple(len(own - everywhere) for own in held),
        replicated=len(everywhere),
        every=sync.every,
        fragments=sync.fragments or min(8, model.num_layers),
        overlap=sync.overlap,
        codec=f"{read_codec(sync.codec).bits:g}-bit",
        early=sync.early,
        exchange=recipe.experts.exchange,
        exchange_every=recipe.experts.exchange_every,
        interleave=recipe.experts.interleave,
        ahead=recipe.experts.ahead,
        defer=recipe.experts.defer,
        row_codec=job.dtype,
        **engines[0]._asdict(),
        engines=engines if len(set(engines)) > 1 else (),
        micro_batches=recipe.train.accumulation,
        local_parallel=bool(recipe.experts.local_parallel),
    )


def _engines(recipe: Recipe) -> tuple[Engine, ...]:
    configs = {name: recipe.deepspeed_config(name) for name in recipe.fleet().names}
    return tuple(
        Engine(config["zero_optimization"]["stage"], offloads(config), recipe.stages_of(name))
        for name, config in configs.items()
    )


def _chain_of(recipe: Recipe, job: Job, cover: int | None) -> Candidate:
    """What a run would measure, layers and cover, is as the planner would choose it."""
    topology, given = recipe.fleet(), recipe.given_layers
    layout = Candidate(
        strategy="pipeline",
        batches=recipe.batches(topology),
        pinned=(0,) * len(topology.names),
        replicated=job.model.num_experts,
        exchange="local",
        micro_batches=recipe.train.accumulation,
        local_parallel=bool(recipe.experts.local_parallel),
        layers=tuple(given[name] for name in topology.names) if given else (),
        engines=_engines(recipe),
    )
    cuts = Partitioner(job, _comparable(recipe, job), layout, Layouts(job))
    if cover is None:
        return next(cuts.fitting(), replace(cuts.fastest, cover=0))
    return cuts.with_warmup(cover) or replace(cuts.fastest, cover=cover)


def _comparable(recipe: Recipe, job: Job) -> Fleet:
    """A recipe's fleet; unless the speed of every cluster is known, all ranks count alike."""
    topology = recipe.fleet()
    fleet = partial(fleet_of, dtype=job.dtype, streams=recipe.fabric.streams, emulated=recipe.fabric.emulate)
    with contextlib.suppress(ConfigError, FieldError):
        return fleet(topology)[0]
    alike = [each.model_copy(update={"accelerator": "cpu", "measured": None}) for each in topology.clusters]
    return fleet(_with_speeds(topology.model_copy(update={"clusters": tuple(alike)}))[0])[0]


def _with_speeds(topology: Topology) -> tuple[Topology, list[str]]:
    """The same fleet, in which every cluster has a speed; and for which of them it is made up."""
    guessed = [each.name for each in topology.clusters if each.accelerator == "cpu" and not each.measured]
    some = MeasuredCompute(as_of="1970-01-01", step_s_per_token=1e-3)
    clusters = tuple(
        each.model_copy(update={"measured": some}) if each.name in guessed else each
        for each in topology.clusters
    )
    return topology.model_copy(update={"clusters": clusters}), guessed
