"""Paths between regions and providers: published round trips, rates and prices, for links that nobody measured."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import combinations
from pathlib import Path
from typing import Annotated, Any

from pydantic import Field, model_validator

from moe_fragment.planning.catalogue.rows import read_rows
from moe_fragment.schema import ConfigError, Count, Duration, FieldError, NonNegative, Rate, Section
from moe_fragment.units import exact_duration, exact_rate

Region = Annotated[str, Field(min_length=1)]
"""Free text that rows and topologies share, such as ``aws:us-east-1``."""


class RegionLink(Section):
    """What is known between two regions. Rates are one direction; the way back is alike where it is not given."""

    between: Annotated[tuple[Region, ...], Field(min_length=2, max_length=2)]
    """The two regions; the first sends in the fields without ``_back``."""
    rtt: Duration | None = None
    """Round trip."""
    single_stream: Rate | None = None
    """Bytes per second of one TCP connection."""
    single_stream_back: Rate | None = None
    """``single_stream`` from the second region to the first."""
    many_streams: Rate | None = None
    """Bytes per second of ``streams`` TCP connections together."""
    many_streams_back: Rate | None = None
    """``many_streams`` from the second region to the first."""
    streams: Count | None = None
    """Connections of ``many_streams``."""
    nccl: Rate | None = None
    """Bytes per second of a message of 64 MB over NCCL."""
    nccl_back: Rate | None = None
    """``nccl`` from the second region to the first."""
    usd_per_gb: NonNegative | None = None
    """Price of 10^9 bytes that leave the first region for the second."""
    usd_per_gb_back: NonNegative | None = None
    """``usd_per_gb`` from the second region to the first."""
    source: str = Field(min_length=1)
    """Where the figures are from."""
    as_of: str = Field(pattern=r"^\d{4}-\d{2}(-\d{2})?$")
    """When the newest of them was collected."""
    note: str = ""
    """A trap in the figures."""

    @model_validator(mode="after")
    def _check(self) -> RegionLink:
        if self.between[0] == self.between[1]:
            raise FieldError("between", f"expected two different regions, got '{self.between[0]}' twice")
        if self.rtt is None and self.usd_per_gb is None:
            raise FieldError("rtt", "expected it or usd_per_gb, got neither")
        for field in ("single_stream", "many_streams", "nccl", "usd_per_gb"):
            value, back = getattr(self, field), getattr(self, f"{field}_back")
            if value is None and back is not None:
                raise FieldError(field, f"expected it beside {field}_back")
            if field != "usd_per_gb" and 0 in (value, back):
                raise FieldError(field, "expected rates above zero")
        if (self.many_streams is None) != (self.streams is None):
            raise FieldError("streams", "expected it beside many_streams, and only there")
        return self


@dataclass(frozen=True, kw_only=True)
class PathFigures:
    """One direction of a row: what the first of two regions sends to the second. None where nobody knows."""

    name: str
    """Name of the row."""
    row: RegionLink
    """The row itself, with source and date."""
    bytes_per_s: float | None
    """The best rate known: of many streams, else NCCL's, else of one stream."""
    usd_per_gb: float | None
    """Price of 10^9 bytes."""


def links(own: str | Path | None = None) -> dict[str, RegionLink]:
    """The catalogue by name, with the rows of a person's own file added (they win).

    Args:
        own: YAML file with one field, ``links``.

    Raises:
        ConfigError: a file or row that cannot be used; names file, row and field.
    """
    return read_rows(RegionLink, "links", own)


def find_path(rows: Mapping[str, RegionLink], source: str, target: str) -> PathFigures | None:
    """What is known from region ``source`` to region ``target``; None if no row is about the two.

    A row that stands later wins, so that a person's own rows do.
    """
    for name, row in reversed(list(rows.items())):
        if set(row.between) != {source, target}:
            continue
        back = "_back" if row.between[0] != source else ""

        def there(field: str, row: RegionLink = row, back: str = back) -> float | None:
            value: float | None = getattr(row, field + back)
            return getattr(row, field) if value is None else value

        rates = (there(field) for field in ("many_streams", "nccl", "single_stream"))
        return PathFigures(
            name=name,
            row=row,
            bytes_per_s=next((rate for rate in rates if rate is not None), None),
            usd_per_gb=there("usd_per_gb"),
        )
    return None


def topology_links(
    regions: Mapping[str, str], rows: Mapping[str, RegionLink] | None = None
) -> list[dict[str, Any]]:
    """The ``links`` section of a topology, in its YAML form, for clusters in regions that the catalogue knows.

    Typical figures to start from: they belong into the file, where they can be seen and replaced by measured ones.

    Args:
        regions: by name of the cluster.
        rows: of the catalogue; default those that ship.

    Raises:
        ConfigError: no row has round trip and rate between two of the regions.
    """
    rows = links() if rows is None else rows
    entries: list[dict[str, Any]] = []
    for one, other in combinations(regions, 2):
        for source, target in ((one, other), (other, one)):
            found = find_path(rows, regions[source], regions[target])
            if found is None or found.row.rtt is None or found.bytes_per_s is None:
                raise ConfigError(
                    f"links: expected round trip and rate from {regions[source]} to {regions[target]} in the "
                    f"catalogue, found none, measure the link from '{source}' to '{target}'"
                )
            entry: dict[str, Any] = {
                "from": source,
                "to": target,
                "bandwidth": exact_rate(found.bytes_per_s),
                "rtt": exact_duration(found.row.rtt),
            }
            if found.usd_per_gb is not None:
                entry["usd_per_gb"] = found.usd_per_gb
            entries.append(entry)
    return entries
