"""Writes a plan as a launchable recipe, by updating an existing recipe or creating a new one."""

from __future__ import annotations

import copy
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from moe_fragment.planning.architecture import to_transformers
from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.layout import cluster_partition
from moe_fragment.planning.cost_model.outer_state import has_error_feedback
from moe_fragment.planning.job import Job
from moe_fragment.planning.search.advice import summarize
from moe_fragment.planning.search.result import PlanRow
from moe_fragment.planning.search.timeouts import raised_timeouts
from moe_fragment.planning.search.variants import CODECS
from moe_fragment.prose import join_names
from moe_fragment.schema import ConfigError, dump_yaml, parse_yaml
from moe_fragment.settings.data import PATH_FIELDS, DataConfig
from moe_fragment.settings.deepspeed import is_bf16, offloads
from moe_fragment.settings.experts import ExchangeMode
from moe_fragment.settings.mode import expert_parallelism
from moe_fragment.settings.recipe import Recipe
from moe_fragment.settings.spelling import to_standard
from moe_fragment.settings.strategies import ALL_REDUCE
from moe_fragment.topology import Topology
from moe_fragment.units import exact_duration

_DEEPSPEED = {"bf16": {"enabled": True}, "data_types": {"grad_accum_dtype": "fp32"}}
"""Base DeepSpeed configuration of a new recipe. The plan adds its ZeRO and pipeline settings."""
_STEPS = 10_000
"""Training steps of a new recipe if the job has no token count."""


def new_file(path: str | Path) -> Path:
    """Expand `~` and check that a new file can be created at `path`. Call this before a long search.

    Raises:
        ConfigError: the file exists, or its directory does not.
    """
    path = Path(path).expanduser()
    if path.exists():
        raise ConfigError(f"{path}: already exists; choose another file name")
    if not path.parent.is_dir():
        raise ConfigError(f"{path}: {path.parent} is not a directory; create it or choose another path")
    return path


def write_recipe(
    row: PlanRow,
    topology: Topology,
    path: str | Path,
    recipe: Recipe | None = None,
    *,
    pretrained: str | None = None,
) -> Path:
    """Write a recipe (the YAML input of `launch`) for the plan `row`, and return its path.

    The plan sets the clusters, expert placement, sync strategy, batch split and parallelism inside clusters. All other
    settings come from `recipe`, whose name gets the suffix `-planned`. Unused clusters are removed from the topology
    and the data mixture. The recipe gets the plan's checkpoint interval. Timeouts that are too short are raised.

    Args:
        topology: the full topology, including unused clusters.
        recipe: the recipe to update. None creates one that is named after the file and uses the built-in corpus.
        pretrained: hub name or directory of a new recipe's initial weights. None initializes them randomly.

    Raises:
        ConfigError: the file exists or is not writable, or the recipe could not be launched. Nothing is written.
    """
    path = new_file(path)
    if recipe is None:
        data = _new_recipe(row, topology, path.stem, pretrained)
    else:
        data = _updated_recipe(row, topology, recipe)
    written = Recipe.from_dict(copy.deepcopy(data), where=str(path))
    model = row.job.model
    if model.num_experts and not written.mode.splits_layers:  # Placing the experts validates the placement.
        written.place(
            written.fleet(), num_experts=model.num_experts, layers=model.moe_layers, top_k=model.top_k
        )
    if timeouts := raised_timeouts(row, written.fabric):
        data["fabric"] = {**data.get("fabric", {}), **timeouts}
    try:
        with path.open("x", encoding="utf-8") as file:
            file.write(_heading(row) + dump_yaml(to_standard(data)))
    except OSError as error:
        raise ConfigError(f"{path}: cannot be written ({error.strerror})") from None
    return path


def _updated_recipe(row: PlanRow, topology: Topology, recipe: Recipe) -> dict[str, Any]:
    names = row.clusters
    data: dict[str, Any] = to_standard(parse_yaml(recipe.dump()))
    data["train"].pop("overlap", None)  # The plan sets the overlap options explicitly.
    data["name"] = f"{recipe.name}-planned"
    written_for = names[0] if names[0] in recipe.fleet().names else recipe.fleet().names[0]
    decided = recipe_sections(row, topology, recipe.deepspeed_config(written_for, row.job.model.hidden_size))
    for section in ("placement", "sync", "cross_cluster_pipeline"):
        data.pop(section, None)
    for field in ("checkpoint_every", "checkpoint_interval"):
        data["train"].pop(field, None)
    data |= decided | {"train": data["train"] | decided["train"]}
    data.setdefault("model", {}).update(model_fields(row))
    data["experts"] |= unplanned_expert_fields(recipe, row)
    for field in ("min_clusters", "min_clusters_to_start"):
        if required := getattr(recipe.fabric, field):
            requires_all = required == len(recipe.fleet().names)
            data["fabric"][field] = len(names) if requires_all else min(required, len(names))
    # A pipeline always waits for a lost cluster and then rolls back to a common checkpoint.
    if "cross_cluster_pipeline" in data:
        for field in ("min_clusters", "max_expert_staleness"):
            data.get("fabric", {}).pop(field, None)
    elif row.min_clusters > 1:
        data["fabric"] = {**data.get("fabric", {}), "min_clusters": row.min_clusters}
    if not topology.only(names).is_local:
        data.get("fabric", {}).pop("emulate", None)
    if row.job.sequence_length != recipe.data.sequence_length:
        data.setdefault("data", {})["sequence_length"] = row.job.sequence_length
    mixture = data.get("data", {}).get("mixture")
    if mixture:
        left = {name: weights for name, weights in mixture.items() if name in names}
        served = {domain for weights in left.values() for domain, weight in weights.items() if weight}
        lost = {domain for weights in mixture.values() for domain in weights} - served
        data["data"]["mixture"] = {} if lost and len(left) == len(names) else left
    _keep_data_at_its_sites(data, recipe, names)
    return data


def unplanned_expert_fields(recipe: Recipe, row: PlanRow) -> dict[str, Any]:
    """Return the fields of a recipe's `experts` section that no plan decides, and that apply to the plan `row`."""
    fields: dict[str, Any] = {}
    if recipe.experts.is_set("kernel"):
        fields["kernel"] = recipe.experts.kernel
    if recipe.experts.locality_bias and (len(row.clusters) == 1 or row.candidate.mode.dispatches_tokens):
        fields["locality_bias"] = recipe.experts.locality_bias
    return fields


def _keep_data_at_its_sites(data: dict[str, Any], recipe: Recipe, clusters: tuple[str, ...]) -> None:
    """Remove the dataset paths of unused clusters from `data`, in place.

    `data` is the new recipe as a dict, and `recipe` is the original. `clusters` names the clusters that remain in use.

    Raises:
        ConfigError: a remaining cluster would need a dataset that is stored only on other clusters.
    """
    fleet = recipe.fleet()
    section = data.get("data", {})
    before = recipe.data_readers()
    users = DataConfig(**section).users(clusters)
    for name, domain in section.get("domains", {}).items():
        readers = clusters if "cross_cluster_pipeline" in data else users[name]
        by_cluster = [field for field in PATH_FIELDS if isinstance(domain.get(field), dict)]
        for reader in readers:
            is_other_site = not fleet.is_local and reader in fleet.names and "files" in domain
            if reader not in before[name] and (by_cluster or is_other_site):
                raise ConfigError(
                    f"data.domains.{name}: the dataset is on {join_names(before[name])}, but the best plan reads "
                    f"it on {reader}. Make the dataset available on {reader}, and add it to that cluster's "
                    "data.mixture. Alternatively, plan again with --together to use all clusters, and choose a "
                    "--strategy other than pipeline"
                )
        for field in by_cluster:
            domain[field] = {reader: domain[field][reader] for reader in readers}


def _new_recipe(row: PlanRow, topology: Topology, name: str, pretrained: str | None) -> dict[str, Any]:
    job = row.job
    model: dict[str, Any] = {"pretrained": pretrained}
    if pretrained is None:
        family, fields = to_transformers(job.model)
        model = {"architecture": family, "config": fields}
    elif not job.model.num_experts:
        raise ConfigError(
            f"--model: {pretrained!r} has no routed experts, so launch cannot train it; omit --write"
        )
    decided = recipe_sections(row, topology, _DEEPSPEED)
    steps = _STEPS if job.tokens is None else max(1, round(job.tokens / job.tokens_per_step))
    return {
        "name": re.sub(r"[^A-Za-z0-9_.-]", "", name).lstrip("_.-") or "planned",
        "model": {**model, **model_fields(row)},
        "data": {"sequence_length": job.sequence_length},
        **decided,
        **({"fabric": {"min_clusters": row.min_clusters}} if row.min_clusters > 1 else {}),
        "train": {"steps": steps, "optimizer": job.optimizer, **decided["train"]},
    }


def _heading(row: PlanRow) -> str:
    """Return the YAML comment that summarizes the plan at the top of the recipe."""
    return f"# Written by `moe-fragment plan`: {row.name}, {row.placement}.\n# {summarize(row)}.\n"


def model_fields(row: PlanRow) -> dict[str, Any]:
    """Return the fields of a recipe's `model` section that a plan determines."""
    fields: dict[str, Any] = {"activation_checkpointing": row.candidate.checkpointing_level(row.job)}
    if row.job.expert_quantization is not None:
        fields["expert_quantization"] = row.job.expert_quantization
    return fields


def recipe_sections(
    row: PlanRow, topology: Topology, deepspeed: Mapping[str, Any], sync: Mapping[str, Any] | None = None
) -> dict[str, Any]:
    """Build the recipe sections that a plan determines, with `deepspeed` as the base DeepSpeed configuration.

    `sync` is the user's section, if the plan was made around it.

    Raises:
        ConfigError: `launch` cannot run the plan.
    """
    if row.obstacles:
        raise ConfigError(
            f"the plan {row.name} needs {join_names(row.obstacles)}, which `moe-fragment launch` does not "
            "support; choose another plan"
        )
    if row.too_full:
        raise ConfigError(
            f"{row.name} does not fit the memory of {', '.join(row.too_full)}; choose another plan"
        )
    c = row.candidate
    names = row.clusters
    if c.mode.splits_layers:
        layers = {name: cluster_partition(row.job.model, c, index)[1] for index, name in enumerate(names)}
        # The planner may cut a shortcut, whereas the trainer's own partition keeps it whole.
        pipeline = ({} if row.job.model.moe_shortcut else {"layers": layers}) | {
            "activation_quantization": row.job.dispatch_quantization,
            "warmup_micro_batches": c.warmup_micro_batches,
        }
        across = {"cross_cluster_pipeline": pipeline, "experts": {"expert_parallel": c.expert_parallel}}
    else:
        across = {
            "placement": _placement(row),
            "experts": _experts(row),
            "sync": dict(_sync(row) if sync is None else sync),
        }
    saves: dict[str, int | str] = {}
    if row.job.checkpoint_every:
        saves["checkpoint_every"] = row.job.checkpoint_every
    if (interval_s := row.checkpoint_interval_s) is not None:
        saves["checkpoint_interval"] = exact_duration(interval_s)
    return {
        "topology": _topology(topology, row),
        **across,
        "train": {
            "global_batch_size": sum(c.batches),
            "shares": dict(zip(names, c.batches, strict=True)),
            "gradient_accumulation_steps": c.micro_batches,
            **saves,
        },
        "deepspeed": {"config": _deepspeed(deepspeed, row)},
    }


def _topology(topology: Topology, row: PlanRow) -> dict[str, Any]:
    form = topology.only(row.clusters).to_dict()
    form["rails"] = min(row.fleet.rails, min(site.ranks for site in row.fleet.sites))
    for cluster in form["clusters"]:
        # Otherwise the measurement would be read as using the new recipe's checkpointing setting.
        if "step_s_per_token" in cluster.get("measured", {}):
            cluster["measured"].setdefault("step_recomputed", row.job.activation_checkpointing)
    return form


def _experts(row: PlanRow) -> dict[str, Any]:
    c = row.candidate
    exchange: ExchangeMode = "tokens" if len(row.clusters) == 1 else c.exchange
    mode = expert_parallelism(exchange)
    section: dict[str, Any] = {"exchange": exchange}
    for option in ("exchange_every", "interleave", "overlap_forward_backward", "delay_wgrad"):
        if getattr(c, option) != getattr(Candidate, option):  # Defaults are omitted.
            section[option] = getattr(c, option)
    if mode.dispatches_tokens:
        if row.job.traffic_budget:
            section["traffic_budget"] = f"{row.job.traffic_budget:.0f} B"
        elif row.job.traffic_budget_fraction:
            section["traffic_budget_fraction"] = row.job.traffic_budget_fraction
        if row.job.dispatch_quantization != "none":
            section["dispatch_quantization"] = row.job.dispatch_quantization
    for option, applies in (
        ("replica_quantization", not mode.masks_remote_experts),
        ("replica_refresh_every", mode.keeps_replicas),
        ("on_cluster_loss", mode.uses_remote_experts),
    ):
        if applies and (value := getattr(row.job, option)) != Job.model_fields[option].default:
            section[option] = value
    return section | {"expert_parallel": c.expert_parallel}


def _placement(row: PlanRow) -> dict[str, Any]:
    c = row.candidate
    if len(row.clusters) == 1:
        return {"policy": "even"}
    if not any(c.pinned):
        return {"policy": "replicated"}
    replicated = _range(sum(c.pinned), sum(c.pinned) + c.replicated)
    table = {}
    first = 0
    for name, count in zip(row.clusters, c.pinned, strict=True):
        table[name] = _range(first, first + count) + replicated
        first += count
    return {"policy": "manual", "table": table}


def _range(first: int, end: int) -> list[str]:
    return [f"{first}-{end - 1}"] if end > first else []


def _sync(row: PlanRow) -> dict[str, Any]:
    c = row.candidate
    if len(row.clusters) == 1:
        return {"strategy": ALL_REDUCE}
    values: dict[str, Any] = {
        "every": c.every,
        "fragments": c.fragments,
        "overlap": c.overlap,
        "codec": CODECS[c.codec],
    }
    if has_error_feedback(c):
        values["error_feedback"] = 1.0
    if (
        c.requantize and c.is_requantized and not c.overlaps_interval
    ):  # Overlapped local SGD has it by default.
        values["requantize"] = True
    if c.overlap_grad_reduce:
        values["overlap_grad_reduce"] = True
    if c.mode.has_outer_steps and c.has_outer_momentum:
        values["outer"] = {"auto_scale": True}
    given = {
        name: value for name, value in values.items() if name in c.mode.sync.options and value is not None
    }
    return {"strategy": c.strategy, **given}


def _deepspeed(config: Mapping[str, Any], row: PlanRow) -> dict[str, Any]:
    """Return a copy of a DeepSpeed configuration with the plan's precision, ZeRO stage, offloading and pipeline."""
    c = row.candidate
    section = copy.deepcopy(dict(config))
    if is_bf16(section) != (row.job.dtype == "bf16"):
        section["bf16"] = {"enabled": row.job.dtype == "bf16"}
        section.setdefault("data_types", {"grad_accum_dtype": "fp32"})
    zero = {**section.get("zero_optimization", {}), "stage": c.zero}
    zero.pop("compute_grad_norm", None)
    if not c.offload:
        zero.pop("offload_optimizer", None)
    elif not offloads(section):
        zero["offload_optimizer"] = {"device": "cpu", "pin_memory": True}
    section["zero_optimization"] = zero
    section.pop("pipeline", None)
    section.pop("tensor_parallel", None)  # Plans assume none.
    if c.stages > 1:
        section["pipeline"] = {"stages": c.stages}
    if section.get("bf16", {}).get("enabled") and c.zero == 3:
        section["communication_data_type"] = "fp32"
    return section


save_recipe = write_recipe  # Released name.
