"""Numbers the commit votes, and decides the result of a vote that a failure interrupted.

A vote's id is [quorum id, number of votes started in that quorum]. At a rendezvous, each cluster reports the id of the
last vote that it started, and the last complete result. These reports tell a cluster how far its peers got.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any


class VoteHistory:
    """This cluster's position in the fleet's sequence of commit votes. This class does not communicate."""

    def __init__(self) -> None:
        self.quorum_id = 0
        self._count = 0
        self._count_before_step = 0
        self._last_result: dict[str, Any] | None = None
        """The last complete vote result, kept for peers whose vote was interrupted."""
        self._votes_to_skip = 0

    @property
    def vote_id(self) -> list[int]:
        """The id of the last vote that this cluster started."""
        return [self.quorum_id, self._count]

    @property
    def can_repeat(self) -> bool:
        """Whether the last vote was its step's first. Later votes depend on the work that failed."""
        return self._count == self._count_before_step + 1

    @property
    def is_behind(self) -> bool:
        """Whether the next vote must return `FAILED` without communicating.

        Peers that were ahead have already failed that vote, and all clusters must see the same results.
        """
        return self._votes_to_skip > 0

    def begin_quorum(self, quorum_id: int) -> None:
        """Restart the numbering for a new quorum."""
        self.quorum_id = quorum_id
        self._count = 0

    def begin_step(self) -> None:
        """Mark the start of a step or commit scope."""
        self._count_before_step = self._count

    def begin_vote(self) -> None:
        """Count a vote that is about to be sent."""
        self._count += 1

    def record_result(self, rows: list[list[float]]) -> None:
        """Keep the result of the current vote, which has one row per cluster."""
        self._last_result = {"verdict": self.vote_id, "rows": rows}

    def skip_vote(self) -> None:
        """Count one of the votes that the peers have already failed."""
        self._votes_to_skip -= 1

    def stop_skipping(self) -> None:
        """Declare that this cluster has caught up with its peers."""
        self._votes_to_skip = 0

    def report(self) -> dict[str, Any]:
        """Return the entries about votes in this cluster's rendezvous report."""
        return {"verdict": self.vote_id, "decided": self._last_result}

    def resolve(
        self, vote_id: list[int], reports: Sequence[dict[str, Any]]
    ) -> tuple[list[list[float]] | None, bool]:
        """Decide the interrupted vote `vote_id` from all clusters' rendezvous reports, and update `is_behind`.

        Returns:
            The vote's rows, or None if no cluster received them all, and whether this cluster must repeat the vote.
        """
        quorum_id, count = vote_id
        same_quorum = [peer for peer in reports if peer["verdict"][0] == quorum_id]
        last = max(peer["verdict"][1] for peer in same_quorum)
        is_late = any("undecided" in peer for peer in same_quorum if peer["verdict"][1] < last)
        repeat = is_late and all(peer.get("undecided") for peer in same_quorum if peer["verdict"][1] == last)
        self._votes_to_skip = max(0, last - repeat - count)
        for peer in reports:
            if peer["decided"] is not None and peer["decided"]["verdict"] == vote_id:
                return peer["decided"]["rows"], False
        return None, repeat and count == last
