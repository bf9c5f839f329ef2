"""The coordinator's records of gateways, clusters and their pending requests."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from moe_fragment.coordination.protocol import Message

_LOADING_SILENCE_S = 60.0
"""The minimum heartbeat time-out of a gateway that is loading a model or a checkpoint."""


@dataclass(eq=False)
class Gateway:
    """The coordinator's record of a connected gateway, with a callback that sends it a message."""

    cluster: str
    rail: int
    attempt: str
    address: str
    """The address at which this gateway accepts connections from other clusters."""
    send: Callable[[Message], None]
    started_at_s: float = -math.inf
    """When the gateway started, on the coordinator's `time.monotonic` clock."""
    last_seen_s: float = 0.0
    is_loading: bool = False
    has_peer_progress: bool = False
    """Whether another gateway has reported progress since this one's last heartbeat."""
    unacknowledged: deque[tuple[float, int | None]] = field(default_factory=deque)
    """When each unacknowledged request for a lease arrived, with its number, or None for a heartbeat."""

    def silence_limit_s(self, timeout_s: float) -> float:
        """Return this gateway's heartbeat timeout, which may be extended while it loads a model or checkpoint."""
        return max(timeout_s, _LOADING_SILENCE_S) if self.is_loading else timeout_s


@dataclass
class ClusterState:
    """The coordinator's record of one cluster, which is kept after the cluster is lost."""

    attempt: str = ""
    gateways: dict[int, Gateway] = field(default_factory=dict)
    rails: int = 1
    member: bool = False
    """Whether the cluster belongs to the current quorum."""
    is_first_connection: bool = False
    """Whether this attempt has never been connected to an earlier coordinator."""
    lost_at_s: float | None = None
    """When one of the cluster's gateways disconnected; None while all are connected."""
    reason: str = "it has not joined"
    evictions: int = 0
    """How many times the cluster has been evicted for being unreachable."""
    rejoin_at_s: float = 0.0
    """The earliest time at which the cluster may rejoin after an eviction."""
    loss_announced: bool = False
    """Whether the other clusters have been notified that this cluster is lost."""
    silence_announced: bool = False
    """Whether they have also been told to stop waiting for its messages."""
    has_left: bool = False
    """Whether this attempt has said that it leaves, in which case it closes its links itself."""
    last_gather: Message = field(default_factory=dict)
    """The reply to this attempt's latest complete all-gather, in case it is lost with the connection."""


@dataclass
class Request:
    """A gateway's request that is awaiting the coordinator's reply."""

    gateway: Gateway
    number: int
    expires_at_s: float
    timeout_s: float = 0.0
    """How long this request may wait for a reply. The timeout restarts whenever another gateway reports progress."""


@dataclass
class AllGather:
    """The state of one all-gather of small values through the coordinator."""

    among: frozenset[str]
    """The names of the participating clusters."""
    kept: bool = False
    """Whether the result is kept for clusters that join later."""
    least: int = 0
    """The minimum number of clusters needed to complete the all-gather after a timeout; 0 requires all."""
    spares: set[str] = field(default_factory=set)
    """The optional participants, which are awaited only briefly."""
    required_ready_at_s: float = math.inf
    """When the last required participant submitted its value, which starts the short wait for optional ones."""
    submitted: dict[str, Any] = field(default_factory=dict)
    requests: dict[str, Request] = field(default_factory=dict)


@dataclass
class RendezvousRequest:
    """A cluster's request to take part in the next rendezvous.

    The rendezvous decides which clusters train together from then on.
    """

    value: Any
    request: Request
    joins: bool = False
    """Whether the cluster is asking to be admitted to a running fleet."""
    welcomes: bool = False
    """Whether the cluster agrees to admit waiting clusters at this rendezvous."""
    least: int = 1
    """The minimum number of clusters that the quorum must have."""
    misses: frozenset[str] = frozenset()
    """The peers that the cluster could not reach after the last rendezvous."""
    gives_up: bool = False
    """Whether the cluster failed to open its links after the last rendezvous. May be True even if `misses` is empty."""
    announced: bool = False
    """Whether the members have been notified that this cluster is waiting to join."""
    received_at_s: float = 0.0
