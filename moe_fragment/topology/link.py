"""One direction of the path between two clusters."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Annotated, Any, Literal

from pydantic import model_validator

from moe_fragment.prose import join_names
from moe_fragment.schema import FieldError, NonNegative, suggestion
from moe_fragment.topology.measurements import MeasuredLink
from moe_fragment.topology.quantities import UnitSection, duration_as, fraction_as, rate_as, yaml_names
from moe_fragment.units import fibre_delay, parse_distance, parse_duration, parse_rate

Network = Literal["distance_aware", "ethernet"]
"""Network type: ``distance_aware`` has load balancing and congestion control designed for collectives at its distance
(Spectrum-X, InfiniBand); ``ethernet`` is ordinary Ethernet.
"""


class Link(UnitSection):
    """The network path from cluster ``source`` to cluster ``target``. The reverse direction is a separate link."""

    source: str
    """Name of the sending cluster."""
    target: str
    """Name of the receiving cluster."""
    bandwidth_bytes_per_s: Annotated[float, rate_as("bandwidth")]
    """Bandwidth shared by all concurrent traffic in this direction; ``inf`` for unlimited."""
    one_way_s: Annotated[float, duration_as("one_way")]
    """One-way latency; half the round-trip time on a symmetric path."""
    jitter_s: Annotated[float, duration_as("jitter")] = 0.0
    """Variation of packet latency around ``one_way_s``."""
    loss: Annotated[float, fraction_as("loss")] = 0.0
    """Fraction of the packets that are lost, 0 to 1 (1 excluded)."""
    network: Network | None = None
    """Planner only: the network type, set when ``bandwidth`` is a nominal rate. None means that ``bandwidth`` is the
    throughput achieved in practice."""
    usd_per_gb: NonNegative | None = None
    """For the planner and `status`: egress price per 10^9 bytes; None if unspecified."""
    measured: MeasuredLink | None = None
    """Planner only: measured bandwidth and latency, as written by ``moe-fragment profile``."""

    @model_validator(mode="after")
    def _check(self) -> Link:
        if self.source == self.target:
            raise FieldError("target", f"expected two different clusters, got '{self.source}' twice")
        if not self.bandwidth_bytes_per_s > 0:
            raise FieldError("bandwidth", "expected a rate above zero")
        if not 0 <= self.one_way_s < math.inf:
            raise FieldError("one_way", "expected a finite duration of zero or more")
        if not 0 <= self.jitter_s < math.inf:
            raise FieldError("jitter", "expected a finite duration of zero or more")
        if not self.loss < 1:
            raise FieldError("loss", f"expected a packet loss rate below 100 %, got {100 * self.loss:g} %")
        if self.loss < 0:
            raise FieldError(
                "loss", f"expected a packet loss rate of at least 0 %, got {100 * self.loss:g} %"
            )
        return self


def is_for_all(entry: object) -> bool:
    """Return whether a link entry is `between: all`, the default for cluster pairs without their own entry."""
    return isinstance(entry, Mapping) and str(entry.get("between")).lower() == "all"


def read_for_all(entry: Mapping[str, Any]) -> tuple[Link, float | None]:
    """Parse a topology's `between: all` entry, which sets the default link between any two clusters.

    Return the link, with placeholder cluster names, and the egress bandwidth. The egress bandwidth limits each
    cluster's total outgoing bytes per second. It is None if not set.
    """
    form = {**entry, "between": ("one", "other")}
    egress = form.pop("egress_bandwidth", None)
    if egress is None:
        return read_entry(form)[0], None
    try:
        egress_bytes_per_s = parse_rate(egress)
    except ValueError as error:
        raise FieldError("egress_bandwidth", str(error)) from None
    if not egress_bytes_per_s > 0:
        raise FieldError("egress_bandwidth", "expected a rate above zero")
    return read_entry({"bandwidth": egress, **form})[0], egress_bytes_per_s


def read_entry(entry: object) -> tuple[Link, ...]:
    """Parse one entry of a topology's `links` list into one-way links.

    An entry with `between: [a, b]` gives two links, one in each direction. An entry with `from` and `to` gives one.
    """
    if not isinstance(entry, Mapping):
        return (Link.read(entry),)
    if "latency" in entry:
        raise FieldError(
            "latency", "is ambiguous (round trip or one way); use `rtt`, `one_way` or `distance` instead"
        )
    if unknown := sorted(map(str, entry.keys() - _FIELDS)):
        raise FieldError(unknown[0], f"unknown field{suggestion(unknown[0], _FIELDS)}")
    form = {
        field: value
        for field, value in entry.items()
        if field not in _ENDPOINT_FIELDS and field not in _DELAYS
    }
    one_way_s = _one_way(entry)
    return tuple(
        Link.read(form, source=source, target=target, one_way_s=one_way_s)
        for source, target in _directions(entry)
    )


_ENDPOINT_FIELDS = ("between", "from", "to")
_DELAYS: Mapping[str, Callable[[object], float]] = {
    "rtt": lambda text: parse_duration(text) / 2,
    "one_way": parse_duration,
    "distance": lambda text: fibre_delay(parse_distance(text)),
}
"""The fields that can specify latency, each with a parser that returns one-way seconds."""
_FIELDS = {*_ENDPOINT_FIELDS, *_DELAYS, *yaml_names(Link)} - {"source", "target"}


def _directions(entry: Mapping[str, Any]) -> tuple[tuple[Any, Any], ...]:
    between, source, target = (entry.get(field) for field in _ENDPOINT_FIELDS)
    if between is not None:
        if source is not None or target is not None:
            raise FieldError("between", "expected either `between`, or `from` and `to`, got both")
        if not isinstance(between, (list, tuple)) or len(between) != 2:
            raise FieldError("between", f"expected two clusters, such as [alpha, beta], got {between!r}")
        source, target = between
    elif source is None and target is None:
        raise FieldError(
            "between",
            "expected two clusters, such as [alpha, beta] (or the fields `from` and `to`), got nothing",
        )
    elif source is None or target is None:
        raise FieldError(
            "from" if source is None else "to",
            "required, but not given; a directed link needs both `from` and `to`",
        )
    if source == target:
        field = "to" if between is None else "between"
        raise FieldError(field, f"expected two different clusters, got '{source}' twice")
    return ((source, target),) if between is None else ((source, target), (target, source))


def _one_way(entry: Mapping[str, Any]) -> float:
    given = [field for field in _DELAYS if entry.get(field) is not None]
    if not given:
        raise FieldError(
            "rtt", "expected a round-trip time such as '30 ms' (or `one_way` or `distance`), got nothing"
        )
    if len(given) > 1:
        raise FieldError(given[1], f"expected only one of {', '.join(_DELAYS)}, got {join_names(given)}")
    try:
        return _DELAYS[given[0]](entry[given[0]])
    except ValueError as error:
        raise FieldError(given[0], str(error)) from None


def check_pairs(names: Sequence[str], pairs: Iterable[tuple[str, str, str]]) -> None:
    """Check that there is exactly one link from each cluster to every other cluster.

    `pairs` holds (field, source, target) for each link. `field` is the configuration field to name in an error.
    """
    given: dict[tuple[str, str], str] = {}
    for field, source, target in pairs:
        for name in (source, target):
            if name not in names:
                raise FieldError(field, f"unknown cluster '{name}', expected one of {', '.join(names)}")
        if (source, target) in given:
            earlier = given[source, target]
            raise FieldError(field, f"the link from '{source}' to '{target}' was given before, in {earlier}")
        given[source, target] = field
    for source in names:
        for target in names:
            if source != target and (source, target) not in given:
                raise FieldError(
                    "links",
                    f"no link from '{source}' to '{target}'. Every pair of clusters needs a link in each "
                    "direction. Add this link, or add an entry with `between: all` as the default",
                )
