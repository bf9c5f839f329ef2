"""How far a cluster is in its run and in its data."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass
class Position:
    """How far a cluster is."""

    step: int = 0
    """Steps that are done."""
    consumed: int = 0
    """Sequences that it has taken from its data."""
    consumed_by: dict[str, int] = field(default_factory=dict)
    """The same of every cluster, as far as it is known here."""
    merged_by: dict[str, int] = field(default_factory=dict)
    """`consumed_by` as of the last time that all trunks came together: what is in them holds for good."""

    paces: dict[str, float] = field(default_factory=dict)
    """Seconds that each cluster computes for a sequence, from which shares of the batch follow; see `BatchBalancer`."""

    prices: dict[str, float] = field(default_factory=dict)
    """What trips between two clusters have to be worth, by their names; see `Budget`."""
    debts: dict[str, float] = field(default_factory=dict)
    """What their tokens have taken too much so far, in budgets of a step."""

    def read_by(self, cluster: str, *, share: int, own_share: int) -> int:
        """What another cluster has taken; if nobody has counted it, as far in its data as this one is in its own.

        Args:
            cluster: its name.
            share: of its sequences in a step.
            own_share: the same of this cluster.
        """
        if cluster in self.consumed_by:
            return self.consumed_by[cluster]
        return self.consumed * share // own_share if own_share else self.step * share
