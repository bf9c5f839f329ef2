"""Describes a pipeline stage's forward and backward passes as sequences of compute and cross-cluster all-to-alls."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Literal

import numpy as np

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.simulator.links import Links, Messages
from moe_fragment.planning.simulator.trace import Trace
from moe_fragment.planning.simulator.traffic import LayerTraffic
from moe_fragment.settings.mode import Parallelism, expert_parallelism

PassDirection = Literal["F", "B"]
DIRECTION_NAMES: dict[PassDirection, str] = {"F": "forward", "B": "backward"}


def schedule_1f1b(stage: int, stages: int, micro_batches: int) -> list[tuple[PassDirection, int]]:
    """Return one stage's 1F1B schedule as (direction, micro-batch) pairs."""
    warmup = min(stages - stage - 1, micro_batches)
    steps: list[tuple[PassDirection, int]] = [("F", m) for m in range(warmup)]
    for m in range(micro_batches):
        if warmup + m < micro_batches:
            steps.append(("F", warmup + m))
        steps.append(("B", m))
    return steps


Parts = tuple[tuple[str, np.ndarray], ...]
"""A sequence of computations, each with a name and its seconds per cluster."""


@dataclass(frozen=True)
class Work:
    """The simulated compute time of part of a forward or backward pass.

    `parts` lists named computations, such as attention, with their seconds on each cluster. The list runs `layers`
    times.
    """

    parts: Parts = ()
    layers: int = 1

    @cached_property
    def seconds(self) -> np.ndarray:
        """The total compute time, as an array with one value per cluster.

        If there are no computations, the array is `[0]`.
        """
        return np.asarray(self.layers * sum((seconds for _, seconds in self.parts), np.zeros(1)))

    def share(self, share: float) -> Work:
        """Return a copy with all durations multiplied by `share`."""
        return Work(tuple((name, share * seconds) for name, seconds in self.parts), self.layers)

    def then(self, other: Work) -> Work:
        """Return a `Work` that runs these computations and then those of `other`.

        Both must describe a single layer, because their `layers` repeat counts are ignored.
        """
        return Work(self.parts + other.parts)

    def run(self, start: np.ndarray, stage: int, trace: Trace | None) -> np.ndarray:
        """Simulate these computations and return each cluster's finish time.

        `start` holds each cluster's start time. If `trace` is given, the computations are recorded under pipeline stage
        `stage`.
        """
        if trace is None:
            return start + self.seconds
        for name, seconds in self.layers * self.parts:
            trace.work(name, stage, start, start + seconds)
            start = start + seconds
        return start


@dataclass(frozen=True)
class LayerExchange:
    """One cross-cluster all-to-all of an MoE layer, with the compute around it."""

    name: str
    before: Work
    """Compute between the previous exchange and this one."""
    messages: Messages
    overlapped: Work
    """Compute that runs while the messages are in flight."""


@dataclass(frozen=True)
class Pass:
    """The forward or backward pass of one micro-batch through one pipeline stage."""

    before: Work
    """Compute before the MoE layers: dense layers in forward, or the output head in backward."""
    layers: int
    """Number of MoE layers."""
    exchanges: tuple[LayerExchange, ...]
    """The exchanges of each MoE layer, in order. Empty with local routing."""
    tail: Work
    """Compute in each MoE layer after its last exchange."""
    after: Work
    """Compute after the last MoE layer."""

    def parts(self) -> Iterator[tuple[str, np.ndarray]]:
        """Yield (name, seconds per cluster) for each computation of this pass, in order.

        Use this method only if the pass has no cross-cluster all-to-all.
        """
        for work in (self.before, *self.layers * (self.tail,), self.after):
            yield from work.layers * work.parts

    @cached_property
    def end_s(self) -> np.ndarray:
        """The compute time at the end of this pass, in seconds per cluster.

        It covers everything after the last cross-cluster all-to-all. In a pass without such all-to-alls, it covers all
        MoE layers and everything after them.
        """
        return (1 if self.exchanges else self.layers) * self.tail.seconds + self.after.seconds

    @cached_property
    def compute_s(self) -> np.ndarray:
        """The total compute time of the pass on each cluster."""
        layer = self.tail.seconds + sum(
            exchange.before.seconds + exchange.overlapped.seconds for exchange in self.exchanges
        )
        return np.asarray(self.before.seconds + self.layers * layer + self.after.seconds)


def passes(
    traffic: LayerTraffic, candidate: Candidate, links: Links, *, exchanges: bool
) -> list[dict[PassDirection, Pass]]:
    """Build the simulated forward and backward pass of every pipeline stage.

    `candidate` is the training plan to simulate. Set `exchanges` if the step uses experts on other clusters.

    Like autograd, the simulation computes input gradients and weight gradients together. An input gradient is therefore
    sent only when both are done.
    """
    mode = candidate.mode if exchanges else expert_parallelism("local")
    forward, forward_tail = _interleave(*_forward(traffic, mode, links), candidate.interleave)
    backward, backward_tail = _interleave(*_backward(traffic, mode, links), candidate.interleave)
    bypassed = max(0, traffic.shortcut - 1) if mode.dispatches_tokens else 0
    dense_back = _dense_backward(traffic)
    result: list[dict[PassDirection, Pass]] = []
    for stage, (all_dense_layers, sparse) in enumerate(traffic.layers):
        last = stage == len(traffic.layers) - 1
        dense_layers = max(0, all_dense_layers - sparse * bypassed)  # The exchanges include the others.
        dense_work = Work(_fwd("dense layer", traffic.dense_s), dense_layers)
        head_work = Work(last * _fwd("head", traffic.ends_s))
        head_back = Work(last * _bwd("head", traffic.ends_s))
        down = Pass(dense_work, sparse, forward if sparse else (), forward_tail, head_work)
        up = Pass(
            head_back, sparse, backward if sparse else (), backward_tail, Work(dense_back, dense_layers)
        )
        result.append({"F": down, "B": up})
    return result


def _fwd(name: str, part: np.ndarray) -> Parts:
    return ((f"{name}: forward", part[0]),)


def _recompute(name: str, part: np.ndarray) -> Parts:
    return ((f"{name}: recompute", part[0]),)


def _averaged(traffic: LayerTraffic, recomputation: Parts) -> Parts:
    """Spread the work of the layers that are recomputed evenly over all layers."""
    share = traffic.recomputed_share
    return tuple((name, share * seconds) for name, seconds in recomputation) if share else ()


def _bwd(name: str, part: np.ndarray) -> Parts:
    return (f"{name}: input gradients", part[1]), (f"{name}: weight gradients", part[2])


def _dense_backward(traffic: LayerTraffic) -> Parts:
    return _averaged(traffic, _recompute("dense layer", traffic.dense_s)) + _bwd(
        "dense layer", traffic.dense_s
    )


def bypassed_dense_layers(shortcut: int) -> tuple[int, int]:
    """Return how many dense layers of a shortcut compute during the dispatch, and how many during the combine."""
    return shortcut // 2, shortcut - 1 - shortcut // 2


def _remote_work(mode: Parallelism) -> str:
    return "fetched experts" if mode.gathers_weights else "experts (remote tokens)"


def _forward(
    traffic: LayerTraffic, mode: Parallelism, links: Links
) -> tuple[tuple[LayerExchange, ...], Work]:
    """Return the cross-cluster all-to-alls in one MoE layer's forward pass, and the compute that follows them."""
    trunk = _fwd("trunk", traffic.trunk_s - traffic.shared_s)
    shared = _fwd("shared experts", traffic.shared_s) if traffic.shared_s.any() else ()
    local = _fwd("experts (local tokens)", traffic.own_rows_s) + _all_to_all(traffic)
    if not mode.uses_remote_experts:
        return (), Work(trunk + shared + _fwd("experts", traffic.home_rows_s) + _all_to_all(traffic))
    remote = Work(_fwd(_remote_work(mode), traffic.guest_rows_s))
    if mode.gathers_weights:
        return (
            LayerExchange("weights", Work(trunk), links.messages(traffic.weights), Work(local + shared)),
        ), remote
    sent = links.messages(traffic.dispatch)
    returned = links.messages(traffic.combine)
    if traffic.shortcut:
        dense = _fwd("dense layer", traffic.dense_s)
        first, second = bypassed_dense_layers(traffic.shortcut)
        return (
            LayerExchange("dispatch", Work(), sent, Work(local + first * dense)),
            LayerExchange("combine", remote, returned, Work(second * dense + trunk + shared)),
        ), Work()
    return (
        LayerExchange("dispatch", Work(trunk), sent, Work(local)),
        LayerExchange("combine", remote, returned, Work(shared)),
    ), Work()


def _backward(
    traffic: LayerTraffic, mode: Parallelism, links: Links
) -> tuple[tuple[LayerExchange, ...], Work]:
    """Return the cross-cluster all-to-alls in one MoE layer's backward pass, and the compute that follows them."""
    trunk = _bwd("trunk", traffic.trunk_s - traffic.shared_s)
    shared = _bwd("shared experts", traffic.shared_s) if traffic.shared_s.any() else ()
    trunk_again = _averaged(traffic, _recompute("trunk", traffic.trunk_s))
    if not mode.uses_remote_experts:
        experts_again = _averaged(traffic, _recompute("experts", traffic.home_rows_s) + _all_to_all(traffic))
        experts = _bwd("experts", traffic.home_rows_s) + _all_to_all(traffic)
        return (), Work(trunk_again + experts_again + experts + shared + trunk)
    local = _bwd("experts (local tokens)", traffic.own_rows_s) + _all_to_all(traffic)
    local_again = _averaged(
        traffic, _recompute("experts (local tokens)", traffic.own_rows_s) + _all_to_all(traffic)
    )
    remote = _bwd(_remote_work(mode), traffic.guest_rows_s)
    remote_again = _averaged(traffic, _recompute(_remote_work(mode), traffic.guest_rows_s))
    # Recomputation reuses the data received in forward, so it needs no communication.
    recomputed = trunk_again + local_again + remote_again
    if mode.gathers_weights:
        back = links.messages(traffic.weights.T)
        return (
            LayerExchange("weight gradients", Work(recomputed + remote), back, Work(shared + local)),
        ), Work(trunk)
    combined = links.messages(traffic.combine_gradient)
    gradients = links.messages(traffic.dispatch_gradient)
    if traffic.shortcut:
        dense = _dense_backward(traffic)
        first, second = bypassed_dense_layers(traffic.shortcut)
        return (
            LayerExchange(
                "combine gradient", Work(), combined, Work(recomputed + shared + trunk + second * dense)
            ),
            LayerExchange("dispatch gradient", Work(remote), gradients, Work(local + first * dense)),
        ), Work()
    return (
        LayerExchange("combine gradient", Work(), combined, Work(recomputed + shared)),
        LayerExchange("dispatch gradient", Work(remote), gradients, Work(local)),
    ), Work(trunk)


def _interleave(
    exchanges: tuple[LayerExchange, ...], tail: Work, parts: int
) -> tuple[tuple[LayerExchange, ...], Work]:
    """Simulate overlapping communication with compute by splitting a micro-batch into `parts` chunks.

    `exchanges` are one layer's cross-cluster all-to-alls, and `tail` is the compute after them. Return both with
    adjusted times.

    While one chunk communicates, the others compute. An all-to-all therefore blocks only `1 / parts` of the following
    compute. Each chunk continues as soon as its own data arrives. The total load on the link does not change.
    """
    if parts == 1 or not exchanges:
        return exchanges, tail
    others = 1 - 1 / parts
    following = [*(exchange.before for exchange in exchanges[1:]), tail.then(exchanges[0].before)]
    result = [
        replace(
            exchange,
            before=exchange.before.share(1 / parts),
            messages=replace(
                exchange.messages, latency_s=exchange.messages.latency_s - others * exchange.messages.serial_s
            ),
            overlapped=exchange.overlapped.then(then.share(others)),
        )
        for exchange, then in zip(exchanges, following, strict=True)
    ]
    return tuple(result), tail.share(1 / parts)


def _all_to_all(traffic: LayerTraffic) -> Parts:
    return (("expert-parallel all-to-all", traffic.experts_s),)
