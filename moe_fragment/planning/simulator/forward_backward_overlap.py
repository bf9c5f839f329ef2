"""Predicts the effect of `experts.overlap_forward_backward` on step time.

That setting overlaps each forward pass with the previous micro-batch's backward pass. Only the first forward and the
last backward run alone. The passes, and the chunks of each, take turns in a fixed order: one waits for its last
transfer, computes, sends, and computes what does not depend on the reply. The dense layers and the head are taken to
be spread evenly over the MoE layers.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from moe_fragment.planning.simulator.passes import LayerExchange, Pass, PassDirection, Work

_ROUNDS = 4
"""The MoE layers that are simulated until the queues are steady, and then the ones that are timed."""


def overlap_passes(stage: dict[PassDirection, Pass], parts: int) -> dict[PassDirection, Pass]:
    """Adjust the timings of passes without interleaving, as if they ran concurrently and in `parts` chunks each.

    The simulator can only run passes one after the other. The returned timings are therefore chosen so that forward
    plus backward equals the time of running both together.
    """
    exchanges = [exchange for work in stage.values() for exchange in _layer_exchanges(work)]
    layer = Work(tuple(part for each in exchanges for part in each.before.then(each.overlapped).parts))
    size = sum(exchange.messages.size.sum() for exchange in exchanges)
    layer_s = overlapped_layer_s(stage, parts)

    def overlap(exchange: LayerExchange) -> LayerExchange:
        sent = exchange.messages
        share = sent.size.sum() / size
        latency_s = np.where(np.isfinite(sent.latency_s), share * layer_s - sent.serial_s, -np.inf)
        return LayerExchange(exchange.name, Work(), replace(sent, latency_s=latency_s), layer.share(share))

    return {
        direction: Pass(Work(), work.layers, tuple(map(overlap, work.exchanges)), Work(), Work())
        for direction, work in stage.items()
    }


def overlapped_layer_s(stage: dict[PassDirection, Pass], parts: int) -> float:
    """Return the time of an overlapped forward and backward pass in `parts` chunks each, per MoE layer."""
    pairs = list(zip(*map(_layer_exchanges, stage.values()), strict=True))
    free = np.zeros_like(pairs[0][0].messages.serial_s)
    now = np.zeros(len(free))
    arrivals = [now] * (2 * parts)
    ends_s = []
    for _ in range(2 * _ROUNDS):
        for pair in pairs:
            for turn, exchange in enumerate(parts * pair):
                now = np.maximum(now, arrivals[turn]) + exchange.before.seconds / parts
                free = np.maximum(free, now[:, None]) + exchange.messages.serial_s / parts
                arrivals[turn] = (free + exchange.messages.latency_s).max(axis=0)
                now = now + exchange.overlapped.seconds / parts
        ends_s.append(float(now.max()))
    return (ends_s[-1] - ends_s[_ROUNDS - 1]) / _ROUNDS


def _layer_exchanges(work: Pass) -> tuple[LayerExchange, ...]:
    """Return the exchanges of one MoE layer. The first also has the compute since the previous layer's last."""
    first, *others = work.exchanges
    between = work.tail
    for outside in (work.before, work.after):
        between = between.then(outside.share(outside.layers / work.layers))
    return replace(first, before=between.then(first.before)), *others
