"""Rejects combinations of sections before any process starts, and resolves what depends on the batch size."""

from __future__ import annotations

from collections.abc import Sequence

from moe_fragment.schema import (
    FieldError,
)
from moe_fragment.settings.cross_cluster_pipeline import reject_unused_fields
from moe_fragment.settings.deepspeed import (
    engine_values,
)
from moe_fragment.settings.deepspeed_auto import resolve_config
from moe_fragment.settings.engine_checks import (
    check_cross_cluster_partition,
    check_group_sizes,
    check_same_precision,
    check_same_stages,
    check_written_configs,
)
from moe_fragment.settings.fleet_sections import FleetSections
from moe_fragment.settings.option_rules import find_conflict
from moe_fragment.settings.options import (
    EXPERT_PARALLEL,
    Values,
    fleet_values,
)
from moe_fragment.settings.overlap import choose_overlap
from moe_fragment.settings.section_checks import check_cluster_names, check_fabric, check_retirement
from moe_fragment.settings.storage_paths import check_no_overlap
from moe_fragment.topology import Topology


def check_sections(config: FleetSections, topology: Topology) -> None:
    """Raise `FieldError` unless the settings are consistent with each other and with `topology`."""
    if config.script_args and config.script is None:
        raise FieldError("script_args", "has no effect without script; set script, or remove script_args")
    shares = config.train.shares if isinstance(config.train.shares, dict) else {}
    check_cluster_names("train.shares", shares, topology)
    if config.train.early_stopping_patience and config.sync.is_asynchronous:
        raise FieldError(
            "train.early_stopping_patience",
            "asynchronous clusters have no common step at which to stop; remove it and export the best step "
            "afterwards, or set sync.strategy: diloco",
        )
    _check_layout(config, topology)
    check_fabric(config.fabric, topology)
    if config.remote_storage_path is not None:
        others = {"out": str(config.run_directory), "fabric.object_store": config.object_store_path}
        check_no_overlap(config.remote_storage_path, others)
    check_cluster_names("placement.reset_experts", config.placement.reset_experts, topology)
    check_retirement(config.placement, topology, config.fixed_clusters_reason)


def apply_batch_size[Config: FleetSections](config: Config, topology: Topology) -> Config:
    """Check and resolve the settings that depend on the batch size, which a script provides only in `prepare`."""
    shares = config.train.shares if isinstance(config.train.shares, dict) else {}
    batches: Sequence[float] = config.batches(topology)
    if not config.train.global_batch_size:  # A script has not provided its batch size yet.
        batches = [shares.get(name, 1) for name in topology.names]
    if not config.mode.uses_remote_experts and not config.sync.is_gradient and 0 in batches:
        raise FieldError(
            "train.shares",
            f"cluster {topology.names[batches.index(0)]} gets 0 sequences per step. That leaves it no work, "
            f"because with experts.exchange: {config.experts.exchange} a cluster computes only its own sequences. "
            "Raise its share of the batch or the global batch size",
        )
    if config.train.overlap == "auto" and config.train.global_batch_size and len(topology.names) > 1:
        return _with_automatic_overlap(config, topology)
    return config


def _with_automatic_overlap[Config: FleetSections](config: Config, topology: Topology) -> Config:
    """Return a copy with the settings that `train.overlap: auto` chooses, except for those that the user set."""
    micro_batches = config.train.gradient_accumulation_steps
    sizes = [
        batch * config.stages_of(name) * config.tensor_parallel_size(name) // (ranks * micro_batches)
        for name, batch, ranks in zip(topology.names, config.batches(topology), topology.sizes, strict=True)
        if batch
    ]
    clusters = _option_values(config, topology).values()
    chosen = choose_overlap(clusters, micro_batches=micro_batches, micro_batch_size=min(sizes))
    for setting, value in chosen.items():
        name, field = setting.split(".")
        section = getattr(config, name)
        if not section.is_set(field):
            config = config.model_copy(update={name: section.model_copy(update={field: value})})
    return config


def _check_layout(config: FleetSections, topology: Topology) -> None:
    section = config.deepspeed_or_default
    check_cluster_names("deepspeed.clusters", section.clusters, topology)
    check_cluster_names("experts.expert_parallel", config.given_local_shares, topology)
    check_cluster_names("cross_cluster_pipeline.layers", config.given_layers or {}, topology)
    check_written_configs(section, topology, for_script=config.script is not None)
    engines = {name: resolve_config(section, name, lambda: topology).config for name in topology.names}
    check_group_sizes(engines, topology, config.given_local_shares)
    check_same_precision(engines)
    _check_options(config, topology)
    if config.mode.replicates_trunk:
        check_same_stages(engines, topology.num_rails)
        return
    reject_unused_fields(config.placement, config.experts, config.sync)
    check_cross_cluster_partition(config.given_layers, engines)
    if config.train.profile_only:
        raise FieldError(
            "cross_cluster_pipeline",
            "profiling needs the whole model on each cluster; remove cross_cluster_pipeline while you run "
            "`moe-fragment profile`",
        )


def _check_options(config: FleetSections, topology: Topology) -> None:
    for cluster, values in _option_values(config, topology).items():
        if conflict := find_conflict(values, cluster):
            error = FieldError(conflict.option.setting, conflict.message)
            raise FieldError("deepspeed", str(error)) if conflict.option.in_deepspeed else error


def _option_values(config: FleetSections, topology: Topology) -> dict[str, Values]:
    """Return the settings that the option rules refer to, by cluster."""
    shared = fleet_values(config)
    return {
        name: {
            **shared,
            **engine_values(config.unresolved_engine(name)),
            EXPERT_PARALLEL.key: config.local_shares(topology, name),
        }
        for name in topology.names
    }
