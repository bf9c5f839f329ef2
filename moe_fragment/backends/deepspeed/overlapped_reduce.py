"""The trunk's gradient leaves for the other clusters part by part, while the last backward goes on (`sync.early`).

ZeRO has gradients only when the backward is through. So every rank also adds up those of what lies above the first MoE
layer itself, whole and in fp32. A part is summed over the cluster and sent when the last micro-batch has completed it;
but not before the step's last rows have left, which the backward waits for. All ranks of a cluster run the same
backward, and so come to each part at the same place. Its sum over the fleet replaces what ZeRO has.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

import torch
import torch.distributed as dist

from moe_fragment.backends.deepspeed.engine import ClusterEngine
from moe_fragment.codecs import HostCopy
from moe_fragment.experts.interface import ATTRIBUTE
from moe_fragment.sync import RailVector


class EarlyGradients:
    """Has a rank collect and send them from now on.

    Args:
        engine: under ZeRO 1 or 2, without a pipeline.
        parts: one for each of `early_parts`.
        send: starts the sum over the fleet of a part, given its index, this gateway's interval and the step.
    """

    def __init__(
        self,
        engine: ClusterEngine,
        parts: Sequence[RailVector],
        send: Callable[[int, torch.Tensor, int], None],
    ) -> None:
        self._engine, self._parts, self._send = engine, parts, send
        self._sums = [
            torch.zeros(part.vector.size, dtype=torch.float32, device=engine.device) for part in parts
        ]
        self._step = 0
        self._unsent: deque[tuple[int, set[str]]] = deque()
        """Parts, and of which parameters the last backward has still to bring the gradient."""
        self._exchanges = 0
        """How many the first MoE layer has still to answer in the last backward."""
        parameters = dict(engine.module.named_parameters())
        for part, total in zip(parts, self._sums, strict=True):
            for name, start in part.vector.starts.items():
                own = total[start : start + part.vector.sizes[name]].view(parameters[name].shape)
                parameters[name].register_hook(partial(self._add, name, own))
        getattr(engine.fragmented.layers[0].module, ATTRIBUTE).after_last_rows = self._rows_have_left

    @contextmanager
    def sending(self, step: int) -> Iterator[None]:
        """Around the micro-batches of fleet step `step`; all parts are on their way after it."""
        for total in self._sums:
            total.zero_()
        self._step = step
        self._unsent = deque((index, {*part.vector.sizes}) for index, part in enumerate(self._parts))
        self._exchanges = 0 if self._engine.fragmented.stays else self._engine.turns
        yield
        while self._unsent:  # a parameter has had no gradient
            self._send_next()

    @torch.no_grad()
    def _add(self, name: str, total: torch.Tensor, gradient: torch.Tensor) -> None:
        total.add_(gradient)
        if self._engine.is_in_last_backward:
            missing = next((names for _, names in self._unsent if name in names), None)
            if missing is None:
                raise RuntimeError(
                    f"sync.early: {name} has had two gradients in one backward; train without it"
                )
            missing.remove(name)
            self._send_what_is_ready()

    def _rows_have_left(self) -> None:
        if self._engine.is_in_last_backward:
            self._exchanges -= 1
            self._send_what_is_ready()

    def _send_what_is_ready(self) -> None:
        while self._exchanges <= 0 and self._unsent and not self._unsent[0][1]:
            self._send_next()

    def _send_next(self) -> None:
        index, _ = self._unsent.popleft()
        part, total = self._parts[index], self._sums[index]
        if self._engine.width > 1:
            with part.fabric.clock.waiting(local=True):
                dist.all_reduce(total, group=self._engine.deepspeed.data_parallel_group)
        self._send(index, HostCopy.of(total[part.low : part.high]).wait(), self._step)
