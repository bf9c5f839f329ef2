"""One optimizer step of one rank, from micro-batches to the fleet's commit.

The order, the same on every rank of every cluster:

1. begin with the other clusters, and meet them first if the last step failed;
2. forward and backward of all micro-batches, tokens exchanged in every MoE layer; DeepSpeed reduces inside the cluster;
3. under a gradient strategy, sum the trunk's gradient over the clusters, as far as that has not begun in 2
   (`sync.early`); meanwhile, experts' gradients are completed;
4. verdict: outcome, token counts, losses and squared norms of every cluster;
5. all step, or all discard: a failed step is run again with the same data, a
   step with non-finite numbers (or without a single loss-bearing token) is given up.

Nothing between 1 and 5 raises because of another cluster, so DeepSpeed's engine is always at a boundary afterwards.

Under a gradient strategy the fleet has one objective, the mean over all its tokens, and clips by the norm of the
whole model. Under a parameter strategy each cluster's trunk, and experts that all clusters hold, follow the mean over
its own tokens, other experts the mean over all tokens, and each cluster clips by the norm of what it holds. If tokens
stay where they are as well (`exchange: local`), steps are nobody else's business: there is no meeting and no verdict.

Under `exchange_every: k` tokens travel in the steps 0, k, 2k, ... and use the experts of their own cluster in the
others. The fleet step alone says which it is, so that ranks, tries of a failed step, newcomers and later lives agree.
Clusters decide about the steps between together as well: an expert's gradient is over the fleet's tokens in all of
them, and its moments are of one scale.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace

import torch

from moe_fragment.backends.base import Backend, StageTimes
from moe_fragment.backends.deepspeed.delayed_wgrad import DelayedWgradReducer
from moe_fragment.backends.deepspeed.overlapped_reduce import OverlappedReducer
from moe_fragment.fabric import FAILED, OK, OVERFLOW, CommitScope, Fabric, VoteResult, WaitClock
from moe_fragment.fault_tolerance.rejoin import build_catch_up
from moe_fragment.models.load_balancing import RouterBalance
from moe_fragment.models.loss import Batch
from moe_fragment.runtime.traffic_budget import Budget
from moe_fragment.sync import SyncConfig
from moe_fragment.sync.replicas import expert_holders
from moe_fragment.sync.sharded_state import Shard, is_expert
from moe_fragment.sync.strategies import build_sync_strategy


@dataclass(frozen=True)
class StepReport:
    """What a step did; the same on every rank unless said otherwise.

    Where clusters step without meeting, fleet means this cluster.
    """

    outcome: int
    loss: float
    """Mean cross-entropy per token over the fleet, nats."""
    tokens: int
    """Loss-bearing tokens of the fleet."""
    grad_norm: float
    """Norm before clipping of what is clipped together: the whole model (trunk once, each expert once) under a gradient
    strategy, this cluster's part of it under a parameter strategy."""
    own_tokens: int = 0
    """Loss-bearing tokens of this cluster; `own_loss` is its loss."""
    own_loss: float = math.nan
    reason: str = ""
    step_s: float = 0.0
    """Time of this rank, like the waits."""
    wan_wait_s: float = 0.0
    wan_hidden_s: float = 0.0
    local_wait_s: float = 0.0
    sync_s: float = 0.0
    """Time of the syncs after it; part of step_s."""
    stage: StageTimes | None = None
    """Times of this rank, in a pipeline. What it waited between its micro-batches is a local wait."""
    reading: tuple[int, ...] = ()
    """Indices of the clusters whose data is in it; see `Fabric.contributing`."""

    def plus(self, sync_s: float, clock: WaitClock) -> StepReport:
        """The same report with a sync's time."""
        return replace(
            self,
            step_s=self.step_s + sync_s,
            sync_s=sync_s,
            wan_wait_s=self.wan_wait_s + clock.exposed_s,
            wan_hidden_s=self.wan_hidden_s + clock.hidden_s,
            local_wait_s=self.local_wait_s + clock.local_s,
        )


@dataclass
class StepTotals:
    """The token count and summed loss that a rank accumulates in one attempt, and the attempt's result."""

    tokens: float = 0
    loss: float | torch.Tensor = 0.0
    report: StepReport | None = None


class StepExecutor:
    """Runs steps of a cluster's engine.

    Args:
        engine: from `build_engine`.
        fabric: of this rank.
        expected_tokens: about how many tokens the fleet's step has; only keeps gradients in a sane range before the
            division by the true number.
        clip_norm: largest gradient norm of the whole model, 0 for none.
        sync: how trunk copies stay together.
        exchange_tokens: whether tokens meet other clusters' experts, whichever of them travel.
        exchange_every: steps from one in which they do to the next.
        router_bias_update_rate: see `RouterBalance`.
        defer: layers whose experts may put off their weights' gradients (`experts.defer`); not under ZeRO-3 or
            in a pipeline.
    """

    def __init__(
        self,
        engine: Backend,
        fabric: Fabric,
        *,
        expected_tokens: int,
        clip_norm: float,
        sync: SyncConfig | None = None,
        exchange_tokens: bool = True,
        exchange_every: int = 1,
        router_bias_update_rate: float | None = None,
        defer: int = 0,
    ) -> None:
        self.engine = engine
        self.fabric = fabric
        if engine.device.type != "cpu":
            fabric.clock.device = engine.device
        fragmented = engine.fragmented
        sync = sync or SyncConfig()
        self.shards = engine.sharded_state(fabric.cluster_gather, equal_copies=sync.is_gradient)
        self._late = DelayedWgradReducer(self.shards, fabric.clock, defer) if defer else None
        self.statistics = fragmented.statistics
        self.expected_tokens = max(1, expected_tokens)
        self._clip_norm = clip_norm
        self._exchange_every = exchange_every
        self.sync = build_sync_strategy(sync, self.shards, fabric)
        parts = self.sync.buckets
        self._early = OverlappedReducer(engine, parts, self.sync.send_bucket) if parts else None
        self.meets = exchange_tokens or self.sync.reduces_gradients
        """Whether clusters decide about every step together."""
        self.catch_up = build_catch_up(self.sync)
        self.budget: Budget | None = None
        """What tokens may take of the links; None for all."""
        self._holders = expert_holders(self.shards)
        visited = {name for name, among in self._holders.items() if among != fabric.all_clusters}
        self._normed: list[Shard] = []
        """Experts whose gradient this cluster counts in the fleet's norm, as the first present of those who hold them;
        in a chain its layers too."""
        self._present: tuple[int, ...] = ()
        """Clusters that `_normed` counts on."""
        self._visited = [shard for shard in self.shards.shards if shard.name in visited]
        """Experts that other clusters' tokens may come to."""
        self._own = [shard for shard in self.shards.shards if shard.name not in visited]
        held = [*self.shards.shards, *self.shards.mirrors]
        self._of_trunk = {shard.flat for shard in held if not is_expert(shard.name)}
        """Flat buffers in which this rank has some of the trunk."""
        self.balance = RouterBalance(
            engine.module,
            fabric,
            router_bias_update_rate,
            exclusive_layers=engine.shared is not None,
            local_steps=not self.meets,
        )

    def step(self, number: int, batches: Sequence[Batch], *, learning_rate: float) -> StepReport:
        """Run one attempt at step `number` with the built-in loss; collective over the fleet."""
        if len(batches) != self.engine.accumulation:
            raise ValueError(f"expected {self.engine.accumulation} micro-batches, got {len(batches)}")
        self.shards.set_learning_rate(learning_rate)
        with self.open_step(number) as totals:
            totals.tokens, totals.loss = self.engine.run(batches, self.expected_tokens)
        assert totals.report is not None
        return totals.report

    @contextmanager
    def open_step(self, number: int) -> Iterator[StepTotals]:
        """Open an attempt at step `number`, whose block runs all forward and backward passes.

        Raises:
            FleetError: the rendezvous with the other clusters failed.
        """
        totals = StepTotals()
        started = time.monotonic()
        self.fabric.clock.reset()
        with self.fabric.commit_scope(number) if self.meets else self.fabric.local_commit_scope() as scope:
            self.catch_up.begin_step(number)
            self._look_who_is_present()
            if self._exchange_every > 1:
                self.engine.fragmented.route_locally(number % self._exchange_every != 0)
            if self.budget is not None:
                self.budget.begin()
            self.balance.begin_step()
            with (
                nullcontext() if self._late is None else self._late.filling_waits(),
                nullcontext() if self._early is None else self._early.sending(number),
            ):
                yield totals
            flats, trunk, experts = self._sync_and_measure(number)
            load_LE = self.balance.fleet_load()
            of_links = [] if self.budget is None else self.budget.numbers()
            own_sums = torch.tensor(
                [totals.tokens, float(totals.loss), experts, *of_links], dtype=torch.float64
            )
            numbers = self.fabric.cluster_sum(own_sums).tolist()
            reading = self.fabric.contributing
            verdict = self._verdict(scope, [numbers[0], numbers[1], trunk, *numbers[2:]])
        own = verdict.values_CV[self.fabric.cluster]
        tokens, own_tokens = sum(row[0] for row in verdict.values_CV), own[0]
        if self.sync.reduces_gradients:
            # The trunk's norm is taken from the first cluster, bit for bit: every cluster must clip alike.
            squares = (
                verdict.values_CV[verdict.present[0]][2],
                sum(row[3] for row in verdict.values_CV),
            )
            trunk_scale = expert_scale = self.expected_tokens / tokens if tokens else 0.0
        else:
            squares = own[2], own[3]
            trunk_scale = self.expected_tokens / own_tokens if own_tokens else 0.0
            expert_scale = self.expected_tokens / tokens if tokens else 0.0
        square = squares[0] * trunk_scale**2 + squares[1] * expert_scale**2
        norm = math.sqrt(square) if square >= 0 else math.nan
        outcome, reason = verdict.outcome, ""
        if outcome == OK and not math.isfinite(norm):
            outcome = OVERFLOW
        if outcome == OVERFLOW:
            reason = "non-finite loss or gradient"
        elif outcome == FAILED:
            reason = self.fabric.failure_reason() or "another cluster's exchange failed"
        elif not tokens:
            outcome, reason = OVERFLOW, "no token bears a loss"
        if outcome == OK:
            clip = self._clip_factor(norm)
            self._scale(flats, trunk_scale * clip, expert_scale * clip)
            self.shards.set_gradients(flats)
            self.shards.step()
            self.balance.update(load_LE)
            if self.budget is not None:
                self.budget.hear(verdict, first=4)
        else:
            self.shards.discard_step()
        self.sync.finish_step(outcome == OK)
        if outcome == FAILED:
            self.statistics.drain()
        elapsed = time.monotonic() - started
        clock, stage = self.fabric.clock.reset(), self.engine.times
        totals.report = StepReport(
            outcome=outcome,
            loss=sum(row[1] for row in verdict.values_CV) / tokens if tokens else math.nan,
            tokens=int(tokens),
            grad_norm=norm,
            own_tokens=int(own_tokens),
            own_loss=own[1] / own_tokens if own_tokens else math.nan,
            reason=reason,
            step_s=elapsed,
            wan_wait_s=clock.exposed_s,
            wan_hidden_s=clock.hidden_s,
            local_wait_s=clock.local_s + (stage.until_s - stage.busy_s if stage is not None else 0.0),
            stage=stage,
            reading=reading,
        )

    def _look_who_is_present(self) -> None:
        if self._present == self.fabric.present:
            return
        self._present = self.fabric.present
        self.engine.fragmented.set_present_clusters(self._present)
        first = {
            name
            for name, among in self._holders.items()
            if self.fabric.filter_present(among)[:1] == (self.fabric.cluster,)
        }
        first |= self.shards.sizes(experts=False).keys() - self.sync.layout.groups[0].sizes.keys()
        self._normed = [shard for shard in self.shards.shards if shard.name in first]

    def _verdict(self, scope: CommitScope, values: list[float]) -> VoteResult:
        outcome = OK if all(map(math.isfinite, values)) else OVERFLOW
        return self.catch_up.vote(scope, outcome, values)

    def _summed(self, flat: int) -> torch.Tensor:
        """A buffer of gradients, as a sum over the cluster's ranks."""
        gradient, width = self.shards.gradient(flat), self.engine.width
        is_mean = flat < self.shards.num_zero_flats and width > 1
        return gradient.mul_(width) if is_mean else gradient

    def _sync_and_measure(self, number: int) -> tuple[list[torch.Tensor], float, float]:
        """Gradients, and squared norms: of the whole trunk after its sum over the fleet, and of this rank's expert
        elements. Under a parameter strategy: of what only this cluster's tokens train, and of this rank's elements of
        the rest.

        The link is idle until the trunk leaves, and after it has come: experts are seen to between.
        """
        flats = [
            self._summed(flat) if flat in self._of_trunk else master[:0]
            for flat, master in enumerate(self.shards.masters())
        ]
        experts: float | None = None

        def complete() -> None:
            for flat in range(len(flats)):
                if flat not in self._of_trunk:
                    flats[flat] = self._summed(flat)
            if self._late is not None:
                self._late.add_to(flats)

        def meanwhile() -> None:
            nonlocal experts
            complete()
            if (
                len(self.sync.layout.groups) == 1 and self.engine.shared is None
            ):  # no sum changes them any more
                experts = _square(flats, self._normed)

        if not self.sync.reduces_gradients:
            self.sync.reduce(flats, step=number, overlap=complete)
            own = torch.tensor([_square(flats, self._own)], dtype=torch.float64)
            return flats, float(self.fabric.cluster_sum(own)), _square(flats, self._visited)
        intervals = torch.zeros(len(self.fabric.gateways), dtype=torch.float64)
        square = self.sync.reduce(flats, step=number, overlap=meanwhile)
        if self.fabric.is_gateway:
            intervals[self.fabric.lane.layout.rail] = square
        trunk = sum(self.fabric.cluster_sum(intervals).tolist())
        return flats, trunk, _square(flats, self._normed) if experts is None else experts

    def _clip_factor(self, norm: float) -> float:
        return min(1.0, self._clip_norm / (norm + 1e-6)) if self._clip_norm > 0 else 1.0

    def _scale(self, flats: list[torch.Tensor], trunk: float, experts: float) -> None:
        if trunk == experts:
            for flat in flats:
                flat.mul_(trunk)
            return
        for shards, factor in (([*self._own, *self.shards.mirrors], trunk), (self._visited, experts)):
            for shard in shards:
                flats[shard.flat][shard.position : shard.position + shard.size].mul_(factor)


def _square(flats: list[torch.Tensor], shards: list[Shard]) -> float:
    """Squared L2 norm of what the shards hold, in fp64."""
    parts = [
        flats[shard.flat][shard.position : shard.position + shard.size].double().square().sum()
        for shard in shards
    ]
    return float(torch.stack(parts).sum()) if parts else 0.0
