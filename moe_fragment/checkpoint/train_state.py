"""The training state of one rank that checkpoints save and recovery restores."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import Any

from moe_fragment.catalog.parts import Parts, held_parts
from moe_fragment.checkpoint.format import BaseRecord
from moe_fragment.checkpoint.frozen_record import FrozenRecord
from moe_fragment.checkpoint.vocabulary_record import VocabularyRecord
from moe_fragment.models.initial_experts import InitialExperts
from moe_fragment.models.materialize import InitialWeights
from moe_fragment.placement import Placement
from moe_fragment.sync.protocol import SyncStrategy
from moe_fragment.sync.sharded_state import ShardedState


@dataclass(frozen=True, kw_only=True)
class ModelInfo:
    """Metadata about the whole model, such as its transformers configuration.

    A rank holds only part of the model, so it cannot derive this metadata from its own modules.
    """

    config: dict[str, Any]
    """The transformers configuration as a dictionary. A run resumes only from checkpoints that match it."""
    frozen_experts: bool = False
    """Whether all routed experts are frozen, in which case failover needs no expert backup."""
    router_bias_update_rate: float | None = None
    """Step size of auxiliary-loss-free load balancing. 0 disables the updates and None selects the default."""
    base: BaseRecord | None = None
    """Name, revision and fingerprint of the pretrained model that holds the frozen weights."""
    frozen: FrozenRecord | None = None
    """See `Manifest.frozen`. `FleetManager.prepare` sets it."""
    compute_dtype: str = ""
    """See `Manifest.compute_dtype`. `FleetManager.prepare` sets it."""
    generation_config: bytes | None = None
    """Contents of the `generation_config.json` to export."""
    pipeline_layers: dict[str, int] = field(default_factory=dict)
    """Number of decoder layers by cluster name in a cross-cluster pipeline; empty otherwise."""
    initial_experts: InitialExperts | None = None
    """The weights of all experts before training, from which frozen replicas can be loaded."""
    skipped_weights: InitialWeights | None = None
    """The initial weights, if the model was built without them. They are loaded only if no checkpoint applies."""
    keeps_initial_weights: bool = False
    """Whether each rank keeps a host copy of its initial trainable weights, as the reference model."""


@dataclass(frozen=True, kw_only=True)
class TrainState:
    """References to the model, optimizer and sync state of one rank, with their checkpoint metadata."""

    model: Any
    shards: ShardedState
    sync: SyncStrategy
    placement: Placement
    info: ModelInfo
    shapes: dict[str, list[int]]
    """Shape of each canonical parameter that the cluster trains."""
    tokenizer: Any
    """The tokenizer to save for export, or None."""
    data_fingerprint: str = ""
    saves_buffers: bool
    """Whether this rank saves the model's buffers. One rank per pipeline stage does."""
    masks_lost_experts: bool = False
    """Whether training continues without an absent cluster's experts, rather than with frozen replicas of them."""
    base_fingerprint: str = ""
    """See `Identity.base`."""
    objective: str = ""
    """See `Manifest.objective`."""
    settings_fingerprint: str = ""
    """See `Identity.settings`."""
    vocabulary: VocabularyRecord | None = None
    """See `Manifest.vocabulary`."""

    def parts_of(self, clusters: Collection[str]) -> Parts:
        """Return the experts, or the layers of a cross-cluster pipeline, that any of `clusters` holds."""
        return held_parts(self.placement, self.info.pipeline_layers, clusters)

    @property
    def essential_clusters(self) -> Sequence[int]:
        """Indices of the clusters that hold parameters which no other cluster has."""
        layers = self.info.pipeline_layers
        return [
            index
            for index, name in enumerate(self.placement.clusters)
            if (name in layers if layers else self.placement.is_sole_holder(index))
        ]
