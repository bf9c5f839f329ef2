"""Plans which cluster sends which parameters to a cluster whose checkpoint is missing or incomplete.

Checkpoints of the current step are preferred, the receiver's own first. Older checkpoints and expert backups follow.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from moe_fragment.fabric import FleetError


@dataclass(frozen=True)
class Donation:
    """A set of parameters that a donor sends to a receiver. The two may be the same cluster."""

    receiver: int
    donor: int
    names: list[str]
    step: int
    backup_of: str | None = None
    """The cluster that owned these experts, if they come from a backup that the donor stores."""
    first: bool = False
    """Whether this transfer carries the manifest, buffers and trunk. With a frozen trunk, `names` may be empty."""


@dataclass(frozen=True)
class Contents:
    """The step of a checkpoint and the names of its parameters."""

    step: int
    names: frozenset[str]


@dataclass(frozen=True)
class Inventory:
    """The parameters that a cluster needs and the checkpoints that it can offer."""

    needs: Sequence[str]
    """The names of all parameters that the placement assigns to this cluster."""
    has: Contents | None
    """The contents of this cluster's own checkpoint, if it has one."""
    keeps: Mapping[str, Contents]
    """The expert backups that this cluster stores, by the name of their owner."""

    def to_json(self) -> dict[str, Any]:
        """Serialize the inventory for the other clusters."""

        def plain(contents: Contents | None) -> list[Any] | None:
            return [contents.step, sorted(contents.names)] if contents is not None else None

        keeps = {name: plain(contents) for name, contents in self.keeps.items()}
        return {"needs": list(self.needs), "has": plain(self.has), "keeps": keeps}

    @staticmethod
    def from_json(data: Mapping[str, Any]) -> Inventory:
        """Deserialize an inventory received from another cluster."""

        def read(entry: Any) -> Contents:
            return Contents(entry[0], frozenset(entry[1]))

        has = read(data["has"]) if data["has"] is not None else None
        return Inventory(data["needs"], has, {name: read(entry) for name, entry in data["keeps"].items()})


def plan_donations(
    receivers: Sequence[int],
    inventories: Mapping[int, Inventory],
    step: int,
    clusters: Sequence[str],
    *,
    chain: bool = False,
) -> list[Donation]:
    """Choose a donor for every parameter that the `receivers` need in order to continue from `step`.

    Each receiver prefers the next cluster in ring order, which spreads the load over donors. `chain` marks a
    cross-cluster pipeline, where the manifest comes with the layers.

    Raises:
        FleetError: no present cluster has a parameter that a receiver needs.
    """
    donations = []
    for receiver in receivers:
        missing = set(inventories[receiver].needs)
        first = True
        for donor, contents, backup_of in _sources(receiver, inventories, step, clusters):
            available = sorted(missing & contents.names)
            # Data positions and sync state must be current, even if the donor has none of the parameters.
            if available or (first and not chain and contents.step == step and backup_of is None):
                donations.append(Donation(receiver, donor, available, contents.step, backup_of, first))
                missing.difference_update(available)
                first = False
        if missing:
            raise FleetError(
                f"cluster {clusters[receiver]} has no checkpoint, and {len(missing)} of its parameters are on no other "
                f"cluster (the first is {min(missing)}): put its run directory back or, if it never saved anything, "
                f"choose another name for the run; experts survive the loss of a disk where another cluster has a copy "
                f"(fabric.copy_share, placement.policy)"
            )
    return donations


def _sources(
    receiver: int, inventories: Mapping[int, Inventory], step: int, clusters: Sequence[str]
) -> Iterator[tuple[int, Contents, str | None]]:
    """Yield (donor, contents, owner if it is a backup) for every source, in order of preference."""
    older: list[tuple[int, Contents, str | None]] = []
    for donor in ((receiver + distance) % len(clusters) for distance in range(len(clusters))):
        if donor not in inventories:
            continue
        has = inventories[donor].has
        if has is not None and has.step == step:
            yield donor, has, None
        elif has is not None:
            older.append((donor, has, None))
        older += [(donor, contents, name) for name, contents in inventories[donor].keeps.items()]
    yield from sorted(older, key=lambda source: -source[1].step)  # ties go to the receiver's own checkpoint
