"""The first five stages of a step: `begin`, `forward_and_backward`, `reduce`, `vote` and `apply`.

`train_step.py` calls them. The sync strategy decides how gradients are reduced, scaled and clipped, and whether the
clusters vote together. For a loss per sample, read samples for tokens throughout.

With `exchange_every: k`, tokens are dispatched in steps 0, k, 2k, ... and routed locally otherwise. Only the step index
decides this, so retries, resumes and rejoining clusters agree. Locally routed steps vote too, so that expert
gradients are always normalized by the fleet's token count and optimizer moments keep one scale.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field, replace

import torch

from moe_fragment.backends.base import Backend, StageTimes
from moe_fragment.backends.totals import LossTotals
from moe_fragment.fabric import FAILED, OK, SKIPPED, CommitScope, Fabric, WaitClock
from moe_fragment.fabric.ballot import flatten, unflatten
from moe_fragment.models.load_balancing import RouterBalance
from moe_fragment.models.loss import Batch
from moe_fragment.models.loss.terms import ROUTER_TERMS
from moe_fragment.observe.step_time import Phase
from moe_fragment.runtime.spike_check import SpikeCheck
from moe_fragment.runtime.traffic_budget import TrafficBudget, TrafficReport
from moe_fragment.settings.sync import SyncConfig
from moe_fragment.sync.cluster_health import find_exclusions
from moe_fragment.sync.outer_optimizer import OuterOptimizer
from moe_fragment.sync.protocol import GradientNorms, GradientScale, StepBallot
from moe_fragment.sync.sharded_state import is_expert
from moe_fragment.sync.strategies import build_sync_strategy
from moe_fragment.sync.update_check import Exclusion


@dataclass(frozen=True)
class StepReport:
    """The outcome and timings of a training step.

    `loss` and `tokens` normally cover the whole fleet. If clusters do not communicate in every step, these fields cover
    only this cluster.
    """

    outcome: int
    loss: float
    """Mean loss over the fleet: by default the cross-entropy, in nats per token."""
    tokens: int
    """Number of target tokens in the fleet's batch."""
    grad_norm: float
    """Gradient norm before clipping: of the whole model with gradient sync, else of this cluster's parameters."""
    cluster_tokens: int = 0
    """Number of target tokens in this cluster's batch. `cluster_loss` is their mean loss."""
    cluster_loss: float = math.nan
    reason: str = ""
    step_s: float = 0.0
    """Wall-clock duration of the step on this rank. The `*_wait_s` and `wan_hidden_s` fields are also per rank."""
    wan_wait_s: float = 0.0
    wan_hidden_s: float = 0.0
    local_wait_s: float = 0.0
    sync_s: float = 0.0
    """Time spent in the outer steps that followed this step; included in `step_s`."""
    stage: StageTimes | None = None
    """Pipeline timings of this rank, if any. Idle time between micro-batches counts towards `local_wait_s`."""
    contributors: tuple[int, ...] = ()
    """Indices of the clusters that contributed data to this step."""
    exclusions: tuple[Exclusion, ...] = ()
    """The clusters that are to blame for a skipped step, and must leave the fleet."""
    router_losses: Mapping[str, float] = field(default_factory=dict, hash=False)
    """The terms that were added to `cluster_loss` for the backward pass, by name. In a cross-cluster pipeline, they
    cover this cluster's layers."""
    is_spike: bool = False
    """Whether the step was skipped although it was finite, because of `train.skip_spikes`."""
    phase_s: Mapping[Phase, float] = field(default_factory=dict, hash=False)
    """This rank's seconds in each phase that is known, without the waits inside it."""

    def plus(self, sync_s: float, clock: WaitClock) -> StepReport:
        """Return a copy of this report with the time spent in outer steps added.

        `sync_s` is the duration of the outer steps in seconds. `clock` holds their communication wait times.
        """
        return replace(
            self,
            step_s=self.step_s + sync_s,
            sync_s=sync_s,
            wan_wait_s=self.wan_wait_s + clock.exposed_s,
            wan_hidden_s=self.wan_hidden_s + clock.hidden_s,
            local_wait_s=self.local_wait_s + clock.local_s,
            phase_s={**self.phase_s, Phase.OUTER_STEP: max(0.0, sync_s - clock.exposed_s - clock.local_s)},
        )


@dataclass(frozen=True)
class ReducedGradients:
    """The result of `StepExecutor.reduce`. After a failed transfer, its values are undefined."""

    flats: list[torch.Tensor]
    """This rank's flat gradient buffers, not yet averaged or clipped."""
    norms: GradientNorms
    load_LE: torch.Tensor | None
    """The number of tokens that each expert of each layer has received, if router biases balance that load."""


@dataclass(frozen=True)
class StepVote:
    """The result of `StepExecutor.vote`: the worst outcome of any voter, and each voter's ballot by cluster index."""

    outcome: int
    ballots: Mapping[int, StepBallot]
    contributors: tuple[int, ...]
    router_losses: Sequence[float]
    """This cluster's sum of each of `ROUTER_TERMS`."""

    @property
    def terms(self) -> float:
        """The number of tokens or samples in the voters' losses."""
        return sum(ballot.terms for ballot in self.ballots.values())

    @property
    def loss(self) -> float:
        """The voters' mean loss."""
        return sum(ballot.loss for ballot in self.ballots.values()) / self.terms if self.terms else math.nan


@dataclass(frozen=True)
class _RankSums:
    """The numbers that the ranks of a cluster add up before the vote."""

    terms: float
    loss: float
    expert_square: float
    tokens: float
    traffic: TrafficReport | None
    router_losses: Sequence[float]


class StepExecutor:
    """Runs the stages of optimizer steps. Its methods are collective over the fleet unless noted.

    Args:
        expected_tokens: approximate tokens per step in the fleet. It scales gradients until the exact count is known.
        clip_norm: threshold for gradient clipping; 0 disables it.
        exchange_tokens: whether tokens use the experts of other clusters.
        exchange_every: remote experts are used once in this many steps.
        defer: number of layers by which experts' weight gradients may be delayed, to compute them during communication
            waits. Needs ZeRO-1 or ZeRO-2 without a pipeline.
    """

    def __init__(
        self,
        engine: Backend,
        fabric: Fabric,
        *,
        expected_tokens: int,
        clip_norm: float,
        sync: SyncConfig | None = None,
        outer_optimizer: OuterOptimizer | None = None,
        exchange_tokens: bool = True,
        exchange_every: int = 1,
        router_bias_update_rate: float | None = None,
        defer: int = 0,
    ) -> None:
        self.engine = engine
        self.fabric = fabric
        self.phases = fabric.clock.phases
        engine.clock = fabric.clock
        if engine.device.type != "cpu":
            fabric.clock.device = engine.device
        self.sync = build_sync_strategy(
            sync or SyncConfig(),
            engine,
            fabric,
            exchanges_tokens=exchange_tokens,
            outer_optimizer=outer_optimizer,
        )
        self.shards = self.sync.layout.shards
        self.statistics = engine.fragmented.statistics
        self.expected_tokens = max(1, expected_tokens)
        self.budget: TrafficBudget | None = None
        """The limit on cross-cluster dispatch traffic, or None if there is no limit."""
        self.spike_check: SpikeCheck | None = None
        self.is_in_step = False
        """Whether a step has begun, and has neither been applied nor been aborted."""
        self._clip_norm = clip_norm
        self._exchange_every = exchange_every
        self._started_s = 0.0
        self._delayed_wgrad = None
        if defer:
            from moe_fragment.backends.deepspeed.delayed_wgrad import DelayedWgradReducer

            self._delayed_wgrad = DelayedWgradReducer(self.shards, fabric.clock, defer)
        self._overlapped_reduce = None
        if self.sync.buckets:
            from moe_fragment.backends.deepspeed.overlapped_reduce import OverlappedReducer

            self._overlapped_reduce = OverlappedReducer(
                self.shards, fabric.clock, self.sync.buckets, self.sync.send_bucket
            )
        held = [*self.shards.shards, *self.shards.mirrors]
        self._trunk_flats = {shard.flat for shard in held if not is_expert(shard.name)}
        """Indices of this rank's flat buffers that contain trunk parameters."""
        self.balance = RouterBalance(
            engine.module,
            fabric,
            router_bias_update_rate,
            exclusive_layers=engine.shared is not None,
            local_steps=not self.sync.lockstep,
        )

    @contextmanager
    def begin(self, index: int) -> Iterator[CommitScope]:
        """Begin the step with this zero-based index, and return the scope of its vote.

        After a failed step, the clusters first rendezvous to agree on which of them are still alive. If the block
        raises, the step fails on the other clusters too, so that they do not wait for this one.

        Raises:
            FleetError: the rendezvous failed.
        """
        fabric = self.fabric
        self._started_s = time.monotonic()
        fabric.clock.reset()
        self.phases.start(fabric.clock.device)
        with fabric.commit_scope(index) if self.sync.lockstep else fabric.local_commit_scope() as scope:
            self.sync.catch_up.begin_step(index)
            self.engine.fragmented.set_present_clusters(fabric.present)  # an evaluation may have changed them
            if self._exchange_every > 1:
                self.engine.fragmented.route_locally(index % self._exchange_every != 0)
            if self.budget is not None:
                self.budget.begin()
            self.balance.begin_step()
            self.engine.router_losses = (0.0, 0.0)
            self.is_in_step = True
            try:
                yield scope
            except BaseException:
                self.is_in_step = False
                self.phases.cancel()
                raise

    @contextmanager
    def forward_and_backward(self, index: int) -> Iterator[LossTotals]:
        """Return a context in which to run all micro-batches, and the totals to which their losses must be added."""
        with (
            nullcontext() if self._delayed_wgrad is None else self._delayed_wgrad.filling_waits(),
            nullcontext() if self._overlapped_reduce is None else self._overlapped_reduce.sending(index),
        ):
            yield LossTotals()

    def reduce(self, index: int) -> ReducedGradients:
        """Let the strategy reduce the gradients across clusters. The experts' are completed during the transfer."""
        with self.phases.phase(Phase.REDUCE):
            return self._reduce(index)

    def _reduce(self, index: int) -> ReducedGradients:
        flats = [
            self._summed_gradient(flat) if flat in self._trunk_flats else master[:0]
            for flat, master in enumerate(self.shards.masters())
        ]

        def complete_experts() -> None:
            for flat in range(len(flats)):
                if flat not in self._trunk_flats:
                    flats[flat] = self._summed_gradient(flat)
            if self._delayed_wgrad is not None:
                with self.phases.phase(Phase.BACKWARD):
                    self._delayed_wgrad.add_to(flats)

        norms = self.sync.reduce(flats, step=index, overlap=complete_experts)
        if self._overlapped_reduce is not None:
            self._overlapped_reduce.write_back(flats)
        return ReducedGradients(flats, norms, self.balance.fleet_load())

    def _summed_gradient(self, flat: int) -> torch.Tensor:
        """Return this rank's gradient buffer number `flat` as a sum over the cluster's ranks, instead of their mean."""
        gradient = self.shards.gradient(flat)
        is_mean = flat < self.shards.num_zero_flats and self.engine.width > 1
        return gradient.mul_(self.engine.width) if is_mean else gradient

    def vote(self, scope: CommitScope, totals: LossTotals, norms: GradientNorms) -> StepVote:
        """Vote on whether to apply the step. If a transfer has failed, `scope.vote` votes `FAILED` in any case."""
        catch_up = self.sync.catch_up
        sums = self._sum_over_ranks(totals, norms)
        contributors = self.fabric.contributing
        has_arrived = catch_up.finish_transfer()
        ballot = StepBallot(
            tokens=sums.tokens,
            terms=sums.terms,
            loss=sums.loss,
            trunk_square=norms.trunk,
            expert_square=sums.expert_square,
            health=self.sync.gradient_check.report(sums.terms, sums.loss, norms.own),
            traffic=sums.traffic,
            catch_up=catch_up.progress(),
        )
        outcome = OK if self._is_usable(ballot) else SKIPPED
        result = scope.vote(outcome if has_arrived else FAILED, ballot)
        if result.outcome != FAILED:
            catch_up.record_progress({cluster: each.catch_up for cluster, each in result.ballots.items()})
        return StepVote(result.outcome, result.ballots, contributors, sums.router_losses)

    def _sum_over_ranks(self, totals: LossTotals, norms: GradientNorms) -> _RankSums:
        own = _RankSums(
            terms=totals.terms,
            loss=float(totals.loss),
            expert_square=norms.experts,
            tokens=totals.tokens,
            traffic=None if self.budget is None else self.budget.report(),
            router_losses=self.engine.router_losses if self.engine.reports_loss else (0.0, 0.0),
        )
        sums = self.fabric.cluster_sum(torch.tensor(flatten(own), dtype=torch.float64))
        return unflatten(sums.tolist(), own)

    def _is_usable(self, ballot: StepBallot) -> bool:
        check = self.sync.gradient_check
        if self.sync.lockstep and check.is_corrupt:
            return False
        return ballot.is_finite and check.is_plausible(ballot.trunk_square)

    def apply(self, gradients: ReducedGradients, vote: StepVote) -> StepReport:
        """Run the optimizer if the step is committed, and otherwise discard it. Collective over the cluster only.

        Discarding clears all gradients. Weights, optimizer state and router biases stay as they were.
        """
        scale = self.sync.gradient_scale(vote.ballots, self.expected_tokens)
        outcome, reason = self._decide(vote, scale)
        spike = ""
        if outcome == OK and self.spike_check is not None:
            spike = self.spike_check.examine(vote.loss, scale.norm, vote.terms, vote.contributors)
            outcome = SKIPPED if spike else OK
        with self.phases.phase(Phase.OPTIMIZER):
            if outcome == OK:
                self.sync.scale_and_clip(gradients.flats, scale, self._clip_norm)
                self.shards.set_gradients(gradients.flats)
                self.shards.step()
                self.balance.update(gradients.load_LE)
                if self.budget is not None:
                    self.budget.update({cluster: ballot.traffic for cluster, ballot in vote.ballots.items()})
            else:
                self.shards.discard_step()
            self.sync.finish_step(outcome == OK)
        if outcome == FAILED:
            self.statistics.drain()
        self.is_in_step = False
        return replace(self._report(vote, outcome, spike or reason, scale.norm), is_spike=bool(spike))

    def _decide(self, vote: StepVote, scale: GradientScale) -> tuple[int, str]:
        """Return the step's outcome, and the reason unless it is `OK`. Record the result in the cluster's health."""
        if vote.outcome == FAILED:
            return FAILED, self.fabric.failure_reason() or "another cluster's exchange failed"
        is_usable = vote.outcome == OK and math.isfinite(scale.norm)
        self.sync.layout.health.record_step(self.shards.largest_learning_rate, is_finite=is_usable)
        if not is_usable:
            is_finite = math.isfinite(scale.norm) and all(
                ballot.is_finite for ballot in vote.ballots.values()
            )
            return SKIPPED, "implausible gradient" if is_finite else "non-finite loss or gradient"
        return (OK, "") if vote.terms else (SKIPPED, "the batch has no target tokens")

    def _report(self, vote: StepVote, outcome: int, reason: str, grad_norm: float) -> StepReport:
        if self.engine.device.type != "cpu":  # The step's duration includes the optimizer's kernels.
            torch.accelerator.current_stream(self.engine.device).synchronize()
        elapsed_s = time.monotonic() - self._started_s
        clock = self.fabric.clock.reset()
        own = vote.ballots[self.fabric.cluster]
        ballots = vote.ballots.values()
        routed_terms = own.terms if self.engine.shared is None else vote.terms
        router_sums = zip(ROUTER_TERMS, vote.router_losses, strict=True)
        blames = self.sync.lockstep and outcome != FAILED
        health = {cluster: ballot.health for cluster, ballot in vote.ballots.items()}
        return StepReport(
            outcome=outcome,
            loss=vote.loss,
            tokens=int(sum(ballot.tokens for ballot in ballots)),
            grad_norm=grad_norm,
            cluster_tokens=int(own.tokens),
            cluster_loss=own.loss / own.terms if own.terms else math.nan,
            reason=reason,
            step_s=elapsed_s,
            wan_wait_s=clock.exposed_s,
            wan_hidden_s=clock.hidden_s,
            local_wait_s=clock.local_s,
            phase_s=self.phases.stop(),
            stage=self.engine.times,
            contributors=vote.contributors,
            exclusions=tuple(find_exclusions(health)) if blames else (),
            router_losses={
                name: total / routed_terms for name, total in router_sums if total and routed_terms
            },
        )

    def step(self, number: int, batches: Sequence[Batch], *, learning_rate: float) -> StepReport:
        """Run all stages on the micro-batches `batches` with the built-in loss, without retries or outer steps."""
        if len(batches) != self.engine.accumulation:
            raise ValueError(
                f"expected {self.engine.accumulation} micro-batches, got {len(batches)}; "
                "pass one per gradient accumulation step"
            )
        self.shards.set_learning_rate(learning_rate)
        with self.begin(number) as scope:
            with self.forward_and_backward(number) as totals:
                totals.tokens, totals.loss = self.engine.run(batches, self.expected_tokens)
                totals.terms = totals.tokens
            gradients = self.reduce(number)
            vote = self.vote(scope, totals, gradients.norms)
        return self.apply(gradients, vote)
