"""DiLoCo's settings and state: the schedule, each fragment's global weights, and the outer step in flight."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch

from moe_fragment.codecs.chunks import chunk_size, chunks
from moe_fragment.codecs.staging import to_device
from moe_fragment.fabric import Transfer
from moe_fragment.sync.merge import DivideBy
from moe_fragment.sync.norms import SquareNorms
from moe_fragment.sync.outer_optimizer import OuterOptimizer, OuterState
from moe_fragment.sync.sharded.compressed_mean import CompressedMean
from moe_fragment.sync.sharded.device import staged
from moe_fragment.sync.sharded.exact_sum import ExactSum
from moe_fragment.sync.sharded.redistribution import batches
from moe_fragment.sync.sharded.vector import Chunk
from moe_fragment.sync.state import (
    FEEDBACK,
    IN_FLIGHT,
    LOST,
    OUTER,
    OUTER_PREFIX,
    Reader,
    StoredPiece,
    device_checksum,
    read_interval,
    split_interval,
)
from moe_fragment.sync.update_check import Exclusion, Fault, UpdateHistory


@dataclass(frozen=True)
class Rounds:
    """The schedule and averaging rule of DiLoCo's outer steps.

    Attributes:
        every: the number of steps between two syncs of the same fragment (H).
        outer: the outer optimizer.
        overlap: the number of steps between sending a pseudo-gradient and applying it (tau). Must be less than `every`
            divided by the number of fragments.
        mix: the share of the local weights kept in an outer step (alpha). With 0, the global weights replace them.
        butterfly: whether to compute the exact mean with a butterfly (recursive doubling) all-reduce.
        weights: how clusters are weighted in the mean. `tokens` uses their token counts since the last sync, and
            `equal` gives all the same weight.
        divide_by: how to average with a sparse codec. `clusters` averages each element over all clusters, and
            `contributors` only over those that sent the element.
        check_every: the number of outer steps of a fragment between checks that all clusters have the same global
            weights. 0 disables the check.
        requantize: whether three or more clusters average compressed updates as in `RequantizedMean`.
    """

    every: int
    outer: OuterOptimizer
    overlap: int = 0
    mix: float = 0.0
    butterfly: bool = False
    weights: str = "tokens"
    divide_by: DivideBy = "clusters"
    check_every: int = 10
    requantize: bool = False


class DiLoCoFragment:
    """The global weights, outer optimizer state and sync schedule of one Streaming DiLoCo fragment.

    A fragment is a subset of the parameters that is synced together. Each rank stores the state of its own shard in
    host memory, and updates it in chunks on its device. `reducer` combines the clusters' pseudo-gradients.
    `everywhere` says whether all clusters hold these parameters.
    """

    def __init__(
        self, reducer: CompressedMean | ExactSum, masters: Sequence[torch.Tensor], *, everywhere: bool = True
    ) -> None:
        self.everywhere = everywhere
        self.reducer = reducer
        self.vector = reducer.vector
        self._device = reducer.vector.device
        self.global_weights = self.vector.collect(masters)
        self.optimizer_state = OuterState()
        self.feedback = reducer.feedback if isinstance(reducer, CompressedMean) else None
        self.final_feedback = reducer.final_feedback if isinstance(reducer, CompressedMean) else None
        self.tokens = 0.0
        self.history = UpdateHistory()
        self.share: float | None = None
        """This cluster's part of the mean in its latest outer step. The residual is missing from the global weights
        with this weight."""
        self.owed_since = 0
        """The step since which this fragment has been waiting to start an outer step; 0 if it is not waiting."""
        self.not_before = 0
        """The earliest step at which a failed outer step may be retried."""
        self.merges = 0
        self.ended = False
        """Whether the fragment has completed the final outer step of the run."""

    def pseudo_gradient(self, masters: Sequence[torch.Tensor], out: torch.Tensor) -> list[float]:
        """Write the global weights minus the local weights, `masters`, to `out`. Collective over the cluster.

        Returns the squared L2 norms of this rank's parts: [difference, global weights].
        """
        norms = SquareNorms(2, self._device)
        buffers = self.vector.open(masters)
        for chunk in self.vector.chunks:
            outer = self._load(self.global_weights, chunk)
            with staged(out[chunk.span], self._device, read=False) as delta:
                for span, local in chunks(self.vector.read(buffers, chunk)):
                    norms.add(0, torch.sub(outer[span], local, out=delta[span]))
                    norms.add(1, outer[span])
        return norms.totals()

    def _load(self, state: torch.Tensor, chunk: Chunk) -> torch.Tensor:
        return to_device(state[chunk.span], self._device)

    def square_norm(self, state: torch.Tensor) -> float:
        """Return the squared L2 norm of a host tensor with the same layout as `global_weights`."""
        norms = SquareNorms(1, self._device)
        for chunk in self.vector.chunks:
            norms.add(0, self._load(state, chunk))
        return norms.totals()[0]

    def checksum(self) -> int:
        """Return this rank's part of the global weights' checksum. The sum over ranks is equal in any layout."""
        return self._checksum(lambda span: self.global_weights[span].to(self._device))

    def _checksum(self, weights: Callable[[slice], torch.Tensor]) -> int:
        total = torch.zeros((), dtype=torch.int64, device=self._device)  # overflow wraps around
        for chunk in self.vector.chunks:
            for runs in batches(chunk.runs, chunk_size(chunk.size, self._device)):
                values = weights(slice(runs[0].position, runs[-1].position + runs[-1].size))
                for run, part in zip(runs, values.split([run.size for run in runs]), strict=True):
                    total += device_checksum(part, run.start)
        return int(total)

    def checksum_after(self, optimizer: OuterOptimizer, mean: torch.Tensor) -> int:
        """Return the checksum that the global weights would have after an outer step on `mean`. Changes no state.

        If the optimizer is not elementwise, it is not called, and the current weights' checksum is returned.
        """

        def updated(span: slice) -> torch.Tensor:
            weights = self.global_weights[span].to(self._device, copy=True)
            gradient = mean[span].to(self._device, copy=True)
            self.optimizer_state.copy(span, self._device).step(optimizer, weights, gradient, self._device)
            return weights

        return self._checksum(updated) if optimizer.is_elementwise else self.checksum()

    def update_local_weights(self, masters: Sequence[torch.Tensor], mix: float) -> None:
        """Set `masters` to `mix` x local + (1 - `mix`) x global weights. Collective over the cluster."""
        if not mix:
            self.vector.distribute(self.global_weights, masters)
            return
        buffers = self.vector.open(masters)
        for chunk in self.vector.chunks:
            outer = self.global_weights[chunk.span].to(self._device)  # blocks, because no result is read back
            if not outer.is_cpu:
                local = self.vector.read(buffers, chunk)
                self.vector.write(buffers, chunk, torch.lerp(outer.to(local.dtype), local, mix))
                continue
            for span, part in self.vector.parts(buffers, chunk):
                with staged(part, self._device) as local:
                    torch.lerp(outer[span].to(local.dtype), local, mix, out=local)
        self.vector.flush(buffers)

    def state(self, pending: InFlight | None) -> Iterator[StoredPiece]:
        """Yield the tensors that this rank saves in a checkpoint for this Streaming DiLoCo fragment.

        `pending` is an outer step that has started but is not yet applied. If given, its tensors are included.
        """
        yield from split_interval(self.vector, OUTER, self.global_weights)
        yield from self.optimizer_state.pieces(self.vector, OUTER_PREFIX)
        if self.feedback is not None:
            yield from split_interval(self.vector, FEEDBACK, self.feedback.state)
        if pending is not None:
            yield from split_interval(self.vector, IN_FLIGHT, pending.mean)
        if pending is not None and self.feedback is not None and self.feedback.pending is not None:
            yield from split_interval(self.vector, LOST, self.feedback.pending)

    def schedule(self) -> dict[str, Any]:
        """Return the fields that determine when this fragment is synced. They are equal on all clusters."""
        names = ("owed_since", "not_before", "merges", "ended")
        return {name: getattr(self, name) for name in names}

    def metadata(self) -> dict[str, Any]:
        """Return the fields that may differ between clusters, for a checkpoint."""
        own = {"tokens": self.tokens, "share": self.share}
        return own | self.optimizer_state.metadata() | self.history.metadata()

    def keep_unmerged(self, pending: InFlight) -> None:
        """Count the training behind `pending`, which was not merged, towards the next outer step."""
        self.tokens += pending.tokens
        self.history.rate_sum += pending.rate_sum

    def discard_local_progress(self, masters: Sequence[torch.Tensor]) -> None:
        """Set `masters` to the global weights. Collective over the cluster."""
        self.vector.distribute(self.global_weights, masters)
        self.tokens = 0.0

    def adopt_schedule(self, schedule: Mapping[str, Any], donor: Mapping[str, Any]) -> None:
        """Continue from another cluster's `schedule` and `metadata`, to rejoin. The tensors follow later."""
        for name, value in schedule.items():
            setattr(self, name, value)
        self.tokens = 0.0
        self.history = UpdateHistory.restore(donor)
        self.optimizer_state = OuterState.allocate(self.vector, donor)

    def restore(
        self,
        read: Reader,
        schedule: Mapping[str, Any],
        local: Mapping[str, Any],
        pending: InFlight | None,
        *,
        contributed: bool,
    ) -> None:
        """Load this Streaming DiLoCo fragment's state from a checkpoint.

        Args:
            read: reads the saved tensors.
            schedule: the saved fields that determine when the fragment is synced.
            local: the saved result of `metadata`.
            pending: the outer step that was unfinished at save time, if any. The saved mean pseudo-gradient is loaded
                into `pending.mean`.
            contributed: whether this cluster sent a pseudo-gradient for `pending`. If so, the compression error of that
                pseudo-gradient is loaded for error feedback.
        """
        for name, value in schedule.items():
            setattr(self, name, value)
        self.tokens = local["tokens"]
        self.share = local.get("share")
        self.history = UpdateHistory.restore(local)
        read_interval(self.vector, OUTER, read, out=self.global_weights)
        self.optimizer_state = OuterState()  # frees the previous tensors first
        self.optimizer_state = OuterState.restore(self.vector, local, read, OUTER_PREFIX)
        if pending is not None:
            read_interval(self.vector, IN_FLIGHT, read, out=pending.mean)
        if self.feedback is not None:
            self.feedback.load(read_interval(self.vector, FEEDBACK, read))
            if contributed:
                self.feedback.pending = read_interval(self.vector, LOST, read)


@dataclass
class InFlight:
    """The state of a DiLoCo outer step that has started but is not yet applied.

    The fields before `transfer` are saved under their names. Renaming them would break existing checkpoints.
    """

    fragment: int
    captured: int
    due: int
    tokens: float
    weights: dict[int, float]
    """Each cluster's coefficient in the mean, before normalization."""
    squares: list[float]
    outer_square: float
    poisoned: list[int]
    """Clusters whose pseudo-gradient was left out."""
    last: bool
    """Whether this is the fragment's final outer step, which replaces the local weights entirely."""
    partial: bool
    """Whether the run ended between scheduled syncs, so that weights are averaged without the outer optimizer."""
    lost: tuple[float, ...] = (0.0, 0.0, 0.0)
    """This cluster's squared norms of the compression error, the codec's input and its decoded output."""
    rate_sum: float = 0.0
    """See `UpdateHistory.rate_sum`."""
    transfer: Transfer[None] | None = None
    """The background job that computes `lost` and the fields below. Wait for it before reading them."""
    mean: torch.Tensor = field(kw_only=True)
    """This rank's part of the pseudo-gradient, which is replaced with the mean over clusters."""
    mean_square: float | None = None
    """The squared L2 norm of `mean`, once it has been computed."""
    checksum: int = 0
    """This rank's part of the updated global weights' checksum, or 0 if this outer step is not checked."""
    exclusions: Sequence[Exclusion] = ()
    """Why the clusters in `poisoned` were left out. A checkpoint does not record that."""

    def __post_init__(self) -> None:
        self.exclusions = self.exclusions or [Exclusion(cluster, Fault.UPDATE) for cluster in self.poisoned]

    def share_of(self, cluster: int) -> float:
        """Return the weight of a cluster's pseudo-gradient in the mean, from 0 to 1."""
        weight = self.weights.get(cluster, 0.0)
        return weight / sum(self.weights.values()) if weight else 0.0

    def metadata(self) -> dict[str, Any]:
        """Return the fields that a checkpoint stores as JSON."""
        unsaved = ("transfer", "mean", "mean_square", "checksum", "exclusions")
        return {name: value for name, value in vars(self).items() if name not in unsaved}
