"""Wraps one rank's part of a model in the DeepSpeed engine that suits its layout."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import deepspeed
from deepspeed.utils import groups
from torch import nn

from moe_fragment.backends.deepspeed.engine import ClusterEngine
from moe_fragment.backends.deepspeed.input_jitter import isolate_input_jitter
from moe_fragment.backends.deepspeed.local_experts import LocalExperts
from moe_fragment.backends.deepspeed.optimizers import OptimizerFactory
from moe_fragment.backends.deepspeed.pipeline.cross_cluster_engine import (
    CrossClusterEngine,
    CrossClusterPipelineEngine,
)
from moe_fragment.backends.deepspeed.pipeline.cross_cluster_transfer import ClusterBoundary
from moe_fragment.backends.deepspeed.pipeline.engine import PipelineClusterEngine
from moe_fragment.backends.deepspeed.pipeline.stage_forward import StageForward
from moe_fragment.backends.deepspeed.sharding import ModelShard
from moe_fragment.backends.deepspeed.tensor_parallel.layers import (
    scale_partial_gradients,
)
from moe_fragment.backends.deepspeed.tensor_parallel_engine import TensorParallelEngine
from moe_fragment.fabric import Fabric
from moe_fragment.heap import trim_heap
from moe_fragment.models import selection_bias
from moe_fragment.models.loss import enable_interleaving
from moe_fragment.optim.muon_parameters import MatrixLayout
from moe_fragment.schema import ConfigError
from moe_fragment.settings.optimizer import OptimizerConfig


def initialize_engine(
    shard: ModelShard,
    optimizer: OptimizerConfig,
    fabric: Fabric,
    *,
    accumulation: int,
    interleave: int = 1,
    overlap_forward: bool = False,
) -> ClusterEngine:
    """Create the optimizer and the back end of a loaded shard; collective over the cluster.

    Args:
        accumulation: number of micro-batches per optimizer step.
        interleave: number of chunks per micro-batch; one computes while another waits for remote experts.
        overlap_forward: whether to run the next forward while a backward waits for other clusters. Not for pipelines.
    """
    model = shard.model
    if not any(parameter.requires_grad for parameter in model.parameters()):
        raise ConfigError(
            f"model: rank {fabric.local_rank} of cluster {fabric.names[fabric.cluster]} has no trainable "
            "parameter for DeepSpeed. Each pipeline stage must train at least one trunk parameter; "
            "change model.freeze or model.lora"
        )
    engine = _create_backend(
        shard, OptimizerFactory(shard, optimizer), fabric, accumulation, interleave, overlap_forward
    )
    engine.accumulators.expose(stack for _, _, stack in model.fragmented.stacked())
    return engine


def _create_backend(
    shard: ModelShard,
    optimizers: OptimizerFactory,
    fabric: Fabric,
    accumulation: int,
    interleave: int,
    overlap_forward: bool,
) -> ClusterEngine:
    model = shard.model
    if shard.stage is not None:
        forward = StageForward(
            model, shard.stage.stage, interleave=interleave, boundary=_boundary(shard, fabric)
        )
        engine = _pipeline_engine(shard, forward, optimizers, accumulation)
        engine.shared = shard.shared
        return engine
    if interleave > 1:
        enable_interleaving(model)
    arguments = _initialize(model, shard, optimizers, accumulation)
    if not shard.slices:
        return ClusterEngine(*arguments, interleave=interleave, overlap_forward=overlap_forward)
    scale_partial_gradients(model, model.fragmented.tensor_parallel.size)
    engine = TensorParallelEngine(*arguments, interleave=interleave, overlap_forward=overlap_forward)
    engine.split_weights = optimizers.split_weights()
    if engine.split_weights is not None:
        engine.accumulators.add(engine.split_weights.accumulators)
    return engine


def _boundary(shard: ModelShard, fabric: Fabric) -> ClusterBoundary | None:
    layout = shard.layout
    if layout.cluster_partition is None or shard.stage is None:
        return None
    return ClusterBoundary(
        layout.cluster_partition,
        fabric,
        shard.stage.stage,
        rows=layout.rows,
        width=shard.model.config.get_text_config(decoder=True).hidden_size,
        dtype=layout.dtype,
        device=shard.device,
    )


def _pipeline_engine(
    shard: ModelShard, forward: StageForward, optimizers: OptimizerFactory, accumulation: int
) -> ClusterEngine:
    assert shard.stage is not None
    if shard.layout.stages == 1:
        shard.model.forward = forward.__call__
        return CrossClusterEngine(*_initialize(shard.model, shard, optimizers, accumulation), forward)
    kind = PipelineClusterEngine if forward.boundary is None else CrossClusterPipelineEngine
    arguments = _initialize(shard.stage.pipelined(forward), shard, optimizers, accumulation)
    return kind(*arguments, shard.stage.outline)


def _initialize(
    module: nn.Module, shard: ModelShard, optimizers: OptimizerFactory, accumulation: int
) -> tuple[Any, Any, LocalExperts | None, Mapping[str, MatrixLayout] | None]:
    """Call `deepspeed.initialize`, and return the arguments that every `ClusterEngine` takes first."""
    config = shard.layout.engine_config(accumulation)
    if config["zero_optimization"].get("stage") == 3:
        isolate_input_jitter(shard.model)
    optimizer = optimizers.for_deepspeed()
    # DeepSpeed would otherwise treat this engine as part of a pipeline that the process trained earlier.
    groups.mpu = None
    with _keep_fp32_buffers(shard.model):
        engine, *_ = deepspeed.initialize(model=module, optimizer=optimizer, config=config)
    trim_heap()
    return engine, shard.model, optimizers.local_experts(), optimizers.matrices


@contextmanager
def _keep_fp32_buffers(model: nn.Module) -> Iterator[None]:
    """Keep rotary frequencies and router selection biases in fp32 while DeepSpeed casts the model.

    In bf16, adding 1e-3 to a bias of 1 would have no effect, and rotary embeddings would be off by whole positions.
    """
    kept = {
        path: buffer.clone()
        for path, buffer in model.named_buffers()
        if path.rpartition(".")[2] in ("inv_freq", "original_inv_freq", *selection_bias.NAMES)
    }
    yield
    for path, exact in kept.items():
        owner, _, name = path.rpartition(".")
        buffers = model.get_submodule(owner)._buffers
        cast = buffers[name]
        assert cast is not None
        if cast.dtype != exact.dtype:
            buffers[name] = exact.to(cast.device)
