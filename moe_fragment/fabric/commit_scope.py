"""Context managers for work that ends in a commit vote."""

from __future__ import annotations

from dataclasses import is_dataclass, replace
from types import TracebackType
from typing import Any, Protocol, overload

from moe_fragment._attribute_alias import Alias
from moe_fragment.coordination import FleetError
from moe_fragment.fabric.ballot import flatten, unflatten
from moe_fragment.fabric.vote_result import OK, VoteResult


class Participant(Protocol):
    """The members of `Fabric` that a commit scope uses."""

    in_commit_scope: bool

    @property
    def cluster(self) -> int: ...

    @property
    def clusters(self) -> int: ...

    @property
    def present(self) -> tuple[int, ...]: ...

    def begin_step(self, step: int) -> None: ...

    def begin_async(self, step: int) -> None: ...

    def vote(self, outcome: int, values: list[float]) -> VoteResult: ...

    def cluster_min(self, value: int) -> int: ...

    def request_rendezvous(self) -> None: ...

    def abort_links(self, cluster: int, why: str) -> None: ...


class CommitScope:
    """A context manager for work that all clusters commit or discard together. Use `Fabric.commit_scope`.

    If the `with` block raises, the scope also fails on the other clusters, so that they do not wait for this one.
    """

    def __init__(self, fabric: Participant, step: int, *, apart: bool) -> None:
        self._fabric = fabric
        self._step = step
        self._apart = apart
        self._is_nested = fabric.in_commit_scope

    def __enter__(self) -> CommitScope:
        if self._apart:
            self._fabric.begin_async(self._step)
        else:
            self._fabric.begin_step(self._step)
        self._fabric.in_commit_scope = True
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._fabric.in_commit_scope = self._is_nested
        if error is None:
            return
        self._fabric.request_rendezvous()
        if not isinstance(error, FleetError):  # a FleetError is raised on every cluster anyway
            self._fabric.abort_links(self._fabric.cluster, f"{type(error).__name__}: {error}")

    @property
    def present(self) -> tuple[int, ...]:
        """The indices of the participating clusters, in ascending order."""
        return self._fabric.present

    @overload
    def vote(self, outcome: int = OK) -> VoteResult[Any]: ...

    @overload
    def vote[B](self, outcome: int, values: B) -> VoteResult[B]: ...

    def vote(self, outcome: int = OK, values: Any = ()) -> VoteResult[Any]:
        """Vote on whether to commit the work in this `with` block, and return the result common to all clusters.

        `outcome` is this rank's `OK`, `SKIPPED` or `FAILED`. `values` is the cluster's ballot, which is all-gathered
        with the vote: a dataclass or a sequence of numbers, equal on all its ranks. A block may hold several votes.
        """
        ballot = values if is_dataclass(values) else list(values)
        result = self._exchange(outcome, flatten(ballot))
        ballots = {cluster: unflatten(result.values_CV[cluster], ballot) for cluster in result.present}
        return replace(result, ballots=ballots)

    def _exchange(self, outcome: int, numbers: list[float]) -> VoteResult:
        return self._fabric.vote(outcome, numbers)

    decide = Alias("vote")


class LocalCommitScope(CommitScope):
    """A context manager for work that one cluster commits or discards on its own. Use `Fabric.local_commit_scope`."""

    def __enter__(self) -> CommitScope:
        self._fabric.in_commit_scope = True
        return self

    @property
    def present(self) -> tuple[int, ...]:
        return (self._fabric.cluster,)

    def _exchange(self, outcome: int, numbers: list[float]) -> VoteResult:
        rows = [[0.0] * len(numbers)] * self._fabric.clusters
        rows[self._fabric.cluster] = numbers
        return VoteResult(self._fabric.cluster_min(outcome), rows, self.present)
