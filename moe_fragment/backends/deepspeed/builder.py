"""Builds what a rank trains with: the model fragmented, cut into stages if the cluster runs a pipeline, and wrapped."""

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
from moe_fragment.backends.deepspeed.pipeline.cross_cluster_engine import ChainedEngine, ChainedPipelineEngine
from moe_fragment.backends.deepspeed.pipeline.cross_cluster_partition import Cut
from moe_fragment.backends.deepspeed.pipeline.cross_cluster_transfer import Ends
from moe_fragment.backends.deepspeed.pipeline.engine import PipelineClusterEngine, StagePart
from moe_fragment.backends.deepspeed.pipeline.partition import partition, partition_by_measurement
from moe_fragment.backends.deepspeed.pipeline.stage_forward import StagePass
from moe_fragment.backends.deepspeed.pipeline.stages import is_tied
from moe_fragment.experts import ExpertParallel
from moe_fragment.fabric import Fabric
from moe_fragment.models import selection_bias
from moe_fragment.models.fragment import Fragmented, fragment
from moe_fragment.models.loss import let_parts_take_turns
from moe_fragment.models.materialize import Weights, materialize, trim_heap
from moe_fragment.optim.adamw import AdamW
from moe_fragment.optim.muon import MuonAdamW, parameter_group
from moe_fragment.optim.muon_parameters import matrices_of
from moe_fragment.placement import Placement
from moe_fragment.schema import ConfigError
from moe_fragment.settings.deepspeed import MEASURED, is_bf16, partition_method, pipeline_stages
from moe_fragment.settings.dispatch_quantization import ROW_LEVELS, RowFormats
from moe_fragment.settings.sections import MUON_MOMENTUM, OptimizerName


def parameter_groups(
    model: nn.Module, fragmented: Fragmented, weight_decay: float, turned: Collection[str] = ()
) -> list[dict[str, Any]]:
    """Trunk matrices, trunk vectors (not decayed), and experts, each in name order.

    Those that Muon moves are groups of their own.
    """
    groups: dict[str, list[nn.Parameter]] = {"matrices": [], "vectors": [], "experts": []}
    groups |= {f"turned {kind}": [] for kind in groups}
    for name, parameter in sorted(model.named_parameters()):
        if not parameter.requires_grad:
            continue
        kind = "experts"
        if fragmented.expert_ids(name) is None:
            shape = getattr(parameter, "ds_shape", parameter.shape)  # of what ZeRO-3 has partitioned
            kind = "matrices" if len(shape) > 1 else "vectors"
        groups[f"turned {kind}" if name in turned else kind].append(parameter)
    return [
        parameter_group(parameters, 0.0 if kind == "vectors" else weight_decay, turned="turned" in kind)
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
    shares: Sequence[float] | None = None,
    sample: tuple[int, int] = (1, 128),
    rows: RowFormats = ROW_LEVELS["exact"],
    turns: int = 1,
    ahead: bool = False,
    fetches: bool = False,
    chain: Cut | None = None,
    accumulation: int,
    optimizer: OptimizerName = "adamw",
    muon_momentum: float = MUON_MOMENTUM,
    learning_rate: float,
    betas: tuple[float, float],
    eps: float,
    weight_decay: float,
) -> ClusterEngine:
    """Fragment a model and wrap it for the cluster's ranks (the default group); collective over them.

    Args:
        model: a whole transformers model, the same on all ranks of the fleet; it is changed in place.
        weights: where those are that the model has on the meta device.
        placement: of its experts.
        fabric: of this rank.
        config: DeepSpeed configuration, checked by `check_deepspeed_config`.
        shares: each rank's part of the cluster's experts (of a pipeline: of its stage's), relative to the others; None
            where every rank has them all.
        sample: sequences and tokens per sequence of a micro-batch, where the cut into stages is to be measured.
        rows: how tokens travel between clusters, see `fragment`; in a chain, their hidden vectors.
        turns: parts in which micro-batches take turns (`experts.turns`).
        ahead: whether a forward runs in the waits of the backward before it (`experts.ahead`); not in a pipeline.
        fetches: whether experts travel instead of tokens (`experts.fetching`).
        chain: which layers each cluster holds, with all their experts; None where each has all layers.
        accumulation: micro-batches per step.
        optimizer: `adamw`, or `muon` for matrices inside the layers and AdamW for the rest.
        muon_momentum: of those matrices.
        learning_rate, betas, eps, weight_decay: of AdamW; the rate is set anew before each step.

    Returns:
        an engine without clipping of its own.

    Raises:
        ConfigError: the model cannot be cut into the stages that the configuration wants.
        ValueError: see `fragment`.
    """
    import deepspeed

    stages = pipeline_stages(config)
    groups = _stage_groups(fabric.local_ranks, stages) if shares is not None or fetches else []
    width = fabric.local_ranks // stages
    stage, place = divmod(fabric.local_rank, width)
    parallel = ExpertParallel(place, shares, *groups[stage]) if shares is not None else None
    part = shared = None
    if chain is not None:
        shared = _shared(model, chain)
        part = StagePart(model, partition(model, config, chain.pieces(fabric.cluster)), stage)
    elif stages > 1:
        if partition_method(config) == MEASURED:
            bounds = partition_by_measurement(
                model, config, placement, fabric, weights=weights, sample=sample, micro_batches=accumulation
            )
        else:
            bounds = partition(model, config)
        part = StagePart(model, bounds, stage)
    fragment(model, placement, fabric, parallel, part=part is not None, rows=rows)
    if fetches:
        model.fragmented.fetch_experts(groups[stage])
    own: dict[str, Any] = {}
    if stages > 1 and not is_bf16(config):
        # DeepSpeed's own norm takes a collective over all stages for each parameter group, of which a stage may have
        # none (DeepSpeed#1522): it would wait for ever.
        own["zero_optimization"] = {**config["zero_optimization"], "compute_grad_norm": False}
    full = {
        "steps_per_print": 10**9,
        **config,
        **own,
        "train_micro_batch_size_per_gpu": 1,
        "gradient_accumulation_steps": accumulation,
        "gradient_clipping": 0.0,
    }
    logging.getLogger("DeepSpeed").setLevel(logging.WARNING)
    _register_optimizers()
    device = torch.device(get_accelerator().current_device_name())
    dtype = torch.bfloat16 if is_bf16(config) else torch.float32
    # Read the shapes before ZeRO-3 partitions the parameters.
    matrices = matrices_of(model, model.fragmented) if optimizer == "muon" else None
    partitions = config["zero_optimization"]["stage"] == 3
    materialize(
        model,
        weights,
        device=device,
        dtype=dtype,
        on_parameter=_Zero3Partitioner(full) if partitions else None,
    )
    kind = partial(MuonAdamW, momentum=muon_momentum) if optimizer == "muon" else AdamW
    optimize = partial(kind, lr=learning_rate, betas=betas, eps=eps)
    parameters = parameter_groups(model, model.fragmented, weight_decay, matrices or ())
    if not parameters:
        raise ConfigError(
            f"model: rank {fabric.local_rank} of cluster {fabric.names[fabric.cluster]} has no trainable parameter for "
            f"DeepSpeed; change model.freeze or model.lora so that each pipeline stage trains a weight outside the "
            f"routed experts"
        )
    if turns > 1 and part is None:
        let_parts_take_turns(model)
    trained, stage_pass, ends = model, None, None
    if part is not None:
        if chain is not None:
            hidden_size = model.config.get_text_config(decoder=True).hidden_size
            ends = Ends(chain, fabric, part.stage, rows=rows, width=hidden_size, dtype=dtype, device=device)
        stage_pass = StagePass(model, part.stage, turns=turns, ends=ends)
        if stages > 1:
            trained = part.pipelined(stage_pass)
        else:
            model.forward = stage_pass.__call__
    inner = optimize(parameters)
    if isinstance(inner, MuonAdamW) and matrices and config["zero_optimization"]["stage"] == 0:
        of = {id(each): matrices[name] for name, each in model.named_parameters() if name in matrices}
        inner.whole = [of[id(each)] for group in parameters for each in group["params"] if id(each) in of]
    with _exact_buffers(model):
        engine, *_ = deepspeed.initialize(model=trained, optimizer=inner, config=full)
    trim_heap()
    local_experts = None
    if parallel is not None:
        local_experts = LocalExperts(
            model.fragmented,
            device,
            dtype,
            optimize=optimize,
            weight_decay=weight_decay,
            turned=matrices or (),
        )
    held = engine, model, local_experts, matrices
    if part is None or stage_pass is None:
        return ClusterEngine(*held, turns=turns, ahead=ahead)
    if chain is None:
        return PipelineClusterEngine(*held, part.outline)
    built = ChainedPipelineEngine(*held, part.outline) if stages > 1 else ChainedEngine(*held, stage_pass)
    built.shared = shared
    return built


def _shared(model: Any, chain: Cut) -> Shared:
    """What the two ends of a chain have in common of a whole model."""
    first, last = chain.members[0], chain.members[-1]
    if not is_tied(model):
        return Shared(frozenset(), (first,))
    weight = model.get_input_embeddings().weight
    names = frozenset(name for name, held in model.named_parameters() if held is weight)
    return Shared(names, tuple(sorted({first, last})))


def _register_optimizers() -> None:
    """Add our elementwise optimizers to the list of optimizers that ZeRO accepts."""
    from deepspeed.runtime.zero.utils import ZERO_SUPPORTED_OPTIMIZERS

    ZERO_SUPPORTED_OPTIMIZERS.extend({AdamW, MuonAdamW}.difference(ZERO_SUPPORTED_OPTIMIZERS))


@contextmanager
def _exact_buffers(model: nn.Module) -> Iterator[None]:
    """What transformers keeps in fp32 in a model of any precision stays so when DeepSpeed casts the model inside.

    In bf16 a selection bias of 1 swallows an update of 1e-3, and rotary frequencies lose whole positions.
    """
    kept = {
        path: buffer.clone()
        for path, buffer in model.named_buffers()
        if path.rpartition(".")[2] in ("inv_freq", "original_inv_freq", *selection_bias.NAMES)
    }
    yield
    for path, exact in kept.items():
        owner, _, name = path.rpartition(".")
        held = model.get_submodule(owner)._buffers
        cast = held[name]
        assert cast is not None
        if cast.dtype != exact.dtype:
            held[name] = exact.to(cast.device)


def _stage_groups(ranks: int, stages: int) -> list[tuple[dist.ProcessGroup, dist.ProcessGroup]]:
    """Two groups of each stage's ranks: where they train, and over host memory."""
    width = ranks // stages
    members = [list(range(stage * width, (stage + 1) * width)) for stage in range(stages)]
    return [(dist.new_group(of_stage), dist.new_group(of_stage, backend="gloo")) for of_stage in members]


class _Zero3Partitioner:
    """DeepSpeed's ZeRO-3 partition of a parameter, as `materialize` wants it; collective over the cluster.

    Args:
        config: of DeepSpeed, complete.
    """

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
        quantized = "zero_quantized_nontrainable_weights"  # which is not read from the configuration
        options = {quantized: bool(self._config["zero_optimization"].get(quantized))}
        deepspeed.zero.Init(module=holder, config_dict_or_path=self._config, **options)
        self._first = parameter
