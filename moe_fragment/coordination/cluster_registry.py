"""The coordinator's knowledge of which gateways are connected, and which clusters are lost. It does no networking."""

from __future__ import annotations

from collections.abc import Callable, Collection

from moe_fragment.coordination.protocol import Message
from moe_fragment.coordination.records import ClusterState, Gateway


class ClusterRegistry:
    """Tracks the connections of all clusters. A cluster is lost once a gateway has been away for `grace_s` seconds."""

    def __init__(self, now: Callable[[], float], grace_s: float) -> None:
        self._now = now
        self._grace_s = grace_s
        self._states: dict[str, ClusterState] = {}
        self._dismissed: dict[str, str] = {}
        """The reason for each dismissal, by attempt."""
        self._replaced: set[str] = set()
        """The members of the quorum whose replacement by a new attempt has yet to be announced."""

    @property
    def is_training(self) -> bool:
        """Whether the fleet has started and at least one member is still connected."""
        return any(state.member and state.lost_at_s is None for state in self._states.values())

    @property
    def member_gateways(self) -> list[Gateway]:
        """The connected gateways of the clusters that are training."""
        members = [state for state in self._states.values() if state.member and state.lost_at_s is None]
        return [gateway for state in members for gateway in state.gateways.values()]

    @property
    def gateways(self) -> list[Gateway]:
        """The connected gateways."""
        return [gateway for state in self._states.values() for gateway in state.gateways.values()]

    @property
    def addresses(self) -> frozenset[str]:
        """The listener addresses of all connected gateways."""
        return frozenset(gateway.address for gateway in self.gateways)

    def other_attempt(self, cluster: str, attempt: str) -> Gateway | None:
        """Return a gateway that is still connected from another launch of `cluster`, or None.

        `attempt` is the ID of the launch that is now connecting.
        """
        state = self._states.get(cluster)
        if state is None or state.attempt == attempt:
            return None
        return next(iter(state.gateways.values()), None)

    def _is_connected(self, gateway: Gateway) -> bool:
        state = self._states.get(gateway.cluster)
        return state is not None and state.gateways.get(gateway.rail) is gateway

    def disconnect(
        self, gateway: Gateway, reason: str, *, permanent: bool = False, has_left: bool = False
    ) -> None:
        """Record that a gateway disconnected. If `permanent`, its cluster is lost without a grace period."""
        if not self._is_connected(gateway):
            return  # the gateway has already reconnected
        state = self._states[gateway.cluster]
        del state.gateways[gateway.rail]
        state.has_left |= has_left
        if state.lost_at_s is None or permanent:
            state.lost_at_s = self._now() - (self._grace_s if permanent else 0.0)
            state.reason = reason

    def silent(self, timeout_s: float) -> list[Gateway]:
        """Return the gateways that have sent no heartbeat for `timeout_s` seconds.

        A gateway that is loading a model or checkpoint may be allowed more time.
        """
        now_s = self._now()
        return [
            gateway
            for gateway in self.gateways
            if now_s - gateway.last_seen_s > gateway.silence_limit_s(timeout_s)
        ]

    def reset_heartbeats(self) -> None:
        """Restart all heartbeat timeouts. Used when the coordinator process itself was stalled."""
        for gateway in self.gateways:
            gateway.last_seen_s = self._now()

    def _lost_clusters(self) -> dict[str, str]:
        """Return the disconnected clusters whose grace period has expired, each with the reason."""
        latest = self._now() - self._grace_s
        return {
            cluster: state.reason
            for cluster, state in self._states.items()
            if state.lost_at_s is not None and state.lost_at_s <= latest
        }

    def _restarted_clusters(self) -> dict[str, str]:
        """Return the clusters whose current attempt is outside the training fleet, each with the reason."""
        outside = [cluster for cluster, state in self._states.items() if not state.member]
        return dict.fromkeys(outside if self.is_training else (), "it has restarted")

    def broadcast(self, cluster: str, message: Message) -> None:
        """Send `message` to the gateways of every cluster except `cluster` and those that are dismissed."""
        for name, state in self._states.items():
            if name != cluster and state.attempt not in self._dismissed:
                for gateway in state.gateways.values():
                    gateway.send(message)

    def dismissal(self, gateway: Gateway) -> str:
        """Return why the attempt of `gateway` was dismissed, or an empty string if it was not."""
        return self._dismissed.get(gateway.attempt, "")

    def _dismiss(self, cluster: str, reason: str) -> None:
        """End the current attempt of `cluster`, and ignore its further requests."""
        state = self._states[cluster]
        if state.attempt:
            self._dismissed[state.attempt] = reason
        for gateway in state.gateways.values():
            gateway.send({"refused": reason})

    def _repeat_announcements(self, members: Collection[str]) -> None:
        """Announce again which of the quorum's `members` are gone, for a gateway that was disconnected."""
        for name in self._states.keys() & members:
            self._states[name].loss_announced = False
            self._states[name].silence_announced = False
            if not self._states[name].member:
                self._replaced.add(name)

    def _announce_losses(self, gone: dict[str, str], quorum_id: int) -> None:
        """Notify the fleet of the clusters that are newly lost or replaced."""
        # Over an object store, no closed connection tells the peers that the earlier attempt has ended.
        for name in sorted(self._replaced):
            self.broadcast(
                name, {"absent": name, "why": "it has restarted", "meeting": quorum_id, "silent": True}
            )
        self._replaced.clear()
        for name, reason in gone.items():
            state = self._states[name]
            is_silent = self._is_silent(state)
            if not state.loss_announced or (is_silent and not state.silence_announced):
                state.loss_announced = True
                state.silence_announced = is_silent
                self.broadcast(
                    name, {"absent": name, "why": reason, "meeting": quorum_id, "silent": is_silent}
                )

    def _is_silent(self, state: ClusterState) -> bool:
        """Return whether peers on an object store should stop waiting for the messages of a lost cluster.

        A disconnected member gets two grace periods, which on an object store equal the heartbeat timeout.
        """
        if not state.attempt:
            return True
        is_overdue = state.lost_at_s is not None and self._now() - state.lost_at_s >= 2 * self._grace_s
        return state.member and is_overdue and not state.has_left
