"""The interface between the runtime and the strategies that synchronize replicated parameters.

The runtime asks a strategy to act, and never which kind it is. The implementations are in three packages:
`allreduce` sums gradients in every step, `local_steps` averages weights in outer steps, and `asynchronous` sends
updates to a parameter server.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Protocol

import torch

from moe_fragment.sync.buckets import GradientBucket
from moe_fragment.sync.catch_up import CatchUp
from moe_fragment.sync.cluster_health import HealthReport
from moe_fragment.sync.data_assignment import DataAssignment, DataPlan
from moe_fragment.sync.gradient_check import GradientCheck
from moe_fragment.sync.replicas import ReplicaLayout
from moe_fragment.sync.report import SyncReport
from moe_fragment.sync.state import Contains, Reader, StoredPiece

INCOMPATIBLE_CHECKPOINT = (
    "sync.strategy: the checkpoint was written with an incompatible sync strategy; restore the previous sync settings, "
    "or start a run with a new name"
)


@dataclass(frozen=True)
class GradientNorms:
    """The squared L2 norms of a step's gradients, after `SyncStrategy.reduce` and before scaling."""

    trunk: float
    """Of the trunk, over all ranks of the cluster. With local steps, it includes the experts that all clusters hold."""
    experts: float
    """Of this rank's part of the other gradients."""
    own: float
    """Of the cluster's replicated gradients before any sum over clusters. Only valid while the cluster is suspect."""


@dataclass(frozen=True)
class StepBallot:
    """What a cluster sends with its vote on a training step. The numbers are sums over its ranks."""

    tokens: float
    terms: float
    """The number of tokens or samples over which `loss` and the gradients are summed."""
    loss: float
    trunk_square: float
    expert_square: float
    health: HealthReport
    traffic: Any
    """The measurements for the traffic budget, or None without a budget."""
    catch_up: Any
    """See `CatchUp.progress`."""

    @property
    def is_finite(self) -> bool:
        """Whether the loss and the gradients are finite."""
        return math.isfinite(self.terms + self.loss + self.trunk_square + self.expert_square)


@dataclass(frozen=True)
class GradientScale:
    """The factors that turn summed gradients into means, and the L2 norm of those means."""

    trunk: float
    experts: float
    norm: float

    @staticmethod
    def of(trunk: float, experts: float, *, trunk_square: float, expert_square: float) -> GradientScale:
        """Return the factors `trunk` and `experts` for gradients with these squared norms."""
        square = trunk_square * trunk**2 + expert_square * experts**2
        return GradientScale(trunk, experts, math.sqrt(square) if square >= 0 else math.nan)

    def clip_factor(self, max_norm: float) -> float:
        """Return the further factor that limits the norm to `max_norm`. A limit of 0 disables clipping."""
        return min(1.0, max_norm / (self.norm + 1e-6)) if max_norm > 0 else 1.0


@dataclass(frozen=True)
class Rebuild:
    """How a checkpoint that is assembled from other checkpoints differs from the one that supplies its sync state."""

    drops_local_progress: bool
    """Whether the cluster restarts from the global weights."""
    has_new_groups: bool
    """Whether experts are replicated on other sets of clusters than before."""
    former_clusters: Sequence[str] | None
    """The earlier list of clusters, if the topology has changed."""


class SyncStrategy(Protocol):
    """Keeps the trunk and the replicated experts in sync across clusters.

    A training step calls these methods in order:

    1. Reduce: `reduce`.
    2. Apply, after the vote: `gradient_scale`, then `scale_and_clip` if the step is committed, and `finish_step`.
    3. Outer step, unless the step has failed: `mark_unsynced` and `outer_steps`.

    Methods are collective over the fleet unless noted. Properties do not communicate.
    """

    keeps_replicas_equal: ClassVar[bool] = False
    """Whether replicas must be bit-identical after every step."""
    has_common_step: ClassVar[bool] = True
    """Whether all clusters reach each step number together, so that they can save, stop or exchange results there."""
    can_reset_cluster: ClassVar[bool] = True
    """Whether a cluster whose update was left out can continue from the global weights. Otherwise it restarts."""
    resumes_local_progress: ClassVar[bool] = True
    """Whether a checkpoint that is rebuilt from the cluster's own keeps the steps since the last outer step."""

    layout: ReplicaLayout
    lockstep: bool
    """Whether all clusters take each step together, and vote on whether to apply it."""
    gradient_check: GradientCheck
    catch_up: CatchUp
    """Sends the current weights to a cluster that returns."""
    buckets: Sequence[GradientBucket] = ()
    """The gradient buckets that the back end must pass to `send_bucket` during the last backward, in order."""

    def send_bucket(self, index: int, part: Sequence[torch.Tensor], step: int) -> None:
        """Start summing gradient bucket `index` across clusters, without waiting for them.

        `part` is this rank's part of the bucket, summed over the cluster's ranks. The next call to `reduce` overwrites
        it with the result. All ranks of the cluster call this for every bucket. Stages do not wait for each other.
        """
        return

    def reduce(
        self, flats: Sequence[torch.Tensor], *, step: int, overlap: Callable[[], None]
    ) -> GradientNorms:
        """Synchronize this rank's gradient buffers, `flats`, across clusters in place, and measure them.

        `overlap` completes the experts' gradients. It may run while the trunk's are being transferred. A failed
        transfer does not raise: it leaves undefined gradients, and makes the step's vote fail.
        """

    def gradient_scale(self, ballots: Mapping[int, StepBallot], expected_tokens: int) -> GradientScale:
        """Return how to average gradients that the backward pass has divided by `expected_tokens`. Not collective."""

    def scale_and_clip(self, flats: list[torch.Tensor], scale: GradientScale, max_norm: float) -> None:
        """Prepare this rank's gradient buffers for the optimizer, in place. Not collective."""

    def finish_step(self, committed: bool) -> None:
        """Keep or discard the changes that `reduce` has made to this strategy's state. Not collective."""
        return

    def mark_unsynced(self) -> None:
        """Record that a step has been trained, so that an earlier final sync no longer counts. Not collective.

        `outer_steps(last=True)` cannot tell such a step from a retry, which skips what is already synced.
        """
        return

    def outer_steps(
        self, step: int, tokens: float, *, consumed: int | None = None, last: bool = False
    ) -> Iterator[SyncReport]:
        """Run the outer steps that are due after training step `step`, counted from 1, and yield their reports.

        Args:
            tokens: the cluster's number of loss tokens in this step.
            consumed: the cluster's data position after its last applied step.
            last: training has ended, so synchronize all remaining updates.
        """
        return iter(())

    def confirms_step(self, reports: Sequence[SyncReport]) -> bool:
        """Return whether a step with these outer steps proves that all clusters have reached it. Not collective."""

    def averages_router_biases(self, step: int, reports: Sequence[SyncReport]) -> bool:
        """Return whether the clusters average their router biases after these outer steps. Not collective."""
        return False

    def codec_loss(self) -> tuple[float, ...]:
        """Return statistics on the error that gradient compression caused in the last step.

        The result holds the squared L2 norms of four vectors: the compression error, the codec's input, the
        error-feedback residual and the raw gradient. Not collective.
        """
        return (0.0, 0.0, 0.0, 0.0)

    def assign_data(self, plan: DataPlan) -> DataAssignment:
        """Return the object that gives each cluster its samples, and records when they are merged. Not collective."""

    @property
    def in_flight(self) -> bool:
        """Whether an overlapped outer step is in progress, during which no cluster may join."""
        return False

    @property
    def ended(self) -> bool:
        """Whether the final sync of the run is complete, or the strategy needs none."""
        return True

    @property
    def must_restart(self) -> bool:
        """Whether a change of the fleet's members requires another call of `start`."""
        return False

    def start(self, step: int) -> None:
        """Prepare to train from `step`, after loading a checkpoint or after a cluster joins or leaves."""
        return

    def rendezvous(self, step: int) -> tuple[int, tuple[int, ...]]:
        """Admit waiting clusters. Return the step from which they continue, and their indices."""
        return self.layout.fabric.rendezvous(step)

    def barrier(self, step: int, *, last: bool) -> bool:
        """Wait until all clusters reach `step`. Return False if a cluster joined or left first.

        Pass `last=True` at the end of training, to announce that this cluster will send no more updates.
        """
        return True

    def steps_before_stop(self, step: int) -> int:
        """Return how many more steps an interrupted cluster needs to stop with its peers, or 0. Not collective."""
        return 0

    def cancel_in_flight(self) -> None:
        """Drop the outer step in flight if the next one can send its update instead."""
        return

    def request_full_sync(self) -> None:
        """Ask that the next outer step does not overlap with training, and so merges all steps. Not collective."""
        return

    def close(self) -> None:
        """End any background work that would outlast training. Not collective."""
        return

    def load_global_weights(self) -> bool:
        """Give the model the weights that an export writes. Return whether it changed. Collective over the cluster."""
        return False

    def restore_local_weights(self) -> bool:
        """Undo `load_global_weights`. Return whether the model changed. Collective over the cluster."""
        return False

    def describe_mismatch(self) -> str:
        """Say how the model differs from an export of this step, or return an empty string. Not collective."""
        return ""

    def fingerprint(self) -> dict[str, Any]:
        """Return the values, by name, that must be equal on all clusters at a start. Collective over the cluster."""
        return {}

    def state_dict(self) -> dict[str, Any]:
        """Return the JSON-serializable state for a checkpoint's manifest. Collective over the cluster."""
        # The format has one key each for DiLoCo, gossip and asynchronous sync; a strategy fills only its own.
        return {"rounds": [], "again": [], "pushed": None, "ended": self.ended}

    def state_tensors(self) -> Iterator[StoredPiece]:
        """Yield the tensors that this rank saves in a checkpoint, such as outer momentum.

        Call `state_dict` first, because some strategies take a snapshot of their tensors in that call. Not collective.
        """
        return iter(())

    def load_state_dict(self, state: Mapping[str, Any], read: Reader, contains: Contains) -> str:
        """Restore this strategy's state from a checkpoint. Return a warning or an empty string. Not collective.

        `state` is the saved result of `state_dict`. `read` reads a slice of a saved tensor, and `contains` tests
        whether a tensor was saved. The checkpoint may have been sharded over ranks differently.

        Raises:
            ValueError: the checkpoint was written with another kind of strategy or number of fragments.
        """

    def adapt_state_dict(self, state: dict[str, Any], rebuild: Rebuild) -> dict[str, Any]:
        """Return the saved `state` of another checkpoint as it applies to a rebuilt one. Not collective."""
        return state
