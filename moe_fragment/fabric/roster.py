"""Which clusters are in the fleet, as one rank knows it."""

from __future__ import annotations


class Roster:
    """The clusters of the topology and the members of the current quorum. This class does not communicate.

    Args:
        cluster, names: the index of this rank's cluster, and the names of all clusters.
        min_clusters: the number of clusters needed to continue training. None requires all.
    """

    def __init__(self, cluster: int, names: tuple[str, ...], min_clusters: int | None = None) -> None:
        self.cluster = cluster
        self.names = names
        self.clusters = len(names)
        self.all_clusters = tuple(range(self.clusters))
        self.min_clusters = min_clusters or self.clusters
        self.present = self.all_clusters
        self.catching_up: tuple[int, ...] = ()
        self.lost_clusters: dict[str, str] = {}
        self._pending_quorum: tuple[tuple[int, ...], dict[str, str]] | None = None

    @property
    def contributing(self) -> tuple[int, ...]:
        """The members that train on data, because they are not catching up."""
        return tuple(cluster for cluster in self.present if cluster not in self.catching_up)

    @property
    def can_spare_cluster(self) -> bool:
        """Whether training can continue if one member leaves."""
        return len(self.present) > self.min_clusters

    @property
    def has_pending_quorum(self) -> bool:
        """Whether a new quorum has formed but has not taken effect yet.

        After an interrupted commit vote, this cluster keeps the old membership until it has caught up with its peers.
        """
        return self._pending_quorum is not None

    def stage_quorum(self, members: tuple[int, ...], lost_clusters: dict[str, str]) -> None:
        """Store a new quorum, which takes effect with `apply_quorum`."""
        self._pending_quorum = (members, lost_clusters)

    def apply_quorum(self) -> None:
        """Update `present` and `lost_clusters` to the membership that the clusters last agreed on."""
        if self._pending_quorum is not None:
            self.present, self.lost_clusters = self._pending_quorum
            self._pending_quorum = None
