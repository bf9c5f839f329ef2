"""DiLoCo's settings and state: the schedule, each fragment's global weights, and the outer step in flight."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from moe_fragment.codecs import ErrorFeedback
from moe_fragment.codecs.chunks import chunks
from moe_fragment.fabric import Transfer
from moe_fragment.sync.error_feedback import EncodedUpdate
from moe_fragment.sync.merge import DivideBy
from moe_fragment.sync.norms import SquareNorms
from moe_fragment.sync.outer_optimizer import OuterSGD
from moe_fragment.sync.rail_vector import RailVector
from moe_fragment.sync.state import (
    FEEDBACK,
    IN_FLIGHT,
    LOST,
    OUTER,
    VELOCITY,
    Reader,
    StoredPiece,
    checksum,
    read_interval,
    split_interval,
)


@dataclass(frozen=True)
class Rounds:
    """The schedule and averaging rule of DiLoCo's outer steps.

    A fragment is a subset of the parameters that is synced together, as in Streaming DiLoCo.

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
    """

    every: int
    outer: OuterSGD
    overlap: int = 0
    mix: float = 0.0
    butterfly: bool = False
    weights: str = "tokens"
    divide_by: DivideBy = "clusters"
    check_every: int = 10


class DiLoCoFragment:
    """The global weights, outer momentum and sync schedule of one Streaming DiLoCo fragment.

    A fragment is a subset of the parameters that is synced together. Each gateway stores one slice of the fragment's
    tensors. On other ranks the tensors are empty.
    """

    def __init__(self, vector: RailVector, masters: Sequence[torch.Tensor], decay: float | None) -> None:
        self.vector = vector
        self.outer = vector.collect(masters)
        self.velocity: torch.Tensor | None = None
        self.feedback = ErrorFeedback(vector.size, decay, torch.device("cpu")) if decay is not None else None
        self.tokens = 0.0
        self.owed_since = 0
        """The step since which this fragment has been waiting to start an outer step; 0 if it is not waiting."""
        self.not_before = 0
        """The earliest step at which a failed outer step may be retried."""
        self.merges = 0
        self.ended = False
        """Whether the fragment has completed the final outer step of the run."""

    def pseudo_gradient(self, masters: Sequence[torch.Tensor], out: torch.Tensor) -> list[float]:
        """Write the global weights minus the local weights, `masters`, to `out`. Collective over the cluster.

        Returns the squared L2 norms of this gateway's slices: [difference, global weights].
        """
        norms = SquareNorms(2, out.device)
        for span, local in chunks(self.vector.collect(masters, out=out)):
            outer = self.outer[span]
            norms.add(0, torch.sub(outer, local, out=local))
            norms.add(1, outer)
        return norms.totals()

    def checksum_after(self, optimizer: OuterSGD, mean: torch.Tensor) -> int:
        """Return the checksum that the global weights would have after an outer step on `mean`. Changes no state.

        A custom optimizer may have state of its own and is not called. The current weights' checksum is returned.
        """
        if optimizer.overrides_step:
            return checksum(self.outer, self.vector.low)
        total = torch.zeros((), dtype=torch.int64)  # overflow wraps around, as in `checksum`
        for span, chunk in chunks(mean):
            velocity = None if self.velocity is None else self.velocity[span]
            total += checksum(
                optimizer.step(self.outer[span], velocity, chunk)[0], self.vector.low + span.start
            )
        return int(total)

    def update_local_weights(self, masters: Sequence[torch.Tensor], mix: float, work: torch.Tensor) -> None:
        """Set `masters` to `mix` x local + (1 - `mix`) x global weights. Collective over the cluster.

        `work` is scratch memory of the same size as `outer`.
        """
        merged = self.outer
        if mix:
            merged = torch.lerp(self.outer, self.vector.collect(masters, out=work), mix, out=work)
        self.vector.distribute(merged, masters)

    def state(self, pending: InFlight | None) -> Iterator[StoredPiece]:
        """Yield the tensors that this gateway saves in a checkpoint for this Streaming DiLoCo fragment.

        `pending` is an outer step that has started but is not yet applied. If given, its tensors are included.
        """
        yield from split_interval(self.vector, OUTER, self.outer)
        if self.velocity is not None:
            yield from split_interval(self.vector, VELOCITY, self.velocity)
        if self.feedback is not None:
            yield from split_interval(self.vector, FEEDBACK, self.feedback.state)
        if pending is not None and pending.mean is not None:
            yield from split_interval(self.vector, IN_FLIGHT, pending.mean)
        if pending is not None and self.feedback is not None and self.feedback.pending is not None:
            yield from split_interval(self.vector, LOST, self.feedback.pending)

    def schedule(self) -> dict[str, Any]:
        """Return the fields that determine when this fragment is synced. They are equal on all clusters."""
        names = ("owed_since", "not_before", "merges", "ended")
        return {name: getattr(self, name) for name in names}

    def adopt_schedule(self, schedule: Mapping[str, Any], *, moved: bool) -> None:
        """Take over another cluster's sync schedule for this fragment. Called when this cluster rejoins the fleet.

        Set `moved` if the other cluster has outer momentum. A zeroed buffer is then allocated, so that the momentum can
        be copied later.
        """
        for name, value in schedule.items():
            setattr(self, name, value)
        self.tokens = 0.0
        self.velocity = torch.zeros_like(self.outer) if moved else None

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
            local: this cluster's saved token count, and whether outer momentum was saved.
            pending: the outer step that was unfinished at save time, if any. The saved mean pseudo-gradient is loaded
                into `pending.mean`.
            contributed: whether this cluster sent a pseudo-gradient for `pending`. If so, the compression error of that
                pseudo-gradient is loaded for error feedback.
        """
        for name, value in schedule.items():
            setattr(self, name, value)
        self.tokens = local["tokens"]
        self.outer = read_interval(self.vector, OUTER, read)
        self.velocity = read_interval(self.vector, VELOCITY, read) if local["moved"] else None
        if pending is not None:
            pending.mean = read_interval(self.vector, IN_FLIGHT, read)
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
    squares: list[float]
    outer_square: float
    poisoned: list[int]
    """Clusters whose pseudo-gradient was rejected because it was not finite."""
    last: bool
    """Whether this is the fragment's final outer step, which replaces the local weights entirely."""
    partial: bool
    """Whether the run ended between scheduled syncs, so that weights are averaged without the outer optimizer."""
    lost: tuple[float, ...] = (0.0, 0.0, 0.0)
    """This cluster's squared norms of the compression error, the codec's input and its decoded output."""
    transfer: Transfer[Any] | None = None
    mean: torch.Tensor | None = None
    mean_square: float | None = None
    """The squared L2 norm of `mean`, once it has been computed."""
    own: EncodedUpdate | None = None
    """This gateway's compressed pseudo-gradient, until it has been added to `mean`."""

    def metadata(self) -> dict[str, Any]:
        """Return the fields that a checkpoint stores as JSON."""
        unsaved = ("transfer", "mean", "mean_square", "own")
        return {name: value for name, value in vars(self).items() if name not in unsaved}
