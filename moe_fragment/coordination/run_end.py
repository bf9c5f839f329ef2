"""The coordinator's memory of a finished run, for the clusters that have missed its end."""

from __future__ import annotations

from moe_fragment.coordination.protocol import Message


class RunEnd:
    """Remembers the end of a run until a fleet starts again."""

    def __init__(self) -> None:
        self._announcement: Message | None = None
        self._quorum_id = 0

    def answer(self, message: Message, quorum_id: int) -> int | None:
        """Record an announcement, or return the final step to a cluster that asks with the same settings."""
        if "finished" in message:
            self._announcement = message
            self._quorum_id = quorum_id
            return None
        end = self._announcement
        if end is None or end["finished"] != message["has_finished"] or quorum_id != self._quorum_id:
            return None
        if message["cluster"] not in end["absent"]:  # a cluster that has finished is starting again
            self._announcement = None
            return None
        return int(end["step"])
