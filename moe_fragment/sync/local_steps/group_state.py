"""What DiLoCo keeps for a group of replicated parameters, and how a checkpoint or a rejoin restores it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch

from moe_fragment.codecs import Codec
from moe_fragment.fabric import Fabric
from moe_fragment.settings.fragments import check_overlap
from moe_fragment.sync.cluster_health import ClusterHealth
from moe_fragment.sync.divergence_guard import Guard
from moe_fragment.sync.local_steps.fragment import DiLoCoFragment, InFlight, Rounds
from moe_fragment.sync.local_steps.outer_average import OuterAverage
from moe_fragment.sync.local_steps.outer_result import OuterResult
from moe_fragment.sync.sharded.compressed_mean import CompressedMean
from moe_fragment.sync.sharded.device import compute_device
from moe_fragment.sync.sharded.exact_sum import ExactSum
from moe_fragment.sync.sharded.rail_vector import RailVector
from moe_fragment.sync.sharded.vector import ShardedVector
from moe_fragment.sync.state import Reader, StoredPiece
from moe_fragment.sync.update_check import UpdateNorms


class GroupState:
    """The fragments and the outer step in flight of a group of replicated parameters.

    Args:
        vectors: the parameters, as one vector per Streaming DiLoCo fragment. A cluster without these parameters passes
            empty vectors. It still takes part in deciding whether to apply each outer step.
        masters: returns this rank's flattened fp32 master weights.
        publish: copies updated master weights into the model.
        codec: compresses pseudo-gradients; None gives exact means.
        error_feedback: decay factor of the error-feedback residual; None disables error feedback.
        guard: optional limits on the divergence between replicas.
        among: indices of the clusters that hold a replica; None means all.
        gradients: returns the running means of the gradients, in the layout of `masters`. Only some codecs need them.
        health: the cluster's health, which all its groups of parameters share.
    """

    def __init__(
        self,
        vectors: Sequence[RailVector],
        rounds: Rounds,
        *,
        masters: Callable[[], list[torch.Tensor]],
        publish: Callable[[], None],
        codec: Codec | None = None,
        error_feedback: float | None = None,
        guard: Guard | None = None,
        among: tuple[int, ...] | None = None,
        gradients: Callable[[], list[torch.Tensor]] | None = None,
        health: ClusterHealth | None = None,
    ) -> None:
        check_overlap(rounds.overlap, rounds.every, len(vectors))
        self._fabric: Fabric = vectors[0].fabric
        self._rounds = rounds
        self._masters = masters
        self._publish = publish
        self._codec = None if codec is None or codec.lossless else codec
        self._gradients = gradients if codec is not None and codec.values.uses_gradient else None
        self._guard = guard
        self._health = health or ClusterHealth()
        self.among = among if among is not None else self._fabric.all_clusters
        self.every = rounds.every
        """The current sync interval H in steps, which the divergence guard may have shortened."""
        self._shortened_at = 0
        device = compute_device(masters(), codec)
        # An optimizer that is not elementwise must get the same vectors on all clusters.
        options: dict[str, Any] = {"on_gateways": not rounds.outer.is_elementwise, "loads": Counter()}
        everywhere = self.among == self._fabric.all_clusters
        self.fragments = [
            DiLoCoFragment(
                ExactSum(ShardedVector(vector, device, **options), everywhere=everywhere)
                if self._codec is None
                else CompressedMean(
                    vector, device, self._codec, error_feedback, requantize=rounds.requantize, **options
                ),
                masters(),
                everywhere=everywhere,
            )
            for vector in vectors
        ]
        self._work = max(
            (fragment.vector for fragment in self.fragments), key=lambda vector: vector.size
        ).empty()
        self.before_outer_step: Callable[[], None] = lambda: None
        """Runs before an outer step can change the global weights. `DiLoCoCatchUp` pauses its transfers in it."""
        self._pending: InFlight | None = None
        self._held: tuple[InFlight, OuterResult] | None = None
        """The outer step on which the clusters have agreed, until it is applied."""
        self._measured: dict[int, UpdateNorms] = {}
        """The index of the fragment whose current pseudo-gradient is already in the work buffer, with its norms."""
        self._masters_changed = False

    @property
    def configured_every(self) -> int:
        """The sync interval before any change by the divergence guard."""
        return self._rounds.every

    @property
    def ended(self) -> bool:
        """Whether every fragment has completed the final outer step of the run."""
        return all(fragment.ended for fragment in self.fragments)

    @property
    def in_flight(self) -> bool:
        """Whether an overlapped outer step has started but not finished. Equal on all clusters."""
        return self._pending is not None

    def discard_local_progress(self) -> None:
        """Set the local weights of all fragments to the global weights. Collective over the cluster."""
        for fragment in self.fragments:
            fragment.discard_local_progress(self._masters())
        self._publish()

    def _wait_for_mean(self) -> bool:
        """Wait for the mean pseudo-gradient of the outer step in flight. Return whether this rank has a valid one."""
        pending = self._pending
        return (
            pending is not None
            and OuterAverage(self.fragments[pending.fragment], pending, self._rounds).wait()
        )

    def state(self, *, copy: bool = True) -> Iterator[StoredPiece]:
        """Yield this rank's DiLoCo tensors for a checkpoint, such as global weights and outer momentum.

        If pseudo-gradients are still being transferred, wait for them so that their mean is saved too. With
        `copy=False`, the tensors are views that later outer steps overwrite.
        """
        for index, fragment in enumerate(self.fragments):
            pending = self._pending if self._pending is not None and self._pending.fragment == index else None
            if pending is not None:
                self._wait_for_mean()
            for kind, name, offset, values in fragment.state(pending):
                yield kind, name, offset, values.clone() if copy else values

    def schedule(self) -> dict[str, Any]:
        """Return the state that determines when outer steps happen. It must be equal on all clusters."""
        pending = self._pending
        return {
            "every": self.every,
            "shortened_at": self._shortened_at,
            "fragments": [fragment.schedule() for fragment in self.fragments],
            "in_flight": None if pending is None else [pending.fragment, pending.captured, pending.due],
        }

    def metadata(self) -> dict[str, Any]:
        """Return the non-tensor DiLoCo state for a checkpoint.

        The state includes the sync schedule, token counts and any unfinished outer step. It is JSON-serializable and
        equal on all ranks of a cluster. Like `state`, this method waits for a transfer in progress.
        """
        self._wait_for_mean()
        return {
            **self.schedule(),
            "configured": self._rounds.every,
            "own": [fragment.metadata() for fragment in self.fragments],
            "in_flight": None if self._pending is None else self._pending.metadata(),
        }

    def adopt_schedule(self, numbers: Mapping[str, Any]) -> None:
        """Copy another cluster's outer-step schedule when this cluster rejoins the fleet. Not collective.

        `numbers` is the result of `metadata` on the other cluster. The weights are transferred later.
        """
        self._wait_for_mean()  # a background job may still be using the buffers
        self._restore_interval(numbers)
        self._pending = None
        for fragment, schedule, local in zip(
            self.fragments, numbers["fragments"], numbers["own"], strict=True
        ):
            fragment.adopt_schedule(schedule, local)

    def _restore_interval(self, numbers: Mapping[str, Any]) -> None:
        if numbers["configured"] == self._rounds.every:
            self.every = numbers["every"]
            self._shortened_at = numbers["shortened_at"]

    def restore(self, read: Reader, numbers: Mapping[str, Any]) -> None:
        """Restore the DiLoCo state from a checkpoint. Not collective.

        `read` loads the tensors saved from `state`, and `numbers` is the saved result of `metadata`. The checkpoint may
        come from a different rank layout. If the configured sync interval has changed, the new interval applies.

        Raises:
            ValueError: the checkpoint has a different number of fragments.
        """
        if len(numbers["fragments"]) != len(self.fragments):
            raise ValueError(
                f"sync.fragments: the checkpoint has {len(numbers['fragments'])} fragments, but this run has "
                f"{len(self.fragments)}; restore the previous value to resume"
            )
        self._wait_for_mean()  # a background job may still be using the buffers
        self._restore_interval(numbers)
        stored = numbers["in_flight"]
        self._pending = None
        if stored is not None:
            weights = {int(cluster): weight for cluster, weight in stored["weights"].items()}
            mean = self._work[: self.fragments[stored["fragment"]].vector.size]
            self._pending = InFlight(
                **{**stored, "weights": weights, "lost": tuple(stored["lost"]), "mean": mean}
            )
        for index, fragment in enumerate(self.fragments):
            pending = self._pending if self._pending is not None and self._pending.fragment == index else None
            contributed = pending is not None and bool(pending.weights.get(self._fabric.cluster))
            fragment.restore(
                read, numbers["fragments"][index], numbers["own"][index], pending, contributed=contributed
            )

    def digest(self) -> int:
        """Return a checksum of this cluster's global weights, for comparison with other clusters."""
        total = torch.zeros(1, dtype=torch.int64)  # overflow wraps around, as in `checksum`
        for index, fragment in enumerate(self.fragments):
            total += torch.tensor(fragment.checksum()) * (index + 1)
        return int(self._fabric.cluster_sum(total))

    # Released names.
    is_under_way = in_flight
    numbers = metadata
    follow = adopt_schedule
