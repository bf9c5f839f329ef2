"""Reduces a model to one rank's part, and loads the weights of that part.

The layers of other pipeline stages are removed first, then the experts of other clusters and ranks. Tensor parallelism
and ZeRO-3 split each remaining weight as it is read, so no rank ever holds the whole model.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, cast

import torch
import torch.distributed as dist
from deepspeed.accelerator import get_accelerator
from torch import nn

from moe_fragment.backends.base import Shared
from moe_fragment.backends.deepspeed.pipeline.cross_cluster_partition import ClusterPartition
from moe_fragment.backends.deepspeed.pipeline.engine import PrunedStage
from moe_fragment.backends.deepspeed.pipeline.partition import partition, partition_by_measurement
from moe_fragment.backends.deepspeed.pipeline.stages import is_tied, trained_weight
from moe_fragment.backends.deepspeed.tensor_parallel.layers import (
    Slices,
    split_model,
)
from moe_fragment.experts import ExpertParallel
from moe_fragment.fabric import Fabric
from moe_fragment.models.fragment import fragment
from moe_fragment.models.materialize import Weights, materialize
from moe_fragment.optim.muon_parameters import MatrixLayout, find_muon_matrices
from moe_fragment.placement import Placement
from moe_fragment.settings.deepspeed import (
    MEASURED,
    PARTLY_FROZEN_BUCKET,
    is_bf16,
    partition_method,
    pipeline_stages,
    tensor_parallel_size,
)
from moe_fragment.settings.dispatch_quantization import DISPATCH_FORMATS, RowFormats


@dataclass(frozen=True, kw_only=True)
class ClusterLayout:
    """How the ranks of one cluster divide a model, and how they reach the rest of it."""

    deepspeed: Mapping[str, Any]
    """A DeepSpeed configuration that `check_deepspeed_config` accepts."""
    placement: Placement
    expert_shares: Sequence[float] | None = None
    """Each rank's relative share of its stage's experts; None disables expert parallelism."""
    cluster_partition: ClusterPartition | None = None
    """The layers of each cluster in a cross-cluster pipeline; None if every cluster has all layers."""
    rows: RowFormats = DISPATCH_FORMATS["none"]
    """Quantization of dispatched tokens, or of activations in a cross-cluster pipeline."""
    gathers_weights: bool = False
    """Whether to gather remote experts' weights instead of dispatching tokens."""
    micro_batch_shape: tuple[int, int] = (1, 128)
    """The sequences and tokens per sequence with which a pipeline's layers are timed."""
    micro_batches: int = 1
    """The number of micro-batches per step for which a pipeline is partitioned."""
    is_partly_frozen: bool = False
    """Whether the model has LoRA adapters or frozen parameters."""

    @property
    def stages(self) -> int:
        """The number of pipeline stages inside the cluster."""
        return pipeline_stages(self.deepspeed)

    @property
    def zero_stage(self) -> int:
        """The ZeRO stage, from 0 to 3."""
        return int(self.deepspeed["zero_optimization"]["stage"])

    @property
    def dtype(self) -> torch.dtype:
        """The precision of the weights."""
        return torch.bfloat16 if is_bf16(self.deepspeed) else torch.float32

    def engine_config(self, accumulation: int) -> dict[str, Any]:
        """Return the configuration to pass to DeepSpeed. The fleet does the batching and the gradient clipping."""
        config = {
            "steps_per_print": 10**9,
            **self.deepspeed,
            "train_micro_batch_size_per_gpu": 1,
            "gradient_accumulation_steps": accumulation,
            "gradient_clipping": 0.0,
        }
        config.pop("tensor_parallel", None)
        if self.is_partly_frozen:
            config["zero_optimization"] = {
                "reduce_bucket_size": PARTLY_FROZEN_BUCKET,
                **config["zero_optimization"],
            }
        return config


@dataclass(kw_only=True)
class ModelShard:
    """One rank's part of a model, which has no optimizer yet."""

    model: Any
    layout: ClusterLayout
    device: torch.device
    stage: PrunedStage | None
    """This rank's pipeline stage; None without a pipeline."""
    shared: Shared | None
    """See `Backend.shared`."""
    muon_matrices: Mapping[str, MatrixLayout]
    """The parameters that Muon would train. Their shapes are known only until the weights are split."""
    slices: Slices = field(default_factory=dict)
    """The weights that tensor parallelism has split."""

    def load(self, weights: Weights | None, *, skip_trainable: bool = False) -> None:
        """Load this rank's weights onto its device; collective over the cluster.

        Args:
            weights: the source of values for parameters on the meta device.
            skip_trainable: whether to leave trainable parameters as NaN, because a checkpoint will overwrite them.
        """
        layout = self.layout
        if (tensor_ranks := tensor_parallel_size(layout.deepspeed)) > 1:
            self.slices = split_model(
                self.model,
                weights,
                tensor_ranks,
                overlap=layout.deepspeed["tensor_parallel"].get("tp_overlap_comm", False),
                device=self.device,
                dtype=layout.dtype,
                skip_trainable=skip_trainable,
            )
        partitioner = None
        if layout.zero_stage == 3:
            partitioner = _Zero3Partitioner(layout.engine_config(layout.micro_batches))
        materialize(
            self.model,
            weights,
            device=self.device,
            dtype=layout.dtype,
            on_parameter=partitioner,
            skip_trainable=skip_trainable,
        )


def shard_model(model: Any, weights: Weights | None, layout: ClusterLayout, fabric: Fabric) -> ModelShard:
    """Remove the layers and experts of other ranks from a complete model, in place; collective over the cluster.

    `weights` is read only to time the layers of a pipeline. Call `ModelShard.load` next.

    Raises:
        ConfigError: the model cannot be split into the configured pipeline stages.
        ValueError: the model's experts cannot be split across clusters as the placement specifies.
    """
    logging.getLogger("DeepSpeed").setLevel(logging.WARNING)
    index, stage_rank = divmod(fabric.local_rank, fabric.local_ranks // layout.stages)
    groups = []
    if layout.expert_shares is not None or layout.gathers_weights:
        groups = _stage_groups(fabric.local_ranks, layout.stages)
    parallel = None
    if layout.expert_shares is not None:
        parallel = ExpertParallel(stage_rank, layout.expert_shares, *groups[index])
    shared = None if layout.cluster_partition is None else _find_shared(model, layout.cluster_partition)
    bounds = _stage_bounds(model, weights, layout, fabric)
    stage = None if bounds is None else PrunedStage(model, bounds, index)
    fragment(model, layout.placement, fabric, parallel, part=stage is not None, rows=layout.rows)
    if layout.gathers_weights:
        model.fragmented.enable_weight_gather(groups[index])
    return ModelShard(
        model=model,
        layout=layout,
        device=torch.device(get_accelerator().current_device_name()),
        stage=stage,
        shared=shared,
        muon_matrices=find_muon_matrices(model, model.fragmented),
    )


def _stage_bounds(
    model: Any, weights: Weights | None, layout: ClusterLayout, fabric: Fabric
) -> Sequence[int] | None:
    """Return the layer boundaries of this cluster's pipeline stages, or None without a pipeline."""
    if layout.cluster_partition is not None:
        return partition(model, layout.deepspeed, layout.cluster_partition.pipeline_layers(fabric.cluster))
    if layout.stages == 1:
        return None
    if partition_method(layout.deepspeed) != MEASURED:
        return partition(model, layout.deepspeed)
    return partition_by_measurement(
        model,
        layout.deepspeed,
        layout.placement,
        fabric,
        weights=weights,
        sample=layout.micro_batch_shape,
        micro_batches=layout.micro_batches,
        expert_shares=layout.expert_shares,
    )


def _find_shared(model: Any, pipeline: ClusterPartition) -> Shared:
    """Find the parameters that the first and last cluster of a cross-cluster pipeline both hold."""
    first, last = pipeline.members[0], pipeline.members[-1]
    if not is_tied(model):
        return Shared(frozenset(), (first,))
    weight = trained_weight(model.get_input_embeddings())
    names = frozenset(name for name, tensor in model.named_parameters() if tensor is weight)
    return Shared(names, tuple(sorted({first, last})))


def _stage_groups(ranks: int, stages: int) -> list[tuple[dist.ProcessGroup, dist.ProcessGroup]]:
    """Create two process groups per pipeline stage: one for device tensors and one (gloo) for host tensors."""
    width = ranks // stages
    members = [list(range(stage * width, (stage + 1) * width)) for stage in range(stages)]
    groups = [(dist.new_group(group), dist.new_group(group, backend="gloo")) for group in members]
    return cast("list[tuple[dist.ProcessGroup, dist.ProcessGroup]]", groups)


class _Zero3Partitioner:
    """Partitions each parameter with ZeRO-3 as soon as it is materialized. Calls are collective over the cluster."""

    def __init__(self, config: Mapping[str, Any]) -> None:
        self._config = dict(config)
        self._first: Any = None

    def __call__(self, parameter: nn.Parameter) -> None:
        if self._first is not None:
            self._first.convert_to_zero_parameters([parameter])
            return
        import deepspeed

        holder = nn.Module()
        holder.register_parameter("first", parameter)
        quantized = "zero_quantized_nontrainable_weights"  # zero.Init does not read it from the config
        options = {quantized: bool(self._config["zero_optimization"].get(quantized))}
        deepspeed.zero.Init(module=holder, config_dict_or_path=self._config, **options)
        self._first = parameter
