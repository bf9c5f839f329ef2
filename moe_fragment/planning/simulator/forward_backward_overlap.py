"""A step whose forwards run in the waits of the backward before them (`experts.ahead`).

The first forward and the last backward are by themselves. In each of the pairs between, an exchange takes the longest
of three: its share of what both compute in a layer; its bytes on the link; half of what one part of a micro-batch needs
to compute, send and wait, since two are at it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from moe_fragment.planning.simulator.fast import FastEngine
from moe_fragment.planning.simulator.passes import LayerExchange, Pass, PassDirection, Work
from moe_fragment.planning.simulator.reference import ReferenceEngine


def overlap_passes(stage: dict[PassDirection, Pass], parts: int) -> dict[PassDirection, Pass]:
    """Passes that take as long, one after the other, as these do side by side; each in so many `parts`."""
    exchanges = [each for work in stage.values() for each in work.exchanges]
    layer = Work(
        tuple(part for each in exchanges for part in each.before.then(each.beside).parts)
        + tuple(part for work in stage.values() for part in work.tail.parts)
    )
    size = sum(each.messages.size.sum() for each in exchanges)

    def beside_all(each: LayerExchange) -> LayerExchange:
        work, sent = layer.share(each.messages.size.sum() / size), each.messages
        turn_s = (work.seconds[:, None] / parts + sent.serial_s + sent.late_s) / 2
        return replace(
            each, before=Work(), beside=work, messages=replace(sent, late_s=turn_s - sent.serial_s)
        )

    return {
        way: replace(work, exchanges=tuple(map(beside_all, work.exchanges)), tail=Work())
        for way, work in stage.items()
    }


class SequentialEngine:
    """Engines, one after the other, as one."""

    def __init__(self, engines: Sequence[ReferenceEngine | FastEngine]) -> None:
        self._engines = engines
        self.waits = 0.0
        """Seconds of the mean cluster."""

    def run(self, now: np.ndarray) -> np.ndarray:
        """[C] when the last is done, if the first begins at ``now``."""
        for engine in self._engines:
            engine.waits = 0.0
            now = engine.run(now)
            self.waits += engine.waits
        return now
