"""Predicts the effect of `experts.overlap_forward_backward` on step time.

That setting overlaps each forward pass with the previous micro-batch's backward pass. Only the first forward and the
last backward run alone. During overlap, each cross-cluster all-to-all is assumed to take the longest of three times:

* `compute`: the compute time of both passes, divided among the all-to-alls in proportion to their bytes.
* `transmission`: the time to send the all-to-all's bytes.
* `(compute / parts + transmission + latency) / 2`: the time to compute and deliver one of a micro-batch's `parts`
  chunks. It is halved because two passes are in progress at once.
"""

from __future__ import annotations

from dataclasses import replace

from moe_fragment.planning.simulator.passes import LayerExchange, Pass, PassDirection, Work


def overlap_passes(stage: dict[PassDirection, Pass], parts: int) -> dict[PassDirection, Pass]:
    """Adjust a pipeline stage's simulated timings for running forward and backward passes concurrently.

    The simulator can only run passes one after the other. The returned timings are therefore chosen so that forward
    plus backward equals the time of running both together. `parts` is the number of chunks per micro-batch.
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
