"""The training progress that is saved with a checkpoint."""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from typing import Any


@dataclass
class Progress:
    """A cluster's step count, data positions and load-balancing state."""

    step: int = 0
    """The number of completed training steps."""
    consumed: int = 0
    """This cluster's data position: the number of sequences that it has consumed."""
    consumed_by: dict[str, int] = field(default_factory=dict)
    """The last known data position of every cluster, by name."""
    merged_by: dict[str, int] = field(default_factory=dict)
    """Each cluster's count of consumed sequences at the last sync."""
    paces: dict[str, float] = field(default_factory=dict)
    """Each cluster's measured compute time per sequence in seconds, used for batch balancing."""
    prices: dict[str, float] = field(default_factory=dict)
    """Per cluster pair, the score below which token dispatches are dropped to stay within the traffic budget."""
    debts: dict[str, float] = field(default_factory=dict)
    """Accumulated traffic above the token-dispatch budget per cluster pair, in units of one step's budget."""
    topology_changes: list[dict[str, Any]] = field(default_factory=list)
    """The changes of the cluster list, oldest first. Each has its `step`, the lists `before` and `after`, the clusters
    whose checkpoint it replaced (`replaced_on`), the data `positions` of all present and former clusters, and the
    `data_split` that applied until then."""
    data_state: dict[str, Any] = field(default_factory=dict)
    """Which samples the weights were trained on, as the JSON of a `DataState`."""
    validation: dict[str, Any] = field(default_factory=dict)
    """The best evaluation so far and the state of early stopping, as the JSON of a `ValidationRecord`."""
    milestones: list[int] = field(default_factory=list)
    """The saved steps that `train.keep_milestones` retains, oldest first."""
    recent_steps: dict[str, Any] = field(default_factory=dict)
    """The history of the `SpikeCheck`."""
    first_saved_steps: dict[str, list[int]] = field(default_factory=dict)
    """Per cluster, the first saved steps in which it took part. They show that its experts were trained."""

    @property
    def last_step(self) -> int:
        """The step at which the run ends. A run by epochs gets longer if a cluster is absent."""
        return int(self.data_state.get("last_step", 0))

    def is_at_end(self) -> bool:
        """Return whether the run's last step has been trained."""
        return 0 < self.last_step <= self.step

    @property
    def full_steps(self) -> int:
        """The data read so far, in full batches. It equals `step`, unless failures have lengthened the run."""
        return int(self.data_state.get("full_steps", self.step))

    def restore(self, saved: Progress) -> None:
        """Take over all values of `saved` in place, so that every holder of this object sees a resume or rollback."""
        for entry in fields(self):
            setattr(self, entry.name, getattr(saved, entry.name))

    def position_of(self, cluster: str, *, share: int, own_share: int) -> int:
        """Return how many training sequences `cluster` has consumed.

        If no count was recorded, estimate it by scaling the local cluster's count by `share / own_share`. `share` is
        the number of sequences per step on `cluster`, and `own_share` is that number on the local cluster.
        """
        if cluster in self.consumed_by:
            return self.consumed_by[cluster]
        return self.consumed * share // own_share if own_share else self.step * share
