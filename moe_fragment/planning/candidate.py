"""Defines a training configuration: every setting that the search chooses."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

from moe_fragment._attribute_alias import renamed_fields
from moe_fragment.planning.job import Job
from moe_fragment.planning.mode import PlanMode, PlannedStrategy, resolve_plan_mode
from moe_fragment.settings.activation_checkpointing import Level
from moe_fragment.settings.sections import ExchangeMode
from moe_fragment.settings.sync import SyncConfig
from moe_fragment.wire_formats.codec_stages import Bf16Options
from moe_fragment.wire_formats.codecs import read_codec


class Engine(NamedTuple):
    """One cluster's ZeRO stage, optimizer offloading, number of pipeline stages and tensor-parallel size."""

    zero: Literal[0, 1, 2, 3]
    offload: bool
    stages: int
    tensor_parallel: int = 1
    shards_experts: bool = True
    """Whether `Candidate.expert_parallel` applies to this cluster."""


@renamed_fields(
    early="overlap_grad_reduce",
    ahead="overlap_forward_backward",
    defer="delay_wgrad",
    local_parallel="expert_parallel",
    cover="warmup_micro_batches",
)
@dataclass(frozen=True, kw_only=True)
class Candidate:
    """A training configuration for the planner to evaluate.

    Some fields are tuples with one entry per cluster, in the same order as the fleet's cluster list (`Fleet.sites`).
    """

    strategy: PlannedStrategy
    """Trunk sync strategy. `pipeline` splits the layers across clusters instead; each cluster then holds all
    experts of its layers, which count as `replicated`."""
    batches: tuple[int, ...]
    """Sequences per step on each cluster."""
    pinned: tuple[int, ...]
    """For each cluster, the number of experts per layer that no other cluster holds."""
    replicated: int = 0
    """Number of experts per layer that every cluster holds. All others must be pinned."""
    every: int = 1
    """Sync interval H: steps between two syncs of the same parameter."""
    fragments: int = 1
    """Number of trunk fragments P, which are synced in turn."""
    overlap: int = 0
    """Training steps (tau) that overlap with a fragment's transfer. For `decoupled`, the steps between a push and
    waiting for its reply."""
    codec: str = "fp32"
    """Encoding of sync payloads, in the notation of `cost_model.wire_bytes`."""
    error_feedback: bool | None = None
    """Whether the sync keeps a compression residual. By default, it does if the codec requires one."""
    requantize: bool = False
    """Whether the mean of three or more compressed updates is compressed too (`sync.requantize`)."""
    outer_momentum: bool | None = None
    """Whether the outer optimizer has momentum. The default depends on the strategy."""
    overlap_grad_reduce: bool = False
    """Whether the gradient all-reduce overlaps with the last backward pass."""
    exchange: ExchangeMode = "tokens"
    """How remote experts are reached: by dispatching `tokens`, by fetching `weights`, through frozen `replicas`, or not
    at all (`local`)."""
    exchange_every: int = 1
    """Remote experts are used once in this many steps; the other steps route locally."""
    interleave: int = 1
    """Number of chunks per micro-batch that are interleaved to hide dispatch and combine."""
    overlap_forward_backward: bool = False
    """Whether the next forward pass overlaps with the current backward."""
    delay_wgrad: int = 0
    """Maximum number of layers with delayed expert weight gradients."""
    row_codec: str = "bf16"
    """Number format of dispatched tokens before quantization, in the notation of `cost_model.wire_bytes`."""
    zero: Literal[0, 1, 2, 3] = 1
    """ZeRO stage inside clusters."""
    offload: bool = False
    """Whether the optimizer state is offloaded to host memory."""
    recompute: Level | None = None
    """The level of activation checkpointing. None takes the job's setting."""
    stages: int = 1
    """Number of pipeline stages inside each cluster."""
    tensor_parallel: int = 1
    """Ranks per tensor-parallel group. It comes from a recipe; the search does not vary it."""
    micro_batches: int = 1
    expert_parallel: bool = False
    """Whether a cluster shards its experts over the ranks of a stage."""
    layers: tuple[int, ...] = ()
    """Decoder layers per cluster in a cross-cluster pipeline. Empty splits them evenly over all stages."""
    warmup_micro_batches: int = 0
    """Extra warm-up micro-batches per link in a cross-cluster pipeline."""
    engines: tuple[Engine, ...] = ()
    """Per-cluster overrides of `zero`, `offload`, `tensor_parallel` and (cross-cluster pipeline only) `stages`."""

    def of(self, cluster: int) -> Candidate:
        """Return this training configuration with one cluster's overrides applied.

        A cluster can override the ZeRO stage, optimizer offloading, and the pipeline and tensor-parallel sizes.
        """
        if not self.engines:
            return self
        engine = self.engines[cluster]
        return replace(
            self,
            zero=engine.zero,
            offload=engine.offload,
            stages=engine.stages,
            tensor_parallel=engine.tensor_parallel,
            expert_parallel=self.expert_parallel and engine.shards_experts,
        )

    def with_sync(self, sync: SyncConfig, moe_layers: int) -> Candidate:
        """Return this training configuration with a recipe's `sync` section, for a model with so many MoE layers."""
        codec = read_codec(sync.codec)
        is_bf16 = isinstance(codec.values, Bf16Options) and not codec.sparse
        return replace(
            self,
            strategy=sync.strategy,
            every=sync.every,
            fragments=sync.fragment_count(moe_layers),
            overlap=sync.overlap,
            codec=f"{codec.bits:g}-bit",
            error_feedback=sync.error_feedback is not None,
            requantize=sync.requantizes or (is_bf16 and sync.is_gradient and sync.error_feedback is None),
            outer_momentum=sync.outer.momentum > 0,
            overlap_grad_reduce=sync.overlap_grad_reduce,
        )

    @property
    def mode(self) -> PlanMode:
        """The consequences of `strategy` and `exchange`."""
        return resolve_plan_mode(self.strategy, self.exchange)

    @property
    def stages_C(self) -> tuple[int, ...]:
        """The number of pipeline stages in each cluster."""
        return tuple(engine.stages for engine in self.engines) or (self.stages,) * len(self.batches)

    @property
    def has_local_steps(self) -> bool:
        """Whether the strategy takes optimizer steps between syncs."""
        return self.mode.sync.has_local_steps

    @property
    def overlaps_interval(self) -> bool:
        """Whether each sync runs in the background until the next one."""
        return self.mode.sync.overlaps_interval

    @property
    def overlaps_passes(self) -> bool:
        """Whether a forward pass runs while the previous micro-batch's backward pass waits for other clusters."""
        return self.overlap_forward_backward and self.micro_batches > 1 and len(self.batches) > 1

    @property
    def is_requantized(self) -> bool:
        """Whether compressed updates are averaged by a reduce-scatter and an all-gather."""
        is_plain_bf16 = self.codec == "bf16" and not self.has_local_steps and not self.error_feedback
        return (self.requantize or is_plain_bf16) and len(self.batches) > 2

    @property
    def has_outer_momentum(self) -> bool:
        """`outer_momentum`, or the strategy's default."""
        if self.outer_momentum is not None:
            return self.outer_momentum
        return self.mode.sync.momentum

    @property
    def uses_replicas(self) -> bool:
        """Whether clusters compute each other's experts from frozen replicas."""
        return self.mode.keeps_replicas and any(self.pinned)

    @property
    def replicates_model(self) -> bool:
        """Whether every cluster holds and trains the whole model."""
        return self.mode.replicates_trunk and not any(self.pinned)

    @property
    def sends_tokens(self) -> bool:
        """Whether tokens are sent to experts on other clusters."""
        return self.mode.dispatches_tokens and len(self.batches) > 1 and any(self.pinned)

    @property
    def always_sends_tokens(self) -> bool:
        """Whether tokens are sent to experts on other clusters in every step."""
        return self.sends_tokens and self.exchange_every == 1

    @property
    def uses_remote_experts(self) -> bool:
        """Whether forward and backward passes communicate with the clusters that own the selected experts."""
        return self.mode.uses_remote_experts

    @property
    def masked_steps(self) -> float:
        """The fraction of steps in which tokens can be routed only to the experts on their own cluster."""
        if len(self.batches) == 1 or not any(self.pinned):
            return 0.0
        return 1.0 if self.mode.masks_remote_experts else 1 - 1 / self.exchange_every

    def masks_pretrained(self, job: Job) -> bool:
        """Return whether this configuration restricts the routing of a pretrained model.

        Routing is restricted if, in some steps, tokens can use only the experts on their own cluster. Such steps harm a
        model that was trained to choose among all experts.
        """
        return job.is_pretrained and self.masked_steps > 0

    def checkpointing_level(self, job: Job) -> Level:
        """Return the level of activation checkpointing."""
        return job.activation_checkpointing if self.recompute is None else self.recompute

    def recomputed_share(self, job: Job) -> float:
        """Return the share of the layers whose forward pass is repeated, in the pipeline stage that has the most."""
        stages = sum(self.stages_C) if self.mode.splits_layers else self.stages
        return job.model.recomputed_share(self.checkpointing_level(job), stages)

    @property
    def sequences(self) -> int:
        """The global batch size in sequences."""
        return sum(self.batches)
