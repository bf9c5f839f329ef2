"""Estimates the peak memory of a rank.

The estimate covers model states, activations, logits, buffers and the state for cross-cluster synchronization. It
assumes the longest sequences. `benchmarks/planning/memory.py` compares it with real runs on CPUs, and
`device_memory.py` and `layer_memory.py` beside it with runs on a simulated accelerator.

The estimate has not been checked on a GPU, and has these known errors:

* It is too high for recurrent layers that run fused kernels, and for frozen layers of a shape that is not traced.
* It is too low for ZeRO-3 unless all layers are recomputed, because the other layers' experts stay gathered.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from functools import cached_property, partial

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.candidate_rules import check_zero_stage
from moe_fragment.planning.cost_model.activation_memory import ActivationMemory
from moe_fragment.planning.cost_model.activations import ITEM_BYTES
from moe_fragment.planning.cost_model.frozen_replicas import (
    replica_count,
    replica_format,
    snapshot_bytes,
    stored_bytes,
)
from moe_fragment.planning.cost_model.layout import (
    StageLayers,
    check_experts,
    dispatched_tokens,
    expert_rows,
    hit_probability,
    micro_batch_tokens,
    stage_ranks,
    trainable_stages,
)
from moe_fragment.planning.cost_model.memory_usage import USABLE_SHARE as USABLE_SHARE
from moe_fragment.planning.cost_model.memory_usage import Memory as Memory
from moe_fragment.planning.cost_model.model_state import (
    ModelState,
    expert_parallel_state,
    frozen_expert_bytes,
    zero_state,
)
from moe_fragment.planning.cost_model.outer_state import OuterState, outer_state
from moe_fragment.planning.cost_model.parameters import (
    Parameters,
    TrainableParameters,
    count,
    count_overlappable,
    count_synced,
)
from moe_fragment.planning.cost_model.quantized_experts import (
    matmul_workspace_bytes,
    quantized_bytes,
    quantized_parameters,
)
from moe_fragment.planning.cost_model.tensor_parallel import with_split_state, without_split
from moe_fragment.planning.cost_model.wire_bytes import wire_bytes
from moe_fragment.planning.cost_model.zero_buffers import STACKED_SHARE, ZeroBuffers
from moe_fragment.planning.fleet import Site
from moe_fragment.planning.job import Job
from moe_fragment.schema import FieldError
from moe_fragment.settings.activation_checkpointing import count_recomputed
from moe_fragment.settings.train import gradient_chunk, muon_stack

MUON_WORKSPACE_BYTES = 40.0
"""Muon's workspace per element of a stack: 12 bytes to gather sharded matrices, and the temporaries of a replica."""
LOADING_BYTES = 8.0
"""Host bytes per element while a parameter is loaded: fp32 copies in the checkpoint's and the model's layout."""
MMAP_THRESHOLD_BYTES = 2**25
"""glibc returns freed blocks of at least this size to the operating system. It keeps smaller ones for reuse."""


def memory(
    job: Job, site: Site, candidate: Candidate, *, experts_held: int, cluster: int, rails: int = 1
) -> Memory:
    """Estimate the peak memory of a cluster's most loaded rank, which is assumed to be a gateway.

    Args:
        site: the cluster's hardware.
        candidate: the training configuration to evaluate.
        experts_held: experts per layer on this cluster, including those that every cluster holds.
        cluster: the index of this cluster in the fleet.
        rails: gateways per cluster. They split the buffers for cross-cluster synchronization among them.

    Raises:
        FieldError: the configuration is inconsistent with the job or the cluster.
    """
    check_experts(job.model, candidate, experts_held, cluster)
    if not 1 <= rails <= site.ranks:
        raise FieldError(
            "rails",
            f"expected 1 to {site.ranks} rails, got {rails}; each rail needs its own rank in cluster {site.name}",
        )
    if candidate.zero not in (0, 1, 2, 3):
        raise FieldError("zero", f"expected ZeRO stage 0, 1, 2 or 3, got {candidate.zero}")
    check_zero_stage(candidate.zero, candidate.stages)
    if candidate.offload and not candidate.zero:
        raise FieldError("offload", "not supported with ZeRO-0; use ZeRO stage 1 or higher")
    job = job.at_max_length()
    counts = without_split(count(job.model), job.model, candidate.tensor_parallel)
    if quantized := quantized_parameters(job):
        counts = replace(counts, one_expert=counts.one_expert - quantized)
    tokens = micro_batch_tokens(job, site, candidate, cluster)
    rank = _Rank(
        job,
        site,
        candidate,
        counts,
        width=stage_ranks(site, candidate),
        tokens=tokens,
        rows=expert_rows(job, site, candidate, experts_held=experts_held, cluster=cluster),
        sent=dispatched_tokens(job, site, candidate, experts_held=experts_held, cluster=cluster),
        experts=experts_held,
        replicas=math.ceil(replica_count(job, candidate, cluster) / stage_ranks(site, candidate)),
        snapshots=sum(candidate.pinned) * snapshot_bytes(job) / rails if candidate.uses_replicas else 0.0,
        outer=outer_state(
            candidate,
            count_synced(job.model, candidate.replicated),
            cluster=cluster,
            rails=rails,
            ranks=site.ranks,
            layers=job.model.num_layers,
        ),
    )
    parts = trainable_stages(job.model, candidate, cluster)
    return max((rank.estimate(stage, trained) for stage, trained in parts), key=lambda usage: usage.total)


@dataclass(frozen=True)
class _Rank:
    """Estimates the memory that one rank needs under a given training configuration."""

    job: Job
    site: Site
    candidate: Candidate
    counts: Parameters
    """The per-layer counts exclude quantized matrices and those that tensor parallelism splits."""
    width: int
    tokens: float
    rows: float
    sent: tuple[float, float]
    experts: int
    replicas: int
    snapshots: float
    outer: OuterState

    @property
    def item(self) -> int:
        return ITEM_BYTES[self.job.dtype]

    @property
    def on_cpu(self) -> bool:
        return self.site.accelerator == "cpu"

    @cached_property
    def engine(self) -> ZeroBuffers:
        return ZeroBuffers(
            self.job, self.site, self.candidate, self.counts, self.width, self.partitioned_experts
        )

    @property
    def activations(self) -> ActivationMemory:
        # On a single accelerator, owned experts and replicas both have buffers with room for all rows.
        is_padded = self.replicas and self.width == 1 and not self.on_cpu
        saved_rows = 2 * self.rows if is_padded else self.rows
        return ActivationMemory(self.job, self.site, self.candidate, self.tokens, self.rows, saved_rows)

    def staged(self, stage: StageLayers) -> float:
        """Return the host bytes of the tokens and expert outputs that are exchanged with other clusters.

        These are one MoE layer's messages, and what the recomputed layers keep of theirs: the received tokens, and the
        returned outputs of latent experts. Sizes are counted after compression.
        """
        try:
            channel = wire_bytes(1, self.candidate.row_codec)
        except ValueError as error:
            raise FieldError("row_codec", str(error)) from None
        shape = self.job.model
        sent, received = self.sent
        token, output = self.job.dispatch_formats.row_bytes(shape.expert_width, channel)
        kept = received * token + (sent * output if shape.moe_latent_size else 0.0)
        layers = count_recomputed(self.candidate.checkpointing_level(self.job), stage.sparse)
        return (sent + received) * (token + output) + stage.in_flight * layers * kept

    @property
    def shard_experts(self) -> int:
        """The maximum number of experts per layer that expert parallelism assigns to one rank.

        This is 0 if expert parallelism is off.
        """
        return math.ceil(self.experts / self.width) if self.candidate.expert_parallel else 0

    @property
    def partitioned_experts(self) -> int:
        """The number of experts per layer that ZeRO handles.

        This is 0 with expert parallelism, because the experts are then kept outside the DeepSpeed engine.
        """
        return 0 if self.candidate.expert_parallel else self.experts

    @property
    def dequantization(self) -> float:
        """Temporary bytes of a matmul with converted weights. Owned experts and replicas run one after the other."""
        owned = self.shard_experts or self.experts
        upcast = 0.0
        is_narrow = frozen_expert_bytes(self.job, self.candidate.zero) < self.item
        if is_narrow and self.job.expert_format is None and not self.on_cpu:
            upcast = self.item * owned * STACKED_SHARE * self.job.model.frozen_expert_weights
        workspace = partial(matmul_workspace_bytes, self.job, rows=self.rows, on_cpu=self.on_cpu)
        return max(
            upcast,
            workspace(self.job.expert_format, experts=owned),
            workspace(replica_format(self.job), experts=self.replicas),
        )

    def estimate(self, stage: StageLayers, trained: TrainableParameters) -> Memory:
        """Estimate the memory of a rank that runs `stage`."""
        zero = self.candidate.zero
        offload = self.candidate.offload
        trained = without_split(trained, self.job.model, self.candidate.tensor_parallel)
        shared = self.engine.partitioned_parameters(stage, trained)
        ends = stage.end_parameters(trained, tied=not self.counts.head)  # These never use Muon.
        muon_share = 1 - ends / shared if self.job.optimizer == "muon" and shared else 0.0
        state = zero_state(shared, self.job.dtype, zero, self.width, muon_share=muon_share)
        state, extra_gradients = with_split_state(state, self.job, self.candidate.tensor_parallel, self.width)
        shard = stage.sparse * self.shard_experts * trained.one_expert
        experts = expert_parallel_state(shard, self.job.dtype, muon_share=float(self.job.optimizer == "muon"))
        frozen, frozen_shard = self.frozen_bytes(stage, trained)
        on_host = 8.0 if zero == 3 else 4.0  # ZeRO-3 has separate accumulation and step buffers.
        is_unsharded = self.engine.has_unsharded_gradients
        if self.candidate.overlap_grad_reduce:
            # With unsharded gradients, a rank copies only its part of each bucket, and a single rank nothing.
            copies = (self.width > 1) / self.width if is_unsharded else 1.0
            extra_gradients += 4.0 * copies * self.in_buckets(stage, trained)
        if self.candidate.delay_wgrad and not (self.candidate.expert_parallel or is_unsharded):
            extra_gradients += 4.0 * stage.sparse * self.experts * trained.one_expert
        saved = state.masters + state.moments + experts.masters + experts.moments
        saved += self.outer.copies + self.outer.error_feedback / 2  # The pending residual is not saved.
        replicas = stage.sparse * self.replicas * stored_bytes(self.job) if self.replicas else 0.0
        reference = state.weights + experts.weights + (replicas if trained.one_expert else 0.0)
        on_device = state.without_offloaded(zero) if offload else state
        activations = self.activations
        layers = activations.of_stage(stage)
        shard_gradients = self.item * self.shard_experts * trained.one_expert if stage.sparse else 0.0
        return Memory(
            weights=state.weights + frozen,
            gradients=on_device.gradients + extra_gradients,
            masters=on_device.masters,
            optimizer=on_device.moments,
            expert_weights=experts.weights + frozen_shard,
            expert_gradients=experts.gradients,
            expert_masters=experts.masters,
            expert_optimizer=experts.moments,
            replicas=replicas,
            reference=reference if self.job.dpo == "full" else 0.0,
            activations=layers.saved_bytes + activations.wgrad_buffers(stage),
            logits=activations.logits if stage.is_last else 0.0,
            exchange_buffers=self.exchange_buffers(stage),
            dequantization=self.dequantization if stage.sparse else 0.0,
            workspace=layers.workspace_bytes
            + shard_gradients
            + self.engine.backward_workspace(stage, trained),
            step_workspace=max(
                self.engine.reduction_workspace(stage, trained),
                self.step_workspace(state, experts, muon_share),
            ),
            offloaded=(on_host * state.updated + state.masters + state.moments) if offload else 0.0,
            outer_state=self.outer.copies,
            error_feedback=self.outer.error_feedback,
            sync_buffers=self.outer.buffers + self.snapshots,
            staging=self.staged(stage) if stage.sparse else 0.0,
            snapshot=saved if self.job.saves_periodically else 0.0,
            retained=self.retained(stage, trained, layers.saved_bytes) if self.on_cpu else 0.0,
            start=self.start(stage, state.weights + experts.weights, frozen + frozen_shard),
            updated_parameters=state.updated + experts.updated,
            unified=self.on_cpu,
        )

    def in_buckets(self, stage: StageLayers, trained: TrainableParameters) -> float:
        """Count the parameters of `stage` whose gradients `sync.overlap_grad_reduce` keeps unsharded, or a few more."""
        if self.candidate.stages == 1:
            return count_overlappable(self.job.model)
        return stage.layer_parameters(trained, experts=0) + stage.is_last * trained.head

    def frozen_bytes(self, stage: StageLayers, trained: TrainableParameters) -> tuple[float, float]:
        """Return the bytes of frozen weights on this rank, as a pair.

        The first value covers the weights inside the DeepSpeed engine. The second covers this rank's experts under
        expert parallelism, which are kept outside the engine.
        """
        frozen = self.engine.partitioned_parameters(stage, self.counts) - self.engine.partitioned_parameters(
            stage, trained
        )
        per_expert = stage.sparse * (self.counts.one_expert - trained.one_expert)
        routed = self.partitioned_experts * per_expert
        routed_item = frozen_expert_bytes(self.job, self.candidate.zero)
        shards = self.width if self.candidate.zero == 3 else 1
        managed = (self.item * (frozen - routed) + routed_item * routed) / shards
        quantized = stage.sparse * quantized_bytes(self.job)
        managed += self.partitioned_experts * quantized
        return managed, self.shard_experts * (routed_item * per_expert + quantized)

    def start(self, stage: StageLayers, weights: float, frozen: float) -> float:
        """Return the peak host memory during model loading, in bytes.

        `weights` and `frozen` are the bytes of trainable and frozen weights. Parameters are loaded one at a time.
        DeepSpeed then copies the trainable weights into a flat buffer. It does so on the accelerator if both copies fit
        there, and otherwise on the host.
        """
        stack = (
            (self.shard_experts or self.experts) * STACKED_SHARE * self.counts.one_expert
            if stage.sparse
            else 0.0
        )
        reading = LOADING_BYTES * max(stack, self.counts.embedding, self.counts.outsized_weight)
        if self.on_cpu:
            return frozen + max(weights + reading, 2 * weights)
        flat = self.candidate.zero in (1, 2) and frozen + 2 * weights > self.site.memory_bytes
        return max(reading, 2 * weights) if flat else reading

    def exchange_buffers(self, stage: StageLayers) -> float:
        """Return the bytes of the buffers that one MoE layer needs to send tokens to experts and receive the outputs.

        The result also includes temporary copies of expert weights that are fetched from other clusters.
        """
        if not stage.sparse:
            return 0.0
        shape = self.job.model
        total = 2 * sum(self.sent) * shape.expert_width * self.item
        if self.candidate.mode.gathers_weights:
            # One gathered and one reordered copy, plus the stacked weights that are saved for backward.
            recomputed = stage.recomputed(self.candidate.checkpointing_level(self.job), is_moe=True)
            stacks = stage.in_flight * (stage.sparse - recomputed) + min(1, recomputed)
            total += (2 + stacks) * self.item * (shape.num_experts - self.experts) * self.counts.one_expert
        for sharded in filter(None, (self.shard_experts, self.replicas if self.width > 1 else 0)):
            ranks = self.width * hit_probability(shape, sharded)
            total += 2 * 2 * (self.tokens + self.sent[1]) * ranks * shape.expert_width * self.item
        return total

    def retained(self, stage: StageLayers, trained: TrainableParameters, saved_bytes: float) -> float:
        """Return the bytes of small tensors that stay resident on a CPU after they are freed.

        Gradients reuse the memory of activations. Only ZeRO-1 with offloading frees all its gradients at once.
        """
        is_small = self.item * self.tokens * self.job.model.hidden_size < MMAP_THRESHOLD_BYTES
        freed = saved_bytes if is_small else 0.0
        if self.candidate.zero != 1 or self.engine.accumulates_in_place:
            return freed
        groups = self.engine.gradient_tensors(stage, trained)
        return max(freed, sum(4.0 * total for size, total in groups if 4 * size < MMAP_THRESHOLD_BYTES))

    def step_workspace(self, state: ModelState, experts: ModelState, muon_share: float) -> float:
        """Return the bytes of temporary memory that the optimizer step needs.

        AdamW works on one chunk at a time. Muon needs orthogonalization buffers.
        """
        shape = self.job.model
        matrices = 0.0
        if self.job.optimizer == "muon":
            widest = max(
                shape.intermediate_size or 0,
                shape.moe_intermediate_size or 0,
                shape.num_heads * shape.head_width,
            )
            stack = max(muon_stack(on_cpu=self.on_cpu), shape.hidden_size * widest)
            matrices = min(muon_share * state.updated + experts.updated, stack)
        if self.candidate.offload:  # Muon still orthogonalizes on the accelerator.
            return 4.0 * muon_share * state.updated + MUON_WORKSPACE_BYTES * matrices
        chunk = min(state.updated + experts.updated, gradient_chunk(on_cpu=self.on_cpu))
        return max(8.0 * chunk, MUON_WORKSPACE_BYTES * matrices)
