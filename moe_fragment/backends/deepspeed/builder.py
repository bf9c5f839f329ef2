"""Builds the DeepSpeed engine that trains one cluster's part of a model.

The experts of other clusters are removed first. With pipeline parallelism, the model is then split into stages.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from deepspeed.accelerator import get_accelerator
from torch import nn

from moe_fragment.backends.base import Shared
from moe_fragment.backends.deepspeed.engine import ClusterEngine
from moe_fragment.backends.deepspeed.local_experts import LocalExperts
from moe_fragment.backends.deepspeed.pipeline.cross_cluster_engine import (
    CrossClusterEngine,
    CrossClusterPipelineEngine,
)
from moe_fragment.backends.deepspeed.pipeline.cross_cluster_partition import ClusterPartition
from moe_fragment.backends.deepspeed.pipeline.cross_cluster_transfer import ClusterBoundary
from moe_fragment.backends.deepspeed.pipeline.engine import PipelineClusterEngine, PrunedStage
from moe_fragment.backends.deepspeed.pipeline.partition import partition, partition_by_measurement
from moe_fragment.backends.deepspeed.pipeline.stage_forward import StageForward
from moe_fragment.backends.deepspeed.pipeline.stages import is_tied, trained_weight
from moe_fragment.backends.deepspeed.tensor_parallel.engine import TensorParallelEngine
from moe_fragment.backends.deepspeed.tensor_parallel.layers import (
    Slices,
    scale_partial_gradients,
    split_model,
)
from moe_fragment.backends.deepspeed.tensor_parallel.weights import SplitWeights
from moe_fragment.backends.deepspeed.zero import full_shape
from moe_fragment.experts import ExpertParallel
from moe_fragment.fabric import Fabric
from moe_fragment.models import selection_bias
from moe_fragment.models.fragment import fragment
from moe_fragment.models.fragmented import Fragmented
from moe_fragment.models.loss import enable_interleaving
from moe_fragment.models.materialize import Weights, materialize, trim_heap
from moe_fragment.optim.adamw import AdamW
from moe_fragment.optim.muon import MuonAdamW, parameter_group
from moe_fragment.optim.muon_parameters import find_muon_matrices
from moe_fragment.placement import Placement
from moe_fragment.schema import ConfigError
from moe_fragment.settings.deepspeed import (
    MEASURED,
    is_bf16,
    offloads,
    partition_method,
    pipeline_stages,
    tensor_parallel_size,
)
from moe_fragment.settings.dispatch_quantization import ROW_LEVELS, RowFormats
from moe_fragment.settings.sections import MUON_MOMENTUM, OptimizerName


def parameter_groups(
    model: nn.Module, fragmented: Fragmented, weight_decay: float, muon_names: Collection[str] = ()
) -> list[dict[str, Any]]:
    """Return the optimizer's parameter groups: trunk matrices, trunk vectors and experts.

    Trunk vectors have no weight decay. Parameters in `muon_names` go into separate groups for the Muon optimizer. Each
    group is sorted by parameter name.
    """
    groups: dict[str, list[nn.Parameter]] = {"matrices": [], "vectors": [], "experts": []}
    groups |= {f"muon {kind}": [] for kind in groups}
    for name, parameter in sorted(model.named_parameters()):
        if not parameter.requires_grad:
            continue
        kind = "experts"
        if fragmented.expert_ids(name) is None:
            kind = "matrices" if len(full_shape(parameter)) > 1 else "vectors"
        groups[f"muon {kind}" if name in muon_names else kind].append(parameter)
    return [
        parameter_group(parameters, 0.0 if kind == "vectors" else weight_decay, muon="muon" in kind)
        for kind, parameters in groups.items()
        if parameters
    ]


def build_engine(
    model: Any,
    placement: Placement,
    fabric: Fabric,
    config: Mapping[str, Any],
    *,
    weights: Weights | None = None,
    skip_trainable: bool = False,
    shares: Sequence[float] | None = None,
    sample: tuple[int, int] = (1, 128),
    rows: RowFormats = ROW_LEVELS["exact"],
    turns: int = 1,
    ahead: bool = False,
    fetches: bool = False,
    chain: ClusterPartition | None = None,
    accumulation: int,
    optimizer: OptimizerName = "adamw",
    muon_momentum: float = MUON_MOMENTUM,
    learning_rate: float,
    betas: tuple[float, float],
    eps: float,
    weight_decay: float,
) -> ClusterEngine:
    """Build the DeepSpeed engine that trains this cluster's part of `model`.

    The model keeps only the experts that `placement` assigns to this cluster. DeepSpeed's own gradient clipping is
    disabled. All ranks of the cluster must call this function.

    Args:
        model: a complete transformers model, identical on all ranks of the fleet. It is modified in place.
        config: a DeepSpeed configuration that `check_deepspeed_config` accepts.
        weights: the source of values for parameters on the meta device.
        skip_trainable: whether to leave trainable parameters as NaN, because a checkpoint will overwrite them.
        shares: each rank's relative share of its stage's experts; None disables expert parallelism.
        sample: (sequences, tokens per sequence) of a micro-batch, used to measure a pipeline partition.
        rows: quantization of dispatched tokens, or of activations in a cross-cluster pipeline.
        turns: number of chunks per micro-batch; one computes while another waits for remote experts.
        ahead: whether to run the next forward while a backward waits for other clusters. Not for pipelines.
        fetches: whether to gather remote experts' weights instead of dispatching tokens.
        chain: the layers of each cluster in a cross-cluster pipeline; None if every cluster has all layers.
        accumulation: number of micro-batches per optimizer step.
        optimizer: `adamw`, or `muon` for the matrices inside the layers and AdamW for the rest.

    Raises:
        ConfigError: the model cannot be split into the configured pipeline stages.
        ValueError: the model's experts cannot be split across clusters as `placement` specifies.
    """
    import deepspeed

    stages = pipeline_stages(config)
    groups = _stage_groups(fabric.local_ranks, stages) if shares is not None or fetches else []
    width = fabric.local_ranks // stages
    stage, stage_rank = divmod(fabric.local_rank, width)
    parallel = ExpertParallel(stage_rank, shares, *groups[stage]) if shares is not None else None
    part = shared = None
    if chain is not None:
        shared = _find_shared(model, chain)
        part = PrunedStage(model, partition(model, config, chain.pipeline_layers(fabric.cluster)), stage)
    elif stages > 1:
        if partition_method(config) == MEASURED:
            bounds = partition_by_measurement(
                model, config, placement, fabric, weights=weights, sample=sample, micro_batches=accumulation
            )
        else:
            bounds = partition(model, config)
        part = PrunedStage(model, bounds, stage)
    fragment(model, placement, fabric, parallel, part=part is not None, rows=rows)
    if fetches:
        model.fragmented.enable_weight_gather(groups[stage])
    overrides: dict[str, Any] = {}
    if stages > 1 and not is_bf16(config):
        # DeepSpeed's gradient norm runs one collective over all stages per parameter group, which deadlocks if a stage
        # lacks a group (DeepSpeed#1522).
        overrides["zero_optimization"] = {**config["zero_optimization"], "compute_grad_norm": False}
    full_config = {
        "steps_per_print": 10**9,
        **config,
        **overrides,
        "train_micro_batch_size_per_gpu": 1,
        "gradient_accumulation_steps": accumulation,
        "gradient_clipping": 0.0,
    }
    logging.getLogger("DeepSpeed").setLevel(logging.WARNING)
    _register_optimizers()
    device = torch.device(get_accelerator().current_device_name())
    dtype = torch.bfloat16 if is_bf16(config) else torch.float32
    # Read the shapes before ZeRO-3 partitions the parameters.
    matrices = find_muon_matrices(model, model.fragmented) if optimizer == "muon" else None
    slices: Slices = {}
    overlap = full_config.pop("tensor_parallel", {}).get("tp_overlap_comm", False)
    if (tensor_ranks := tensor_parallel_size(config)) > 1:
        slices = split_model(
            model,
            weights,
            tensor_ranks,
            overlap=overlap,
            device=device,
            dtype=dtype,
            skip_trainable=skip_trainable,
        )
    partitions = config["zero_optimization"]["stage"] == 3
    materialize(
        model,
        weights,
        device=device,
        dtype=dtype,
        on_parameter=_Zero3Partitioner(full_config) if partitions else None,
        skip_trainable=skip_trainable,
    )
    kind = partial(MuonAdamW, momentum=muon_momentum) if optimizer == "muon" else AdamW
    build_optimizer = partial(kind, lr=learning_rate, betas=betas, eps=eps)
    parameters = parameter_groups(model, model.fragmented, weight_decay, matrices or ())
    if not parameters:
        raise ConfigError(
            f"model: rank {fabric.local_rank} of cluster {fabric.names[fabric.cluster]} has no trainable "
            "parameter for DeepSpeed. Each pipeline stage must train at least one trunk parameter; "
            "change model.freeze or model.lora"
        )
    if turns > 1 and part is None:
        enable_interleaving(model)
    trained, stage_forward, boundary = model, None, None
    if part is not None:
        if chain is not None:
            hidden_size = model.config.get_text_config(decoder=True).hidden_size
            boundary = ClusterBoundary(
                chain, fabric, part.stage, rows=rows, width=hidden_size, dtype=dtype, device=device
            )
        stage_forward = StageForward(model, part.stage, interleave=turns, boundary=boundary)
        if stages > 1:
            trained = part.pipelined(stage_forward)
        else:
            model.forward = stage_forward.__call__
    inner = build_optimizer(parameters)
    if isinstance(inner, MuonAdamW) and matrices and config["zero_optimization"]["stage"] == 0:
        layouts = {
            id(weight): matrices[name] for name, weight in model.named_parameters() if name in matrices
        }
        inner.unsharded_layouts = [
            layouts[id(weight)] for group in parameters for weight in group["params"] if id(weight) in layouts
        ]
    with _keep_fp32_buffers(model):
        engine, *_ = deepspeed.initialize(model=trained, optimizer=inner, config=full_config)
    trim_heap()
    local_experts = None
    if parallel is not None:
        local_experts = LocalExperts(
            model.fragmented,
            device,
            dtype,
            build_optimizer=build_optimizer,
            weight_decay=weight_decay,
            muon_names=matrices or (),
        )
    arguments = engine, model, local_experts, matrices
    if slices:
        scale_partial_gradients(model, tensor_ranks)
        split = TensorParallelEngine(*arguments, interleave=turns, overlap_forward=ahead)
        if trainable := {name: held for name, held in slices.items() if held[0].requires_grad}:
            split.split_weights = SplitWeights(
                trainable,
                model.fragmented.tensor_parallel,
                build_optimizer=build_optimizer,
                weight_decay=weight_decay,
                muon_names=matrices or (),
                offload=offloads(config),
            )
        return split
    if part is None or stage_forward is None:
        return ClusterEngine(*arguments, interleave=turns, overlap_forward=ahead)
    if chain is None:
        return PipelineClusterEngine(*arguments, part.outline)
    built = (
        CrossClusterPipelineEngine(*arguments, part.outline)
        if stages > 1
        else CrossClusterEngine(*arguments, stage_forward)
    )
    built.shared = shared
    return built


def _find_shared(model: Any, pipeline: ClusterPartition) -> Shared:
    """Find the parameters that the first and last cluster of a cross-cluster pipeline both hold."""
    first, last = pipeline.members[0], pipeline.members[-1]
    if not is_tied(model):
        return Shared(frozenset(), (first,))
    weight = trained_weight(model.get_input_embeddings())
    names = frozenset(name for name, tensor in model.named_parameters() if tensor is weight)
    return Shared(names, tuple(sorted({first, last})))


def _register_optimizers() -> None:
    """Add moe_fragment's elementwise optimizers to the list of optimizers that ZeRO accepts."""
    from deepspeed.runtime.zero.utils import ZERO_SUPPORTED_OPTIMIZERS

    ZERO_SUPPORTED_OPTIMIZERS.extend({AdamW, MuonAdamW}.difference(ZERO_SUPPORTED_OPTIMIZERS))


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


def _stage_groups(ranks: int, stages: int) -> list[tuple[dist.ProcessGroup, dist.ProcessGroup]]:
    """Create two process groups per pipeline stage: one for device tensors and one (gloo) for host tensors."""
    width = ranks // stages
    members = [list(range(stage * width, (stage + 1) * width)) for stage in range(stages)]
    return [(dist.new_group(group), dist.new_group(group, backend="gloo")) for group in members]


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
