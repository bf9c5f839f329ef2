"""The link catalogue: published round-trip times, bandwidths and egress prices between cloud regions."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import combinations
from pathlib import Path
from typing import Annotated, Any

from pydantic import Field, model_validator

from moe_fragment.planning.catalogue.rows import Entry, read_rows
from moe_fragment.schema import ConfigError, Count, Duration, FieldError, NonNegative, Rate
from moe_fragment.units import exact_duration, exact_rate

Region = Annotated[str, Field(min_length=1)]
"""A free-form region name that the catalogue and topologies share, such as `aws:us-east-1`."""
INTERNET_USD_PER_GB = 0.09
"""The typical price of egress from a large cloud to the internet, for links that the catalogue lacks."""


class RegionLink(Entry):
    """Published figures for the link between two regions.

    Values apply from the first region to the second. Each `_back` field describes the reverse direction and
    defaults to the forward value.
    """

    between: Annotated[tuple[Region, ...], Field(min_length=2, max_length=2)]
    rtt: Duration | None = None
    single_stream: Rate | None = None
    """Bytes per second of one TCP connection."""
    single_stream_back: Rate | None = None
    many_streams: Rate | None = None
    """Bytes per second of ``streams`` TCP connections together."""
    many_streams_back: Rate | None = None
    streams: Count | None = None
    """Number of TCP connections with which `many_streams` was measured."""
    nccl: Rate | None = None
    """Bytes per second of a message of 64 MB over NCCL."""
    nccl_back: Rate | None = None
    usd_per_gb: NonNegative | None = None
    """Egress price per 10^9 bytes."""
    usd_per_gb_back: NonNegative | None = None

    @model_validator(mode="after")
    def _check(self) -> RegionLink:
        if self.between[0] == self.between[1]:
            raise FieldError("between", f"expected two different regions, got '{self.between[0]}' twice")
        if self.rtt is None and self.usd_per_gb is None:
            raise FieldError(
                "rtt", "required if usd_per_gb is not given: a link needs a round-trip time or a price"
            )
        for field in ("single_stream", "many_streams", "nccl", "usd_per_gb"):
            value, back = getattr(self, field), getattr(self, f"{field}_back")
            if value is None and back is not None:
                raise FieldError(field, f"required if {field}_back is given")
            if field != "usd_per_gb" and 0 in (value, back):
                raise FieldError(field, "expected a bandwidth above zero in both directions")
        if (self.many_streams is None) != (self.streams is None):
            raise FieldError(
                "streams",
                "set both streams and many_streams, or neither. `streams` is a number of parallel TCP "
                "connections, and `many_streams` is their combined bandwidth",
            )
        return self


@dataclass(frozen=True, kw_only=True)
class PathFigures:
    """The bandwidth and egress price from one cloud region to another. Unknown values are None."""

    name: str
    """The entry's key in the catalogue."""
    row: RegionLink
    bytes_per_s: float | None
    """The multi-stream bandwidth if known, else the NCCL bandwidth, else the single-stream bandwidth."""
    usd_per_gb: float | None


def links(own: str | Path | None = None) -> dict[str, RegionLink]:
    """Load the link catalogue, extended or overridden by the `links` section of the YAML file `own`."""
    return read_rows(RegionLink, "links", own)


def find_path(rows: Mapping[str, RegionLink], source: str, target: str) -> PathFigures | None:
    """Look up the network link from region `source` to region `target` in the catalogue `rows`.

    Returns None if no entry matches. If several match, the last is used, so user entries override built-in ones.
    """
    for name, row in reversed(list(rows.items())):
        if set(row.between) != {source, target}:
            continue
        back = "_back" if row.between[0] != source else ""

        def directed(field: str, row: RegionLink = row, back: str = back) -> float | None:
            value: float | None = getattr(row, field + back)
            return getattr(row, field) if value is None else value

        rates = (directed(field) for field in ("many_streams", "nccl", "single_stream"))
        return PathFigures(
            name=name,
            row=row,
            bytes_per_s=next((rate for rate in rates if rate is not None), None),
            usd_per_gb=directed("usd_per_gb"),
        )
    return None


def topology_links(
    regions: Mapping[str, str], rows: Mapping[str, RegionLink] | None = None
) -> list[dict[str, Any]]:
    """Generate the `links` section of a topology file from the catalogue.

    The values are typical ones. Paste them into the file, where measurements can replace them later.

    Args:
        regions: maps each cluster's name to its region.
        rows: catalogue entries. Default: the built-in catalogue.

    Raises:
        ConfigError: the catalogue lacks the round-trip time or bandwidth between two of the regions.
    """
    rows = links() if rows is None else rows
    entries: list[dict[str, Any]] = []
    for one, other in combinations(regions, 2):
        for source, target in ((one, other), (other, one)):
            path = find_path(rows, regions[source], regions[target])
            if path is None or path.row.rtt is None or path.bytes_per_s is None:
                raise ConfigError(
                    "links: the planner does not know the round-trip time or bandwidth from region "
                    f"{regions[source]} to {regions[target]}; measure the link from '{source}' to '{target}' and "
                    "add it to the topology"
                )
            entry: dict[str, Any] = {
                "from": source,
                "to": target,
                "bandwidth": exact_rate(path.bytes_per_s),
                "rtt": exact_duration(path.row.rtt),
            }
            if path.usd_per_gb is not None:
                entry["usd_per_gb"] = path.usd_per_gb
            entries.append(entry)
    return entries
