"""Models overlapping each forward pass with the previous backward (`experts.overlap_forward_backward`).

The first forward and the last backward run alone. In the pairs between them, a cross-cluster all-to-all takes the
longest of three times: its share of both passes' compute, its transmission, and `(one chunk's compute + transmission
+ latency) / 2`.
"""

from __future__ import annotations

from dataclasses import replace

from moe_fragment.planning.simulator.passes import LayerExchange, Pass, PassDirection, Work


def overlap_passes(stage: dict[PassDirection, Pass], parts: int) -> dict[PassDirection, Pass]:
    """Adjust a stage's passes to model forward/backward overlap with `parts` chunks per micro-batch.

    Simulating the returned passes one after the other takes as long as running the original passes overlapped.
    """
    exchanges = [exchange for work in stage.values() for exchange in work.exchanges]
    layer = Work(
        tuple(part for exchange in exchanges for part in exchange.before.then(exchange.overlapped).parts)
        + tuple(part for work in stage.values() for part in work.tail.parts)
    )
    size = sum(exchange.messages.size.sum() for exchange in exchanges)

    def overlap(exchange: LayerExchange) -> LayerExchange:
        work, sent = layer.share(exchange.messages.size.sum() / size), exchange.messages
        turn_s = (work.seconds[:, None] / parts + sent.serial_s + sent.latency_s) / 2
        return replace(
            exchange, before=Work(), overlapped=work, messages=replace(sent, latency_s=turn_s - sent.serial_s)
        )

    return {
        direction: replace(work, exchanges=tuple(map(overlap, work.exchanges)), tail=Work())
        for direction, work in stage.items()
    }
