"""Add the experts' delayed weight gradients (`experts/delayed_wgrad.py`) to ZeRO's gradient buffers.

These gradients finish after all others have been reduced, so they are reduced separately. They are added to the
parameter's accumulator if it has one. Otherwise, as under ZeRO-2, each rank holds an unsharded fp32 copy until then.
Under expert parallelism each expert lives on one rank, so no reduction is needed.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch
import torch.distributed as dist

from moe_fragment.backends.deepspeed.engine import require_zero_1_or_2
from moe_fragment.backends.deepspeed.gradient_buffers import UnshardedGradients
from moe_fragment.experts.delayed_wgrad import MATMULS_PER_LAYER, WgradQueue
from moe_fragment.fabric import WaitClock
from moe_fragment.sync.sharded_state import Shard, ShardedState


class DelayedWgradReducer:
    """Postpones computing the experts' weight gradients until the rank is waiting for communication.

    The backward pass can continue without these gradients, so they can fill idle time. `layers` limits how many layers
    may have gradients pending.
    """

    def __init__(self, shards: ShardedState, clock: WaitClock, layers: int) -> None:
        self._engine = engine = require_zero_1_or_2(shards.engine, "experts.delay_wgrad")
        self._clock = clock
        self._deferred = WgradQueue(layers * engine.interleave * MATMULS_PER_LAYER, self._accumulator)
        self._stacks = {
            name: (parameter, engine.fragmented.held(layer))
            for name, layer, parameter in engine.fragmented.stacked()
            if parameter.requires_grad and parameter.ndim == 3
        }
        self._names = {id(parameter): name for name, (parameter, _) in self._stacks.items()}
        self._shards: dict[str, list[tuple[int, Shard]]] = {name: [] for name in self._stacks}
        """For each stacked expert parameter, this rank's shards and the index of each shard's expert in the stack."""
        for shard in shards.shards:
            name, _, expert = shard.name.partition("#")
            if name in self._stacks:
                self._shards[name].append((self._stacks[name][1].index(int(expert)), shard))
        self._sums: dict[str, torch.Tensor] = {}
        self._unsharded: UnshardedGradients | None = None
        """ZeRO's buffers, if the delayed gradients are added to them."""
        if engine.local_experts is None and isinstance(engine.gradients, UnshardedGradients):
            self._unsharded = engine.gradients
            self._unsharded.postpone([parameter for parameter, _ in self._stacks.values()])
        for layer in engine.fragmented.layers:
            layer.module.wgrad_queue = self._deferred

    @contextmanager
    def filling_waits(self) -> Iterator[None]:
        """Return a context in which the rank computes expert weight gradients while it waits for communication.

        The backward pass queues these computations instead of running them at once. Run all micro-batches of a step
        inside this context.
        """
        self._deferred.clear()
        self._sums.clear()
        self._clock.filler = self._deferred
        try:
            yield
        finally:
            self._clock.filler = None

    def _accumulator(self, parameter: torch.Tensor) -> torch.Tensor:
        if (accumulator := self._engine.accumulators.by_parameter.get(parameter)) is not None:
            return accumulator
        name = self._names[id(parameter)]
        if name not in self._sums:
            self._sums[name] = torch.zeros_like(parameter, dtype=torch.float32)
        return self._sums[name]

    def add_to(self, flats: Sequence[torch.Tensor]) -> None:
        """Add the experts' weight gradients to `flats`, this rank's 1-D gradient buffers.

        The backward pass postpones these gradients, so they have not been reduced. This method computes any that
        are still pending and sums the gradients over the cluster. All ranks of the cluster must call it.
        """
        self._deferred.run_all()
        if self._engine.local_experts is not None:
            return
        if self._unsharded is not None:  # `flats` are views of its buffers.
            with self._clock.waiting(local=True):
                self._unsharded.reduce_postponed()
            return
        for name, (parameter, experts) in self._stacks.items():
            if not experts:
                continue
            total = self._accumulator(parameter)
            del self._sums[name]
            if self._engine.width > 1:
                with self._clock.waiting(local=True):
                    dist.all_reduce(total, group=self._engine.deepspeed.data_parallel_group)
            for slot, shard in self._shards[name]:
                owned = total[slot].flatten()[shard.offset : shard.offset + shard.size]
                flats[shard.flat][shard.position : shard.position + shard.size].add_(
                    owned.to(flats[shard.flat].device)
                )
