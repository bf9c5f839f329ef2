"""Check that the DeepSpeed configurations of the clusters fit each other and the topology."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from moe_fragment.schema import ConfigError, FieldError
from moe_fragment.settings.deepspeed import (
    MEASURED,
    DeepSpeedConfig,
    check_deepspeed_config,
    is_bf16,
    partition_method,
    pipeline_stages,
    tensor_parallel_size,
)
from moe_fragment.settings.deepspeed_auto import written_config
from moe_fragment.topology import Topology

Engines = Mapping[str, Mapping[str, Any]]
"""The resolved DeepSpeed configuration of each cluster, by cluster name."""


def check_written_configs(section: DeepSpeedConfig, topology: Topology, *, for_script: bool) -> None:
    """Raise `FieldError` if the DeepSpeed configuration of a cluster is invalid by itself."""
    for cluster in topology.clusters:
        field = f"deepspeed.clusters.{cluster.name}" if cluster.name in section.clusters else "deepspeed"
        written = written_config(section, cluster.name)
        try:
            check_deepspeed_config(written, field, on_cpu=cluster.accelerator == "cpu", for_script=for_script)
        except ConfigError as error:
            raise FieldError(field, str(error).removeprefix(f"{field}: ")) from None


def check_group_sizes(
    engines: Engines, topology: Topology, expert_shares: Mapping[str, Sequence[float]]
) -> None:
    """Raise `FieldError` unless every cluster's ranks can be divided as its kinds of parallelism require."""
    for name, ranks in zip(topology.names, topology.sizes, strict=True):
        stages = pipeline_stages(engines[name])
        if ranks % stages:
            raise FieldError(
                "deepspeed",
                f"pipeline.stages: expected a divisor of the {ranks} ranks of cluster {name}, got {stages}",
            )
        size = tensor_parallel_size(engines[name])
        if ranks % size:
            raise FieldError(
                "deepspeed",
                f"tensor_parallel.autotp_size: expected a divisor of the {ranks} ranks of cluster {name}, got "
                f"{size}; change it, or give that cluster its own configuration in deepspeed.clusters",
            )
        width = ranks // stages
        if name in expert_shares and len(expert_shares[name]) != width:
            group = "cluster" if stages == 1 else "stage"
            raise FieldError(
                f"experts.expert_parallel.{name}",
                f"expected {width} numbers, one per rank of the {group}, got {len(expert_shares[name])}; each "
                "number is that rank's share of the experts",
            )


def check_same_precision(engines: Engines) -> None:
    """Raise `FieldError` if some clusters train in bf16 and others in fp32."""
    first = next(iter(engines))
    for name, config in engines.items():
        if is_bf16(config) != is_bf16(engines[first]):
            in_bf16 = name if is_bf16(config) else first
            in_fp32 = first if is_bf16(config) else name
            raise FieldError(
                f"deepspeed.clusters.{name}",
                f"cluster {in_bf16} trains in bf16, but cluster {in_fp32} trains in fp32. Clusters exchange "
                "activations, so set bf16.enabled to the same value on every cluster",
            )


def check_same_stages(engines: Engines, rails: int) -> None:
    """Raise `FieldError` unless clusters that hold the same layers split them, and the rails, in the same way."""
    first = next(iter(engines))
    stages = pipeline_stages(engines[first])
    for name, config in engines.items():
        for field, read in (("stages", pipeline_stages), ("partition", partition_method)):
            if read(config) != read(engines[first]) and (stages > 1 or field == "stages"):
                raise FieldError(
                    "deepspeed",
                    f"pipeline.{field}: {read(config)} on cluster {name}, {read(engines[first])} on cluster "
                    f"{first}; use the same value on every cluster. Clusters can exchange tokens only if they "
                    "split the model into the same pipeline stages",
                )
    if rails % stages:
        raise FieldError(
            "topology.rails",
            f"expected a multiple of the {stages} stages (pipeline.stages), got {rails}; "
            "every stage needs the same number of rails",
        )


def check_cross_cluster_partition(layers: Mapping[str, int] | None, engines: Engines) -> None:
    """Raise `FieldError` if a cross-cluster pipeline cannot give each cluster's stages the given `layers`."""
    if len(engines) == 1:
        raise FieldError("cross_cluster_pipeline", "expected two clusters or more, the topology has one")
    for name, config in engines.items():
        stages = pipeline_stages(config)
        field = f"cross_cluster_pipeline.layers.{name}"
        if layers is not None and name not in layers:
            raise FieldError(
                field,
                "required, because other clusters have a layer count; set one for all clusters or for none",
            )
        if layers is not None and layers[name] < stages:
            raise FieldError(field, f"expected at least {stages} layers, one per stage, got {layers[name]}")
        if stages > 1 and partition_method(config) == MEASURED:
            raise FieldError(
                "deepspeed",
                f"pipeline.partition: {MEASURED} is not supported with cross_cluster_pipeline, because the "
                "clusters hold different layers; set it to `parameters` or `uniform`",
            )
