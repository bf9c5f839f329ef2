"""The strategy that sums gradients across clusters in every step, so that the fleet trains like one cluster.

Gradients are averaged over the fleet's tokens, and clipped by the whole model's norm. A `GradientSync` sums one group
of parameters in place, through the fabric. If its transfer fails, it leaves undefined gradients, and the fabric makes
the vote fail. A codec's new error-feedback residual is pending until `finish_step`, which keeps it only if the step is
committed. Otherwise the old residual stays, or is zeroed if it is corrupt.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch

from moe_fragment.settings.strategies import SyncKind
from moe_fragment.settings.sync import SyncConfig
from moe_fragment.sync.allreduce.bucket_sums import BucketSums
from moe_fragment.sync.allreduce.catch_up import AllReduceCatchUp
from moe_fragment.sync.allreduce.data import AllReduceData
from moe_fragment.sync.allreduce.gradient_sync import GradientSync
from moe_fragment.sync.buckets import gradient_buckets
from moe_fragment.sync.buffer_ranges import BufferRanges, squared_norms
from moe_fragment.sync.catch_up import CatchUp
from moe_fragment.sync.data_assignment import DataAssignment, DataPlan
from moe_fragment.sync.gradient_check import GradientCheck
from moe_fragment.sync.protocol import (
    INCOMPATIBLE_CHECKPOINT,
    GradientNorms,
    GradientScale,
    StepBallot,
    SyncStrategy,
)
from moe_fragment.sync.replicas import ReplicaLayout, expert_holders, trunk_checksum
from moe_fragment.sync.report import SyncReport
from moe_fragment.sync.state import Contains, Reader, StoredPiece


class AllReduceStrategy(SyncStrategy):
    """Sums gradients across clusters in every step, optionally overlapped with the last backward."""

    keeps_replicas_equal = True
    lockstep = True

    def __init__(self, config: SyncConfig, layout: ReplicaLayout) -> None:
        self.layout = layout
        self.gradient_check = GradientCheck(layout.health)
        self._is_pipeline = layout.shards.engine.shared is not None
        self.catch_up = CatchUp(layout) if self._is_pipeline else AllReduceCatchUp(layout)
        trunk, *experts = layout.groups
        if config.overlap_grad_reduce:
            self.buckets = gradient_buckets(layout.fabric, layout.shards.engine, trunk.sizes)
        in_buckets = {name for bucket in self.buckets for name in bucket.vector.sizes}
        rest = {name: size for name, size in trunk.sizes.items() if name not in in_buckets}
        vectors = [
            (layout.vector(rest), trunk.among),
            *((layout.vector(group.sizes), group.among) for group in experts),
            *((bucket.rails, trunk.among) for bucket in self.buckets),
        ]
        self._syncs = [
            GradientSync(
                vector,
                butterfly=config.traits.pairwise,
                codec=layout.build_codec(config),
                error_feedback=config.error_feedback,
                divide_by=config.divide_by,
                among=among,
                requantize=config.requantizes,
            )
            for vector, among in vectors
        ]
        self._first_bucket = len(layout.groups)
        has_stages = layout.fabric.local_ranks > layout.shards.engine.width
        self._bucket_sums = BucketSums(
            layout.fabric,
            self._syncs[self._first_bucket :],
            layout.shards.engine.device,
            has_stages=has_stages,
        )
        self._counted: dict[tuple[int, ...], BufferRanges] = {}
        """The result of `_counted_shards`, by the clusters that were present."""
        self._trunk_square = 0.0

    def send_bucket(self, index: int, part: Sequence[torch.Tensor], step: int) -> None:
        self._bucket_sums.start(index, part, seed=step * len(self._syncs) + self._first_bucket + index)

    def reduce(
        self, flats: Sequence[torch.Tensor], *, step: int, overlap: Callable[[], None]
    ) -> GradientNorms:
        fabric = self.layout.fabric
        own_square = 0.0
        if self.layout.health.is_suspect:
            square_of_rank = torch.tensor(squared_norms(flats, self.layout.replicated), dtype=torch.float64)
            own_square = float(fabric.cluster_sum(square_of_rank))
        expert_squares: list[float] = []

        def during_transfer() -> None:
            overlap()
            if len(self.layout.groups) == 1 and not self._is_pipeline:  # the experts' gradients are final
                expert_squares.extend(squared_norms(flats, self._counted_shards()))

        seed = step * len(self._syncs)
        square = self._syncs[0].reduce(flats, seed=seed, meanwhile=during_transfer)
        for index in range(1, self._first_bucket):
            self._syncs[index].reduce(flats, seed=seed + index)
        square += self._bucket_sums.finish()
        by_rail = torch.zeros(len(fabric.gateways), dtype=torch.float64)
        if fabric.is_gateway:
            by_rail[fabric.lane.layout.rail] = square
        self._trunk_square = sum(fabric.cluster_sum(by_rail).tolist())
        (expert_square,) = expert_squares or squared_norms(flats, self._counted_shards())
        return GradientNorms(self._trunk_square, expert_square, own_square)

    def _counted_shards(self) -> BufferRanges:
        """Return the shards of experts and pipeline layers that this cluster adds to the model's gradient norm.

        Each is counted once, by the first present cluster that holds it.
        """
        fabric = self.layout.fabric
        shards = self.layout.shards
        if fabric.present not in self._counted:
            names = {
                name
                for name, holders in expert_holders(shards).items()
                if fabric.filter_present(holders)[:1] == (fabric.cluster,)
            }
            names |= shards.sizes(experts=False).keys() - self.layout.groups[0].sizes.keys()
            self._counted = {
                fabric.present: BufferRanges(shard for shard in shards.shards if shard.name in names)
            }
        return self._counted[fabric.present]

    def gradient_scale(self, ballots: Mapping[int, StepBallot], expected_tokens: int) -> GradientScale:
        terms = sum(ballot.terms for ballot in ballots.values())
        factor = expected_tokens / terms if terms else 0.0
        return GradientScale.of(
            factor,
            factor,
            trunk_square=ballots[min(ballots)].trunk_square,  # the clusters' own values differ by rounding
            expert_square=sum(ballot.expert_square for ballot in ballots.values()),
        )

    def scale_and_clip(self, flats: list[torch.Tensor], scale: GradientScale, max_norm: float) -> None:
        if (factor := scale.trunk * scale.clip_factor(max_norm)) != 1.0:
            torch._foreach_mul_(flats, factor)

    def finish_step(self, committed: bool) -> None:
        if committed:
            self.gradient_check.accept(self._trunk_square)
        for sync in self._syncs:
            sync.finish_step(committed)

    def confirms_step(self, reports: Sequence[SyncReport]) -> bool:
        return True

    def codec_loss(self) -> tuple[float, ...]:
        return tuple(sum(sync.codec_loss[part] for sync in self._syncs) for part in range(4))

    def assign_data(self, plan: DataPlan) -> DataAssignment:
        return AllReduceData(self.layout.fabric, plan, lockstep=True)

    def fingerprint(self) -> dict[str, Any]:
        return {} if self._is_pipeline else {"trunk": trunk_checksum(self.layout.shards, self.layout.fabric)}

    def state_tensors(self) -> Iterator[StoredPiece]:
        return (piece for sync in self._syncs for piece in sync.state())

    def load_state_dict(self, state: Mapping[str, Any], read: Reader, contains: Contains) -> str:
        if SyncKind.of_checkpoint(state) is not SyncKind.GRADIENTS:
            raise ValueError(INCOMPATIBLE_CHECKPOINT)
        for sync in self._syncs:
            sync.restore(read)
        return ""
