"""What a stage does with one micro-batch: compute, and the exchanges of its layers with experts."""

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

PassDirection = Literal["F", "B"]
DIRECTION_NAMES: dict[PassDirection, str] = {"F": "forward", "B": "backward"}
_REMOTE_WORK = {"tokens": "guests' experts", "weights": "fetched experts"}


def schedule_1f1b(stage: int, stages: int, micro_batches: int) -> list[tuple[PassDirection, int]]:
    """1F1B of one stage: as many forwards as stages follow, then in turns, then the backwards that are left."""
    ahead = min(stages - stage - 1, micro_batches)
    steps: list[tuple[PassDirection, int]] = [("F", m) for m in range(ahead)]
    for m in range(micro_batches):
        if ahead + m < micro_batches:
            steps.append(("F", ahead + m))
        steps.append(("B", m))
    return steps


Parts = tuple[tuple[str, np.ndarray], ...]
"""What is computed, in this order: a name, and [C] seconds."""


@dataclass(frozen=True)
class Work:
    """Parts, as often as there are layers of them."""

    parts: Parts = ()
    layers: int = 1

    @cached_property
    def seconds(self) -> np.ndarray:
        """[C] seconds of all parts; of none a single 0."""
        return np.asarray(self.layers * sum((seconds for _, seconds in self.parts), np.zeros(1)))

    def share(self, share: float) -> Work:
        """So much of each part."""
        return Work(tuple((name, share * seconds) for name, seconds in self.parts), self.layers)

    def then(self, other: Work) -> Work:
        """Both, each of one layer."""
        return Work(self.parts + other.parts)

    def run(self, start: np.ndarray, stage: int, trace: Trace | None) -> np.ndarray:
        """[C] when it is done if it begins at ``start``."""
        if trace is None:
            return start + self.seconds
        for name, seconds in self.layers * self.parts:
            trace.work(name, stage, start, start + seconds)
            start = start + seconds
        return start


@dataclass(frozen=True)
class LayerExchange:
    """One exchange of a layer."""

    name: str
    before: Work
    """Work since the exchange before."""
    messages: Messages
    beside: Work
    """Work that does not wait for the exchange."""


@dataclass(frozen=True)
class Pass:
    """One micro-batch's way through one stage."""

    before: Work
    """What comes ahead of the layers with experts: those without in forward, the head in backward."""
    layers: int
    """Layers with experts."""
    exchanges: tuple[LayerExchange, ...]
    """Exchanges of each of them, in order; none in a step without exchange."""
    tail: Work
    """Work of each of them after its last exchange."""
    after: Work
    """Work after all of them."""

    def parts(self) -> Iterator[tuple[str, np.ndarray]]:
        """All that is computed, in order, if there are no exchanges."""
        for work in (self.before, *self.layers * (self.tail,), self.after):
            yield from work.layers * work.parts

    @cached_property
    def end_s(self) -> np.ndarray:
        """[C] between the last exchange, or ``before``, and the end."""
        return (1 if self.exchanges else self.layers) * self.tail.seconds + self.after.seconds

    @cached_property
    def compute_s(self) -> np.ndarray:
        """[C] seconds of all computing in the pass."""
        layer = self.tail.seconds + sum(each.before.seconds + each.beside.seconds for each in self.exchanges)
        return np.asarray(self.before.seconds + self.layers * layer + self.after.seconds)


def passes(
    traffic: LayerTraffic, candidate: Candidate, links: Links, *, exchanges: bool
) -> list[dict[PassDirection, Pass]]:
    """The passes of every stage, forward and backward.

    Autograd computes a matrix's two gradients together, so that a backward of parameters is done before anything that
    the backward of activations gave is sent.

    Args:
        exchanges: whether this is a step with exchange.
    """
    mode = candidate.exchange if exchanges else "local"
    forward, forward_tail = _interleave(*_forward(traffic, mode, links), candidate.interleave)
    backward, backward_tail = _interleave(*_backward(traffic, mode, links), candidate.interleave)
    dense, head = traffic.dense_s, traffic.ends_s
    dense_back = traffic.recomputes * _recompute_parts("dense layer", dense) + _backward_parts(
        "dense layer", dense
    )
    found: list[dict[PassDirection, Pass]] = []
    for stage, (plain, sparse) in enumerate(traffic.layers):
        last = stage == len(traffic.layers) - 1
        found.append(
            {
                "F": Pass(
                    before=Work(_forward_parts("dense layer", dense), plain),
                    layers=sparse,
                    exchanges=forward if sparse else (),
                    tail=forward_tail,
                    after=Work(last * _forward_parts("head", head)),
                ),
                "B": Pass(
                    before=Work(last * _backward_parts("head", head)),
                    layers=sparse,
                    exchanges=backward if sparse else (),
                    tail=backward_tail,
                    after=Work(dense_back, plain),
                ),
            }
        )
    return found


def _forward_parts(what: str, part: np.ndarray) -> Parts:
    return ((f"{what}: forward", part[0]),)


def _recompute_parts(what: str, part: np.ndarray) -> Parts:
    return ((f"{what}: forward again", part[0]),)


def _backward_parts(what: str, part: np.ndarray) -> Parts:
    return (f"{what}: backward of activations", part[1]), (f"{what}: backward of parameters", part[2])


def _forward(traffic: LayerTraffic, mode: str, links: Links) -> tuple[tuple[LayerExchange, ...], Work]:
    """Exchanges of a layer, and what follows them."""
    trunk = _forward_parts("trunk", traffic.trunk_s - traffic.shared_s)
    shared = _forward_parts("shared experts", traffic.shared_s) if traffic.shared_s.any() else ()
    own = _forward_parts("own experts", traffic.own_rows_s) + _all_to_all_parts(traffic)
    if mode == "local":
        return (), Work(
            trunk + shared + _forward_parts("experts", traffic.home_rows_s) + _all_to_all_parts(traffic)
        )
    guests = Work(_forward_parts(_REMOTE_WORK[mode], traffic.guest_rows_s))
    if mode == "weights":
        return (
            LayerExchange("weights", Work(trunk), links.messages(traffic.weights), Work(own + shared)),
        ), guests
    dispatch = LayerExchange("dispatch", Work(trunk), links.messages(traffic.dispatch), Work(own))
    combine = LayerExchange("combine", guests, links.messages(traffic.combine), Work(shared))
    return (dispatch, combine), Work()


def _backward(traffic: LayerTraffic, mode: str, links: Links) -> tuple[tuple[LayerExchange, ...], Work]:
    """Exchanges of a layer, and what follows them."""
    trunk, again = _backward_parts("trunk", traffic.trunk_s - traffic.shared_s), traffic.recomputes
    shared = _backward_parts("shared experts", traffic.shared_s) if traffic.shared_s.any() else ()
    trunk_again = again * _recompute_parts("trunk", traffic.trunk_s)
    if mode == "local":
        home_again = again * (_recompute_parts("experts", traffic.home_rows_s) + _all_to_all_parts(traffic))
        home = _backward_parts("experts", traffic.home_rows_s) + _all_to_all_parts(traffic)
        return (), Work(trunk_again + home_again + home + shared + trunk)
    own = _backward_parts("own experts", traffic.own_rows_s) + _all_to_all_parts(traffic)
    own_again = again * (_recompute_parts("own experts", traffic.own_rows_s) + _all_to_all_parts(traffic))
    guests = _backward_parts(_REMOTE_WORK[mode], traffic.guest_rows_s)
    # The layer is recomputed with what came in its forward.
    recomputed = trunk_again + own_again + again * _recompute_parts(_REMOTE_WORK[mode], traffic.guest_rows_s)
    if mode == "weights":
        back = links.messages(traffic.weights.T)
        return (
            LayerExchange("weight gradients", Work(recomputed + guests), back, Work(shared + own)),
        ), Work(trunk)
    answers, gradients = links.messages(traffic.combine_gradient), links.messages(traffic.dispatch_gradient)
    return (
        LayerExchange("combine gradient", Work(), answers, Work(recomputed + shared)),
        LayerExchange("dispatch gradient", Work(guests), gradients, Work(own)),
    ), Work(trunk)


def _interleave(
    exchanges: tuple[LayerExchange, ...], tail: Work, parts: int
) -> tuple[tuple[LayerExchange, ...], Work]:
    """The same where a micro-batch's parts take turns.

    While a part's rows are on their way the others do what the part will do next: all but its own share of that does
    not wait. Of a message the part waits for its own share too; the link is busy with all of it.
    """
    if parts == 1 or not exchanges:
        return exchanges, tail
    others = 1 - 1 / parts
    following = [*(each.before for each in exchanges[1:]), tail.then(exchanges[0].before)]
    found = [
        replace(
            each,
            before=each.before.share(1 / parts),
            messages=replace(each.messages, late_s=each.messages.late_s - others * each.messages.serial_s),
            beside=each.beside.then(then.share(others)),
        )
        for each, then in zip(exchanges, following, strict=True)
    ]
    return tuple(found), tail.share(1 / parts)


def _all_to_all_parts(traffic: LayerTraffic) -> Parts:
    return (("to the experts' ranks and back", traffic.experts_s),)
