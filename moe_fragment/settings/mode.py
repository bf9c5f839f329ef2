"""How a run divides its work among clusters, resolved from the configuration.

Clusters divide either the experts of every layer, or the layers themselves (`cross_cluster_pipeline`). That choice and
`experts.exchange` have consequences for data loading, routing, evaluation and recovery. `resolve_mode` derives all of
them, so that other modules ask `config.mode` for the consequence and never test those settings.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from moe_fragment.settings.cross_cluster_pipeline import CrossClusterPipelineConfig
from moe_fragment.settings.dispatch_quantization import DispatchQuantization
from moe_fragment.settings.experts import ExchangeMode, ExpertsConfig
from moe_fragment.settings.spelling import legacy_value

LossResponse = Literal["keep_replicas", "load_replicas", "mask", "wait", "roll_back"]


@dataclass(frozen=True, kw_only=True)
class Parallelism:
    """How clusters divide a step's work. The modes of the trainer and of the planner both extend this."""

    partition_unit: Literal["experts", "layers"]
    """What is assigned to clusters, and reassigned in a failover."""
    replicates_trunk: bool
    """Whether every cluster has the whole trunk, so that clusters synchronize it and can repeat each other's work."""
    splits_batch: bool
    """Whether each cluster computes only its share of the global batch. Otherwise, each reads and computes all data."""
    dispatches_tokens: bool = False
    """Whether training sends tokens to the experts of other clusters."""
    gathers_weights: bool = False
    """Whether training fetches the weights of other clusters' experts."""
    keeps_replicas: bool = False
    """Whether training computes other clusters' experts from frozen replicas, even while all clusters are present."""
    masks_remote_experts: bool = False
    """Whether no training step can select the experts of other clusters."""

    @property
    def splits_layers(self) -> bool:
        """Whether the clusters form a pipeline, in which each holds only some layers."""
        return self.partition_unit == "layers"

    @property
    def uses_remote_experts(self) -> bool:
        """Whether MoE layers communicate with other clusters during training. Otherwise, they route locally."""
        return self.dispatches_tokens or self.gathers_weights


@dataclass(frozen=True, kw_only=True)
class Mode(Parallelism):
    """What a configuration implies for the work of each cluster."""

    on_cluster_loss: LossResponse
    """What the remaining clusters do when a cluster is lost."""
    quantization: DispatchQuantization
    """The wire format of the activations and gradients that cross between clusters."""
    quantization_setting: str
    """The name of the setting that selects `quantization`."""
    warmup_micro_batches: int | None = 0
    """Extra pipeline warm-up micro-batches per link, or None if they are to be chosen from measurements."""

    @property
    def activation_quantization(self) -> str:
        """`quantization` in its legacy spelling, for backward compatibility."""
        return legacy_value(self.quantization_setting, self.quantization)

    @property
    def masks_lost_experts(self) -> bool:
        """Whether training continues without a lost cluster's experts."""
        return self.on_cluster_loss == "mask"

    @property
    def needs_all_clusters(self) -> bool:
        """Whether no step can run while a cluster is absent, whatever the placement of the experts."""
        return self.on_cluster_loss == "roll_back"

    def evaluates_locally(self, *, is_fully_replicated: bool) -> bool:
        """Return whether evaluation, which always uses all experts, routes tokens only within their cluster."""
        return self.splits_layers or (is_fully_replicated and not self.uses_remote_experts)

    def rail_groups(self, stages: int) -> int:
        """Return into how many groups a cluster with `stages` pipeline stages divides its rails.

        A stage has its own rails only if it has a peer with the same layers in the other clusters.
        """
        return stages if self.replicates_trunk else 1


LAYER_PARALLELISM = Parallelism(partition_unit="layers", replicates_trunk=False, splits_batch=False)


def expert_parallelism(exchange: ExchangeMode) -> Parallelism:
    """Return the parallelism of clusters that divide the experts, for a value of `experts.exchange`."""
    return Parallelism(
        partition_unit="experts",
        replicates_trunk=True,
        splits_batch=True,
        dispatches_tokens=exchange == "tokens",
        gathers_weights=exchange == "weights",
        keeps_replicas=exchange == "replicas",
        masks_remote_experts=exchange == "local",
    )


def resolve_mode(experts: ExpertsConfig, pipeline: CrossClusterPipelineConfig | None) -> Mode:
    """Derive the mode from the `experts` and `cross_cluster_pipeline` sections."""
    if pipeline is not None:
        return Mode(
            **vars(LAYER_PARALLELISM),
            on_cluster_loss="roll_back",
            quantization=pipeline.activation_quantization,
            quantization_setting="cross_cluster_pipeline.activation_quantization",
            warmup_micro_batches=pipeline.warmup_micro_batches,
        )
    return Mode(
        **vars(expert_parallelism(experts.exchange)),
        on_cluster_loss=_loss_response(experts),
        quantization=experts.dispatch_quantization,
        quantization_setting="experts.dispatch_quantization",
    )


def _loss_response(experts: ExpertsConfig) -> LossResponse:
    if experts.exchange == "replicas":
        return "keep_replicas"
    if experts.masks_lost_experts:
        return "mask"
    return "load_replicas" if experts.on_cluster_loss == "replicas" else experts.on_cluster_loss
