"""Where the gradients of experts' weights go that a backward has put off (`experts/delayed_wgrad.py`).

They are complete when DeepSpeed has reduced all others, so they are summed over the cluster here, and added to what
ZeRO holds. Until then a rank has them whole, in fp32, under ZeRO-2 too. Experts that are spread over the ranks need
neither the sum nor the room.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch
import torch.distributed as dist

from moe_fragment.backends.deepspeed.engine import ClusterEngine
from moe_fragment.experts.delayed_wgrad import PRODUCTS, Deferred
from moe_fragment.experts.interface import ATTRIBUTE
from moe_fragment.fabric import WaitClock
from moe_fragment.sync.sharded_state import Shard, ShardedState


class LateGradients:
    """Has a rank's experts put off their weights' gradients from now on.

    Args:
        shards: of its engine, under ZeRO 1 or 2.
        clock: whose waits they fill.
        layers: of how many layers of a micro-batch they may wait.
    """

    def __init__(self, shards: ShardedState, clock: WaitClock, layers: int) -> None:
        assert isinstance(shards.engine, ClusterEngine)
        self._engine = engine = shards.engine
        self._clock = clock
        self._deferred = Deferred(layers * engine.turns * PRODUCTS, self._total)
        self._stacks = {
            name: (parameter, engine.fragmented.held(layer))
            for name, layer, parameter in engine.fragmented.stacked()
            if parameter.requires_grad and parameter.ndim == 3
        }
        self._names = {id(parameter): name for name, (parameter, _) in self._stacks.items()}
        self._shards: dict[str, list[tuple[int, Shard]]] = {name: [] for name in self._stacks}
        """Of each stack, what this rank owns, and of which of its slots."""
        for shard in shards.shards:
            name, _, expert = shard.name.partition("#")
            if name in self._stacks:
                self._shards[name].append((self._stacks[name][1].index(int(expert)), shard))
        self._sums: dict[str, torch.Tensor] = {}
        for layer in engine.fragmented.layers:
            getattr(layer.module, ATTRIBUTE).deferred = self._deferred

    @contextmanager
    def filling_waits(self) -> Iterator[None]:
        """Around a step's micro-batches."""
        self._deferred.forget()
        self._sums.clear()
        self._clock.filler = self._deferred
        try:
            yield
        finally:
            self._clock.filler = None

    def _total(self, parameter: torch.Tensor) -> torch.Tensor:
        name = self._names[id(parameter)]
        if self._engine.local_experts is not None:
            return self._engine.local_experts.gradient(name).view_as(parameter)
        if name not in self._sums:
            self._sums[name] = torch.zeros_like(parameter, dtype=torch.float32)
        return self._sums[name]

    def add_to(self, flats: Sequence[torch.Tensor]) -> None:
        """Compute what is left, and complete gradients that are sums over the cluster; collective over it."""
        self._deferred.do_all()
        if self._engine.local_experts is not None:
            return
        for name, (parameter, held) in self._stacks.items():
            if not held:
                continue
            total = self._total(parameter)
            del self._sums[name]
            if self._engine.width > 1:
                with self._clock.waiting(local=True):
                    dist.all_reduce(total, group=self._engine.deepspeed.data_parallel_group)
            for slot, shard in self._shards[name]:
                own = total[slot].flatten()[shard.offset : shard.offset + shard.size]
                flats[shard.flat][shard.position : shard.position + shard.size].add_(
                    own.to(flats[shard.flat].device)
                )
