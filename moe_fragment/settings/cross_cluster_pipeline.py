"""The `cross_cluster_pipeline` section of a recipe: pipeline parallelism with different layers on each cluster."""

from __future__ import annotations

from typing import ClassVar, Literal

from pydantic import Field

from moe_fragment.schema import Count
from moe_fragment.settings.dispatch_quantization import RowLevel
from moe_fragment.settings.spelling import RecipeSection


class CrossClusterPipelineConfig(RecipeSection):
    """The `cross_cluster_pipeline` section: layers are partitioned over the clusters in topology order."""

    prefix: ClassVar[str] = "chain."
    layers: dict[str, Count] | Literal["measured"] = "measured"
    """Number of decoder layers per cluster; the first also holds the embedding and the last the LM head. `measured`
    partitions by each cluster's speed and memory at startup."""
    rows: RowLevel = "exact"
    """Wire format of activations and their gradients during training. Takes the values of
    `experts.dispatch_quantization`: activations use the dispatch format, and gradients the combine format."""
    cover: int | None = Field(default=None, ge=0)
    """Extra warm-up micro-batches per link, which hide its latency at the cost of activation memory. Default: as many
    as bandwidth and round-trip time require and memory allows."""
