"""The parameter server ("syncer") of the asynchronous sync strategies.

The server runs on all ranks of one cluster. Each rank keeps the state of its own shard and makes the same decisions.
Clusters send ("push") the server a pseudo-gradient for one fragment of the model at a time.

As in Decoupled DiLoCo (arXiv 2604.21428), the server waits until K clusters have pushed a fragment. After a further
grace period, it applies an outer step to that fragment. Late pushes go into the next outer step. A push that covers T
tokens in n steps has weight T^2/n, or less if it is stale. A classic parameter server is the case K = 1 with no grace
period and bounded staleness.

Unlike in the paper, a cluster that misses an outer step counts as a zero update. Otherwise, applying the pushes of C
clusters one by one would move the global weights C times as far as applying them together.

`Syncer` has no threads, clock or transport. The caller passes in the time, so that its decisions can be tested.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

import torch

from moe_fragment.fabric.intra_cluster import ClusterGroup
from moe_fragment.sync.asynchronous.merge import CPU, average, radial_directional_average
from moe_fragment.sync.outer_optimizer import OuterOptimizer, OuterState
from moe_fragment.sync.sharded.device import staged
from moe_fragment.sync.sharded.vector import ShardedVector, chunk_spans
from moe_fragment.sync.state import (
    SERVED,
    SERVED_PREFIX,
    SERVED_VELOCITY,
    Contains,
    Reader,
    StoredPiece,
    read_interval,
    split_interval,
)

IntervalPiece = tuple[str, int, int]
"""The location of a parameter, or of a part of it, in a rank's shard: (name, offset, number of elements)."""


@dataclass(frozen=True)
class Policy:
    """Configures when and how the parameter server applies pseudo-gradients.

    Attributes:
        outer: the outer optimizer.
        quorum: the number of clusters that must push a fragment before its outer step.
        overlap: the time budget for the server's reply, measured in training steps. Clusters keep training meanwhile.
        grace: the fraction of the remaining time budget to spend waiting for more pushes once `quorum` is reached.
            The budget starts when the first push for an outer step arrives.
        merge: how to combine pushes. `average` takes their weighted mean. `rda` averages each tensor's norm and
            direction separately, except for embeddings and the output head.
        staleness: how many pushes a cluster may be ahead of the slowest cluster. Beyond that, the server delays its
            replies to the cluster. None means no limit.
    """

    outer: OuterOptimizer
    quorum: int = 1
    grace: float = 0.5
    overlap: int = 1
    merge: Literal["average", "rda"] = "rda"
    staleness: int | None = None


@dataclass(frozen=True)
class Push:
    """A pseudo-gradient of one fragment that a cluster sends to the parameter server.

    Attributes:
        version: the number of outer steps included in the weights that the cluster started from.
        tokens, steps: the amount of training since the cluster's previous push of this fragment.
        step_s: the cluster's step time.
        read: the cluster's data position, in sequences.
        delta: the starting weights minus the local weights for this rank's shard of the fragment, fp32. The server
            overwrites this tensor before it replies.
    """

    cluster: int
    fragment: int
    version: int
    tokens: float
    steps: int
    step_s: float
    read: int
    delta: torch.Tensor

    @property
    def weight(self) -> float:
        """The push's weight in an outer step, before the discount for staleness."""
        return self.tokens * self.tokens / max(self.steps, 1)


@dataclass(frozen=True)
class SyncerAnswer:
    """The parameter server's reply to a push: one fragment's global weights after the outer step.

    Attributes:
        version: the number of outer steps that this server has applied to the fragment.
        fastest_step_s: the step time of the fastest cluster.
        counts: how many sequences per cluster the weights were trained on, int64 [clusters].
        weights: this rank's shard of the weights, fp32. The server may share them, so they must not be modified.
    """

    version: int
    fastest_step_s: float
    counts: torch.Tensor
    weights: torch.Tensor


@dataclass(frozen=True)
class ServerState:
    """One rank's shard of the parameter server's state, with one entry per fragment in each list.

    The cluster that runs the server saves it in its checkpoints. A running server never modifies these tensors.

    Attributes:
        weights: the global weights, fp32.
        counts: the number of training sequences that each cluster has contributed, int64 [clusters].
    """

    weights: list[torch.Tensor]
    optimizer_states: list[OuterState]
    counts: list[torch.Tensor]

    def state(self, index: int, vector: ShardedVector) -> Iterator[StoredPiece]:
        """Yield the checkpoint tensors of fragment `index`, whose layout is `vector`."""
        yield from split_interval(vector, SERVED, self.weights[index])
        yield from self.optimizer_states[index].pieces(vector, SERVED_PREFIX)

    @staticmethod
    def restore(
        vectors: Sequence[ShardedVector],
        read: Reader,
        holds: Contains,
        counts: Callable[[], torch.Tensor],
        optimizer_states: Sequence[Mapping[str, Any]] | None,
    ) -> ServerState | None:
        """Load the state of the fragments with the layouts `vectors`, or return None if the checkpoint has none.

        `optimizer_states` has the saved results of `OuterState.metadata`, which earlier releases did not save.
        """

        def is_saved(kind: str, vector: ShardedVector) -> bool:
            return any(holds(kind, name) for name in vector.rails.vector.sizes)

        if not any(is_saved(SERVED, vector) for vector in vectors):
            return None
        saved = optimizer_states or [{"moved": is_saved(SERVED_VELOCITY, each)} for each in vectors]
        states = [
            OuterState.restore(vector, metadata, read, SERVED_PREFIX)
            for vector, metadata in zip(vectors, saved, strict=True)
        ]
        return ServerState(
            [read_interval(vector, SERVED, read) for vector in vectors], states, list(counts())
        )


@dataclass
class _PendingRound:
    """The pseudo-gradients received for one part of the model, waiting for its next outer step."""

    since_s: float
    pushes: dict[int, Push] = field(default_factory=dict)
    deadline_s: float | None = None


class Syncer:
    """The parameter server's logic for applying the clusters' pseudo-gradients to the global weights.

    Each rank's `Syncer` updates one shard of every fragment. All ranks must make the same calls, with the same times.

    Args:
        served: the initial global weights and outer optimizer state.
        pieces: for each fragment, the parts of parameters in this rank's shard. All ranks must first mention the same
            names in the same order, with a size of 0 if necessary.
        pushed: how many updates each cluster has already sent, derived from its current step. These counts are used
            to limit how far a cluster can run ahead of the others.
        group: all ranks of the cluster, or None for a single rank.
        device: where this rank computes.
    """

    def __init__(
        self,
        served: ServerState,
        pieces: Sequence[Sequence[IntervalPiece]],
        policy: Policy,
        pushed: Mapping[int, int],
        *,
        group: ClusterGroup | None = None,
        device: torch.device = CPU,
    ) -> None:
        self.weights = list(served.weights)
        self.optimizer_states = list(served.optimizer_states)
        self.counts = list(served.counts)
        self.versions = [0] * len(served.weights)
        """Number of outer steps that this server has applied to each fragment."""
        self.max_staleness = 0
        """The largest staleness of any push so far, in outer steps."""
        self._shared_weights = set(range(len(pieces)))
        self._shared_states = set(range(len(pieces)))
        """The fragments whose tensors belong to a snapshot or reply, and must be copied before an update in place."""
        self._pieces = pieces
        self._group = group or ClusterGroup(None)
        self._device = device
        self._policy = policy
        self._active = set(pushed)
        self._pushed = dict(pushed)
        self._pending: dict[int, _PendingRound] = {}
        self._unanswered: list[tuple[int, int]] = []
        self._steps_s: dict[int, float] = {}
        """The latest step time reported by each cluster."""
        self._weights: dict[int, float] = {}
        """The averaging weight of each cluster's latest push, before the staleness discount."""

    def served(self) -> ServerState:
        """Return a snapshot of the parameter server's state."""
        self._shared_weights.update(range(len(self.weights)))
        self._shared_states.update(range(len(self.weights)))
        return ServerState(list(self.weights), list(self.optimizer_states), list(self.counts))

    def answer(self, fragment: int) -> SyncerAnswer:
        """Return a reply with the current global weights of `fragment`. Later outer steps do not change it."""
        self._shared_weights.add(fragment)
        return SyncerAnswer(
            self.versions[fragment], self.fastest_step_s, self.counts[fragment], self.weights[fragment]
        )

    def offer(self, push: Push, now_s: float) -> None:
        """Queue a cluster's pseudo-gradient for the next outer step.

        `now_s` is the time of arrival. Each cluster may have at most one pseudo-gradient queued.
        """
        pending = self._pending.setdefault(push.fragment, _PendingRound(now_s))
        pending.pushes[push.cluster] = push
        self._pushed[push.cluster] += 1
        self._steps_s[push.cluster] = push.step_s
        self._update_deadline(pending, now_s)
        self._resolve_split_quorum(now_s)

    def leave(self, cluster: int, now_s: float) -> None:
        """Mark `cluster` as inactive, so that outer steps no longer wait for its pseudo-gradients."""
        self._active.discard(cluster)
        for pending in self._pending.values():
            self._update_deadline(pending, now_s)
        self._resolve_split_quorum(now_s)

    def _resolve_split_quorum(self, now_s: float) -> None:
        """Schedule outer steps without a quorum if all active clusters wait, but no fragment has enough pushes.

        Clusters that resume at different steps push different fragments, and none pushes again before its reply. The
        fragment with the most pushes keeps waiting, so that the other clusters reach it and are aligned again.
        """
        rounds = list(self._pending.values())
        if any(pending.deadline_s is not None for pending in rounds):
            return
        waiting = {cluster for pending in rounds for cluster in pending.pushes}
        if not self._active <= waiting:
            return
        # The sort is stable, so the oldest fragment wins a tie.
        rounds.sort(key=lambda pending: -len(pending.pushes))
        for pending in rounds[1:]:
            pending.deadline_s = now_s

    def _update_deadline(self, pending: _PendingRound, now_s: float) -> None:
        """Schedule the next outer step of a model fragment, if enough clusters have sent their updates.

        The step is due at once if all active clusters have sent an update. Otherwise, the rest get a grace period.
        """
        if len(pending.pushes) < min(self._policy.quorum, max(1, len(self._active))):
            return
        if self._active <= pending.pushes.keys():
            pending.deadline_s = now_s
        elif pending.deadline_s is None:
            step_s = sorted(push.step_s for push in pending.pushes.values())[len(pending.pushes) // 2]
            slack_s = self._policy.overlap * step_s - (now_s - pending.since_s)
            pending.deadline_s = now_s + self._policy.grace * max(0.0, slack_s)

    @property
    def fastest_step_s(self) -> float:
        """The step time of the fastest cluster."""
        return min(self._steps_s.values())

    @property
    def next_deadline_s(self) -> float | None:
        """The time for which the next outer step is scheduled, in seconds.

        None if too few clusters have sent their pseudo-gradients. The step may run earlier if more of them arrive.
        """
        deadlines = [
            pending.deadline_s for pending in self._pending.values() if pending.deadline_s is not None
        ]
        return min(deadlines, default=None)

    def merge(self, now_s: float) -> list[tuple[int, int]]:
        """Apply the outer optimizer steps that are due at time `now_s`.

        Returns (cluster, fragment) pairs. The caller should send each listed cluster the `answer` for that fragment.

        If a cluster is too far ahead of the slowest cluster, its reply is held back until a later call.
        """
        due = [
            fragment
            for fragment, pending in self._pending.items()
            if pending.deadline_s is not None and pending.deadline_s <= now_s
        ]
        for fragment in sorted(due):
            pushes = self._pending.pop(fragment).pushes
            self._apply(fragment, [pushes[cluster] for cluster in sorted(pushes)])
            self._unanswered += [(cluster, fragment) for cluster in sorted(pushes)]
        answered = [entry for entry in self._unanswered if self._within_staleness_bound(entry[0])]
        self._unanswered = [entry for entry in self._unanswered if entry not in answered]
        return answered

    def _within_staleness_bound(self, cluster: int) -> bool:
        if self._policy.staleness is None:
            return True
        slowest = min((self._pushed[other] for other in self._active), default=0)
        return cluster not in self._active or self._pushed[cluster] - slowest <= self._policy.staleness

    def _apply(self, fragment: int, pushes: Sequence[Push]) -> None:
        counts = self.counts[fragment] = self.counts[fragment].clone()
        for push in pushes:
            counts[push.cluster] = push.read
        behind = [self.versions[fragment] - push.version for push in pushes]
        self.max_staleness = max(self.max_staleness, *behind)
        undiscounted = [push.weight for push in pushes]
        if not sum(undiscounted):
            return
        rounds = [late // max(1, len(self._active)) for late in behind]
        weights = [weight / (1 + late) for weight, late in zip(undiscounted, rounds, strict=True)]
        self._weights |= {push.cluster: weight for push, weight in zip(pushes, undiscounted, strict=True)}
        mean_weight = sum(undiscounted) / len(undiscounted)
        missing = sum(
            self._weights.get(cluster, mean_weight) for cluster in self._active - {p.cluster for p in pushes}
        )
        mean = self._mean(fragment, [push.delta for push in pushes], weights)
        for span in chunk_spans(slice(0, len(mean))):
            with staged(mean[span], self._device) as chunk:
                chunk.mul_(sum(weights) / (sum(undiscounted) + missing))
        if fragment in self._shared_weights:
            self.weights[fragment] = self.weights[fragment].clone()
        if fragment in self._shared_states:
            self.optimizer_states[fragment] = self.optimizer_states[fragment].copy()
        self._shared_weights.discard(fragment)
        self._shared_states.discard(fragment)
        self.optimizer_states[fragment].step(self._policy.outer, self.weights[fragment], mean, self._device)
        self.versions[fragment] += 1

    def _mean(self, fragment: int, deltas: Sequence[torch.Tensor], weights: Sequence[float]) -> torch.Tensor:
        """Merge the pseudo-gradients into the first of them, and return it."""
        if len(deltas) == 1:
            return deltas[0]
        if self._policy.merge == "average":
            return average(deltas, weights, device=self._device)
        embeddings: list[slice] = []
        tensors: dict[str, list[slice]] = {}
        for name, first, size in self._pieces[fragment]:
            is_embedding = "embed" in name or "lm_head" in name
            (embeddings if is_embedding else tensors.setdefault(name, [])).append(slice(first, first + size))
        average(deltas, weights, embeddings, device=self._device)
        return radial_directional_average(
            deltas, weights, [*tensors.values()], device=self._device, total=self._group.cluster_sum
        )
