"""A DeepSpeed engine around a fragmented model, inside one cluster: what runs micro-batches, and takes steps."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import torch

from moe_fragment.backends.base import Backend
from moe_fragment.backends.base import StageTimes as StageTimes
from moe_fragment.backends.deepspeed.local_experts import LocalExperts
from moe_fragment.backends.deepspeed.zero import ZeroShards, full_shape
from moe_fragment.experts.forward_backward_overlap import Ahead
from moe_fragment.experts.interface import ATTRIBUTE, PAUSES
from moe_fragment.models.loss import Losses
from moe_fragment.optim.muon_parameters import Matrices
from moe_fragment.sync.sharded_state import Gather, ShardedState


class ClusterEngine(Backend):
    """What a rank trains with: DeepSpeed's engine around the model, or its part of it.

    Args:
        engine: from `deepspeed.initialize`.
        model: the fragmented transformers model (of a pipeline, this stage of it) that the engine trains.
        local_experts: what this rank trains besides.
        matrices: what Muon moves, by parameter name; None under AdamW.
        turns: parts in which micro-batches take turns (`experts.turns`).
        ahead: whether a forward runs in the waits of the backward before it (`experts.ahead`).
    """

    mirrored: frozenset[str] = frozenset()
    """Parameters of this rank that count as another stage's."""
    is_in_last_backward = False
    """Whether the backward that runs is of a step's last micro-batch."""

    def __init__(
        self,
        engine: Any,
        model: Any,
        local_experts: LocalExperts | None,
        matrices: Mapping[str, Matrices] | None,
        *,
        turns: int = 1,
        ahead: bool = False,
    ) -> None:
        accumulation = engine.gradient_accumulation_steps()
        super().__init__(engine, model, torch.device(engine.device), accumulation, engine.dp_world_size)
        self.deepspeed = engine
        self.local_experts = local_experts
        self.turns = turns
        self._ahead: Ahead[Losses] | None = None
        if ahead:
            for layer in self.fragmented.layers:
                getattr(layer.module, ATTRIBUTE).own_last = turns > 1
            pauses = PAUSES * turns * len(self.fragmented.layers)
            self._ahead = Ahead(self.device, lead=turns // 2, pauses=pauses)
        self.matrices = matrices

    def sharded_state(self, gather: Gather, *, equal_copies: bool = False) -> ShardedState:
        return ZeroShards(self, self.fragmented, gather, equal_copies=equal_copies)

    def _full_shape(self, parameter: torch.Tensor) -> torch.Size:
        return full_shape(parameter)

    def _run_passes(
        self, count: int, forward: Callable[[int], Losses], backward: Callable[..., None]
    ) -> None:
        # With local routing a forward never yields, so overlapping would only double the activation memory.
        if self._ahead is not None and not self.fragmented.stays:
            self._ahead.run([partial(forward, index) for index in range(count)], backward)
        else:
            super()._run_passes(count, forward, backward)

    def backward(self, loss: torch.Tensor, *, last: bool) -> None:
        """Of the next micro-batch, whatever forwards have run since its own; after the `last` gradients are reduced."""
        if hasattr(self.deepspeed.optimizer, "clear_backward_seen_flag"):
            # ZeRO tells one backward from the next by a forward between them.
            self.deepspeed.optimizer.clear_backward_seen_flag()
        self.is_in_last_backward = last
        self.deepspeed.backward(loss)
        self.is_in_last_backward = False
        if not last:
            self.deepspeed.step()

    def step(self) -> None:
        """DeepSpeed's optimizer step with the gradients that are set."""
        self.deepspeed.step()

    def destroy(self) -> None:
        """Give up what DeepSpeed holds."""
        if self._ahead is not None:
            self._ahead.close()
        self.deepspeed.destroy()
