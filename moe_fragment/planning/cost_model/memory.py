"""Memory of the fullest rank of a cluster: model states, activations, logits, buffers, what syncs keep.

Bytes of tensors only; what else an accelerator holds is what `Memory.fits` leaves free. Not here: a longest-sequence
batch that is not full.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model import activations
from moe_fragment.planning.cost_model.model_state import (
    ModelState,
    expert_parallel_state,
    frozen_expert_bytes,
    uses_bf16_optimizer,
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
from moe_fragment.planning.cost_model.wire_bytes import wire_bytes
from moe_fragment.planning.fleet import Site
from moe_fragment.planning.job import Job
from moe_fragment.planning.layout import (
    StageLayers,
    check_experts,
    dispatched_tokens,
    expert_rows,
    hit_probability,
    micro_batch_tokens,
    stage_ranks,
    trainable_stages,
)
from moe_fragment.schema import FieldError
from moe_fragment.settings.dispatch_quantization import ROW_LEVELS

BUCKET = 500_000_000
"""Elements of DeepSpeed's reduction bucket (`reduce_bucket_size`, default), allocated whole by ZeRO-2 and 3 and by
ZeRO-1 without bf16."""
MAX_LIVE = 1_000_000_000
"""Parameters that ZeRO-3 keeps gathered because they are used again soon (`stage3_max_reuse_distance`, default)."""
SUB_GROUP = 1_000_000_000
"""Parameters that ZeRO-3's optimizer updates at a time (`sub_group_size`, default)."""
MUON_CHUNK = 2**22
"""Numbers that a rank orthogonalises at a time under Muon, or one matrix if that has more."""
MUON_WORKSPACE_BYTES = 56.0
"""Per one of them: it on its way, and up to five products in fp64."""
LOADING_BYTES = 8.0
"""Per number of a parameter that is being read: fp32, as stored and as the model has it."""
STACKED_SHARE = 2 / 3
"""Of an expert, in the larger one of its layer's two stacks."""


USABLE_SHARE = 0.9
"""Share of an accelerator's memory that may be filled: the rest is its context, libraries and fragments."""


@dataclass(frozen=True, kw_only=True)
class Memory:
    """Bytes on one rank at its peak."""

    weights: float
    """Weights of the trunk and of experts that DeepSpeed partitions, trainable and frozen."""
    gradients: float
    masters: float
    """fp32 copies of weights; 0 where offloaded."""
    optimizer: float
    """Adam's moments; 0 where offloaded."""
    expert_weights: float
    """Weights of experts that this rank holds alone (`local_parallel`)."""
    expert_gradients: float
    expert_masters: float
    expert_optimizer: float
    activations: float
    """Kept for backward: all micro-batches in flight, and with checkpointing one layer in full."""
    logits: float
    """Logits, their log-probabilities and gradient in fp32; last stage only."""
    exchange_buffers: float
    """Vectors of one layer on their way to experts and back, between clusters and between ranks."""
    workspace: float
    """Gathered parameters, reduction buckets, gradients of one layer's activations and parameters."""
    step_workspace: float
    """What the optimizer step allocates, when activations are gone."""
    offloaded: float
    """Host: masters, moments and fp32 gradients of offloaded states."""
    outer_state: float
    """Host: global copies and velocities of the sync."""
    error_feedback: float
    """Host: what codecs left out of earlier syncs."""
    sync_buffers: float
    """Host: vectors of the sync that is under way."""
    staging: float
    """Host: one layer's vectors to and from other clusters, encoded."""
    start: float
    """Host: while the rank gets its weights, when nothing else of the host's is there yet."""
    updated_parameters: float
    """Parameters (not bytes) that this rank's optimizer updates."""
    unified: bool
    """The accelerator is the host's processor: there is one memory."""

    @property
    def states(self) -> float:
        """Weights, gradients, masters and moments on the accelerator."""
        return (
            self.weights
            + self.gradients
            + self.masters
            + self.optimizer
            + self.expert_weights
            + self.expert_gradients
            + self.expert_masters
            + self.expert_optimizer
        )

    @property
    def total(self) -> float:
        """Bytes in the accelerator's memory: states, and the larger of a micro-batch's and the optimizer step's
        needs."""
        working = self.activations + self.logits + self.exchange_buffers + self.workspace
        trained = self.states + max(working, self.step_workspace)
        return max(trained + self._beside, self.start) if self.unified else trained

    @property
    def host(self) -> float:
        """Bytes in the host's memory besides; 0 where it is the accelerator's."""
        return 0.0 if self.unified else max(self._beside, self.start)

    def fits(self, site: Site) -> bool:
        """Whether a rank of ``site`` has that much, with a tenth left free."""
        host = math.inf if site.host_memory_bytes is None else site.host_memory_bytes
        return self.total <= USABLE_SHARE * site.memory_bytes and self.host <= host

    @property
    def _beside(self) -> float:
        return self.offloaded + self.outer_state + self.error_feedback + self.sync_buffers + self.staging


def memory(
    job: Job, site: Site, candidate: Candidate, *, experts_held: int, cluster: int, rails: int = 1
) -> Memory:
    """Memory of the fullest rank of one cluster, taken to be a gateway.

    Args:
        job: model, batch, number format.
        site: the cluster.
        candidate: how it trains.
        experts_held: experts per layer of this cluster, pinned and replicated.
        cluster: its number.
        rails: gateways per cluster, which divide the synced vector.

    Raises:
        FieldError: numbers that do not fit each other; names the field.
    """
    check_experts(job.model, candidate, experts_held, cluster)
    if not 1 <= rails <= site.ranks:
        raise FieldError("rails", f"expected 1 to {site.name}'s {site.ranks} ranks, got {rails}")
    if candidate.zero not in (0, 1, 2, 3):
        raise FieldError("zero", f"expected 0, 1, 2 or 3, got {candidate.zero}")
    if candidate.stages > 1 and candidate.zero > 1:
        raise FieldError("zero", f"expected 0 or 1 with a pipeline, got {candidate.zero}")
    if candidate.offload and not candidate.zero:
        raise FieldError("offload", "expected a ZeRO stage of at least 1 with it")
    counts = count(job.model)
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
        outer=outer_state(
            candidate,
            count_synced(job.model, candidate.replicated),
            cluster=cluster,
            rails=rails,
        ),
    )
    parts = trainable_stages(job.model, candidate, cluster)
    return max((rank.of(stage, trained) for stage, trained in parts), key=lambda found: found.total)


@dataclass(frozen=True)
class _Rank:
    """A rank of one cluster, apart from the stage that it runs."""

    job: Job
    site: Site
    candidate: Candidate
    counts: Parameters
    width: int
    tokens: float
    rows: float
    sent: tuple[float, float]
    experts: int
    outer: OuterState

    @property
    def item(self) -> int:
        return activations.ITEM_BYTES[self.job.dtype]

    @property
    def staged(self) -> float:
        """Bytes of one layer's vectors to and from other clusters, dispatched ones and answers, encoded."""
        try:
            channel = wire_bytes(1, self.candidate.row_codec)
        except ValueError as error:
            raise FieldError("row_codec", str(error)) from None
        return sum(self.sent) * sum(ROW_LEVELS[self.job.rows].row_bytes(self.job.model.hidden_size, channel))

    @property
    def alone(self) -> int:
        """Experts per layer that the fullest rank holds alone."""
        return math.ceil(self.experts / self.width) if self.candidate.local_parallel else 0

    @property
    def partitioned_experts(self) -> int:
        """Experts per layer whose states DeepSpeed keeps."""
        return 0 if self.candidate.local_parallel else self.experts

    def largest_layer(self, counts: Parameters | TrainableParameters) -> float:
        """Parameters of the largest layer that DeepSpeed partitions."""
        return max(
            counts.one_dense_layer, counts.one_sparse_layer + self.partitioned_experts * counts.one_expert
        )

    def of(self, stage: StageLayers, trained: TrainableParameters) -> Memory:
        """Memory of a rank of ``stage``."""
        zero, dtype, offload = self.candidate.zero, self.job.dtype, self.candidate.offload
        shared = self.partitioned_parameters(stage, trained)
        ends = stage.end_parameters(trained, tied=not self.counts.head)  # AdamW updates these in any case
        muon_share = 1 - ends / shared if self.job.optimizer == "muon" and shared else 0.0
        state = zero_state(shared, dtype, zero, self.width, offload=offload, muon_share=muon_share)
        alone = stage.sparse * self.alone * trained.one_expert
        experts = expert_parallel_state(alone, dtype, muon_share=float(self.job.optimizer == "muon"))
        frozen, frozen_alone = self.frozen_bytes(stage, trained)
        logits = (self.item + 8.0) * self.tokens * self.job.model.vocab_size if stage.is_last else 0.0
        on_host = 8.0 if zero == 3 else 4.0  # ZeRO-3 sums gradients in one buffer, and steps with another
        apart = 4.0 * count_overlappable(self.job.model) if self.candidate.early else 0.0
        if self.candidate.defer and not self.candidate.local_parallel:
            apart += 4.0 * stage.sparse * self.experts * trained.one_expert
        return Memory(
            weights=state.weights + frozen,
            gradients=(0.0 if offload and zero > 1 else state.gradients) + apart,
            masters=0.0 if offload else state.masters,
            optimizer=0.0 if offload else state.moments,
            expert_weights=experts.weights + frozen_alone,
            expert_gradients=experts.gradients,
            expert_masters=experts.masters,
            expert_optimizer=experts.moments,
            activations=self.kept(stage) + self.put_off(stage),
            logits=logits,
            exchange_buffers=self.vectors(stage),
            workspace=self.workspace(stage, trained),
            step_workspace=self.step_workspace(state, experts, muon_share),
            offloaded=(on_host * state.updated + state.masters + state.moments) if offload else 0.0,
            outer_state=self.outer.copies,
            error_feedback=self.outer.error_feedback,
            sync_buffers=self.outer.buffers,
            staging=self.staged if stage.sparse else 0.0,
            start=self.start(stage, state.weights + experts.weights, frozen + frozen_alone),
            updated_parameters=state.updated + experts.updated,
            unified=self.site.accelerator == "cpu",
        )

    def partitioned_parameters(self, stage: StageLayers, counts: Parameters | TrainableParameters) -> float:
        """Parameters of a stage whose states DeepSpeed keeps."""
        ends = stage.end_parameters(counts, tied=not self.counts.head)
        return stage.layer_parameters(counts, self.partitioned_experts) + ends

    def frozen_bytes(self, stage: StageLayers, trained: TrainableParameters) -> tuple[float, float]:
        """Bytes of frozen weights: those that DeepSpeed keeps, and those of this rank's expert-parallel shard."""
        frozen = self.partitioned_parameters(stage, self.counts) - self.partitioned_parameters(stage, trained)
        per_expert = stage.sparse * (self.counts.one_expert - trained.one_expert)
        routed, routed_item = (
            self.partitioned_experts * per_expert,
            frozen_expert_bytes(self.job, self.candidate.zero),
        )
        shards = self.width if self.candidate.zero == 3 else 1
        return (
            self.item * (frozen - routed) + routed_item * routed
        ) / shards, routed_item * self.alone * per_expert

    def start(self, stage: StageLayers, weights: float, frozen: float) -> float:
        """Bytes of the host while parameters are read one by one, and DeepSpeed then copies them into flat buffers.

        It does so on the accelerator if that has room for both. Only the trainable `weights` are copied.
        """
        stack = (self.alone or self.experts) * STACKED_SHARE * self.counts.one_expert if stage.sparse else 0.0
        reading = LOADING_BYTES * max(stack, self.counts.embedding)
        if self.site.accelerator == "cpu":
            return frozen + max(weights + reading, 2 * weights)
        flat = self.candidate.zero in (1, 2) and frozen + 2 * weights > self.site.memory_bytes
        return max(reading, 2 * weights) if flat else reading

    def kept(self, stage: StageLayers) -> float:
        """Activations until their backward."""
        shape, item = self.job.model, self.item
        dense = self.tokens * activations.dense_layer_bytes(shape, item) if stage.dense else 0.0
        sparse = (
            self.tokens * activations.sparse_layer_bytes(shape, item)
            + self.rows * activations.row_bytes(shape, item)
            if stage.sparse
            else 0.0
        )
        handed_on = 0.0 if stage.is_last else stage.in_flight * self.tokens * item * shape.hidden_size
        if not self.candidate.recomputes(self.job):
            return stage.in_flight * (stage.dense * dense + stage.sparse * sparse) + handed_on
        kept = self.tokens * activations.checkpointed_bytes(shape, item) * (stage.dense + stage.sparse)
        return stage.in_flight * kept + max(dense, sparse) + handed_on

    def put_off(self, stage: StageLayers) -> float:
        """Inputs of experts' products and gradients of their outputs, while their weights' gradients wait."""
        layers = min(self.candidate.defer, stage.sparse * self.candidate.micro_batches)
        return layers * self.rows * activations.delayed_wgrad_bytes(self.job.model, self.item)

    def vectors(self, stage: StageLayers) -> float:
        """Vectors of one layer on their way; dispatched ones and answers."""
        if not stage.sparse:
            return 0.0
        shape, item = self.job.model, self.item
        found = 2 * sum(self.sent) * shape.hidden_size * item
        if self.candidate.exchange == "weights":
            # As gathered and in order; and as stacks, which stay until their backward.
            stacks = 1 if self.candidate.recomputes(self.job) else stage.in_flight * stage.sparse
            found += (2 + stacks) * item * (shape.num_experts - self.experts) * self.counts.one_expert
        if self.candidate.local_parallel:
            ranks = self.width * hit_probability(shape, self.alone)
            found += 2 * 2 * (self.tokens + self.sent[1]) * ranks * shape.hidden_size * item
        return found

    def workspace(self, stage: StageLayers, trained: TrainableParameters) -> float:
        """Bytes beside states and activations while a micro-batch runs."""
        shape, item, zero = self.job.model, self.item, self.candidate.zero
        inner = shape.moe_intermediate_size or 0
        gradient = max(
            self.rows * item * (4 * inner + shape.hidden_size) if stage.sparse else 0.0,
            self.tokens * item * 4 * (shape.intermediate_size or 0) if stage.dense else 0.0,
            self.tokens * item * 4 * shape.num_heads * shape.head_width,
        )
        found = gradient + (item * self.alone * trained.one_expert if stage.sparse else 0.0)
        if self.width == 1 or not zero:
            return found
        shared = self.partitioned_parameters(stage, trained)
        whole = uses_bf16_optimizer(self.job.dtype, zero, self.candidate.offload)
        on_demand = (
            whole or self.site.accelerator == "cpu"
        )  # pages of a host's buffer count once they are written
        found += (4 if whole else item) * (min(BUCKET, shared) if on_demand else BUCKET)
        if zero >= 2:
            found += item * self.largest_layer(trained)
        if zero == 3:
            gathered = self.partitioned_parameters(stage, self.counts)
            found += item * min(gathered, max(self.largest_layer(self.counts), MAX_LIVE))
        return found

    def step_workspace(self, state: ModelState, experts: ModelState, muon_share: float) -> float:
        """Adam's root of the second moments, and but for bf16 under ZeRO-1 a flat copy of the gradients.

        Muon needs no such root for its share, but room to orthogonalise some matrices at a time.
        """
        shape, matrices = self.job.model, 0.0
        if self.job.optimizer == "muon":
            widest = max(
                shape.intermediate_size or 0,
                shape.moe_intermediate_size or 0,
                shape.num_heads * shape.head_width,
            )
            matrices = min(
                muon_share * state.updated + experts.updated, max(MUON_CHUNK, shape.hidden_size * widest)
            )
        if self.candidate.offload:  # Muon turns its gradients on the accelerator
            return 4.0 * (experts.updated + muon_share * state.updated) + MUON_WORKSPACE_BYTES * matrices
        copied = 0.0
        at_once = min(state.updated, SUB_GROUP) if self.candidate.zero == 3 else state.updated
        if self.candidate.zero and not uses_bf16_optimizer(
            self.job.dtype, self.candidate.zero, offload=False
        ):
            copied = 4.0 * at_once
        if self.job.optimizer == "muon":
            return copied + max(4.0 * (1 - muon_share) * at_once, MUON_WORKSPACE_BYTES * matrices)
        return max(4.0 * at_once + copied, 4.0 * experts.updated)
