"""Who gives what to clusters that do not have all that they are to hold; nothing is sent here.

What a cluster has of the very step goes first, its own before that of others; then what is older: the last checkpoint
of whoever has been lost for a while, or a copy that another cluster keeps.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from moe_fragment.fabric import FleetError


@dataclass(frozen=True)
class Parcel:
    """What one cluster gives to another, or to itself."""

    receiver: int
    donor: int
    names: list[str]
    """Canonical."""
    step: int
    copy_of: str | None = None
    """The cluster whose experts these are, if they come from a copy that the donor keeps."""
    first: bool = False
    """Whether it carries the manifest, the buffers and the trunk. With a frozen trunk, `names` may be empty."""


@dataclass(frozen=True)
class Contents:
    """What is in a checkpoint."""

    step: int
    names: frozenset[str]


@dataclass(frozen=True)
class Stock:
    """What a cluster needs and has."""

    needs: Sequence[str]
    """Canonical names that it is to hold."""
    has: Contents | None
    """What it has saved itself."""
    keeps: Mapping[str, Contents]
    """Copies of others' experts, by cluster."""

    def to_json(self) -> dict[str, Any]:
        """For the other clusters."""

        def plain(contents: Contents | None) -> list[Any] | None:
            return [contents.step, sorted(contents.names)] if contents is not None else None

        keeps = {name: plain(contents) for name, contents in self.keeps.items()}
        return {"needs": list(self.needs), "has": plain(self.has), "keeps": keeps}

    @staticmethod
    def from_json(data: Mapping[str, Any]) -> Stock:
        """Inverse of `to_json`."""

        def read(said: Any) -> Contents:
            return Contents(said[0], frozenset(said[1]))

        has = read(data["has"]) if data["has"] is not None else None
        return Stock(data["needs"], has, {name: read(said) for name, said in data["keeps"].items()})


def parcels_for(
    receivers: Sequence[int],
    stocks: Mapping[int, Stock],
    step: int,
    clusters: Sequence[str],
    *,
    chain: bool = False,
) -> list[Parcel]:
    """All that is to be given. The first cluster after a receiver gives all it has, so that receivers spread over
    donors.

    Args:
        receivers: indices of the clusters that lack something.
        stocks: of the clusters that are here.
        step: that all go on from.
        clusters: names.
        chain: whether the clusters form a chain, where the manifest comes with the layers.

    Raises:
        FleetError: nobody has something that a receiver needs.
    """
    parcels = []
    for receiver in receivers:
        missing = set(stocks[receiver].needs)
        first = True
        for donor, contents, copy_of in _sources(receiver, stocks, step, clusters):
            given = sorted(missing & contents.names)
            # Data positions and sync state must be current, even if the donor has none of the parameters.
            if given or (first and not chain and contents.step == step and copy_of is None):
                parcels.append(Parcel(receiver, donor, given, contents.step, copy_of, first))
                missing.difference_update(given)
                first = False
        if missing:
            raise FleetError(
                f"cluster {clusters[receiver]} has no checkpoint, and {len(missing)} of its parameters are on no other "
                f"cluster (the first is {min(missing)}): put its run directory back or, if it never saved anything, "
                f"choose another name for the run; experts survive the loss of a disk where another cluster has a copy "
                f"(fabric.copy_share, placement.policy)"
            )
    return parcels


def _sources(
    receiver: int, stocks: Mapping[int, Stock], step: int, clusters: Sequence[str]
) -> Iterator[tuple[int, Contents, str | None]]:
    """Donor, what it has, and whose copy it is; the best first."""
    older: list[tuple[int, Contents, str | None]] = []
    for donor in ((receiver + distance) % len(clusters) for distance in range(len(clusters))):
        if donor not in stocks:
            continue
        has = stocks[donor].has
        if has is not None and has.step == step:
            yield donor, has, None
        elif has is not None:
            older.append((donor, has, None))
        older += [(donor, contents, name) for name, contents in stocks[donor].keeps.items()]
    yield from sorted(older, key=lambda source: -source[1].step)  # of two that are as old its own
