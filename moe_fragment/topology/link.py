"""One direction of the path between two clusters."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Annotated, Any, Literal

from pydantic import model_validator

from moe_fragment.schema import FieldError, NonNegative, suggestion
from moe_fragment.topology.measurements import MeasuredLink
from moe_fragment.topology.quantities import Form, duration_as, fraction_as, rate_as, written_names
from moe_fragment.units import fibre_delay, parse_distance, parse_duration, parse_rate

Network = Literal["distance_aware", "ethernet"]
"""What balances load and limits congestion: a network made for collectives at its distance (Spectrum-X, InfiniBand),
or ordinary Ethernet."""


class Link(Form):
    """What ``source`` can send to ``target``. The way back is a link of its own."""

    source: str
    """Name of the sending cluster."""
    target: str
    """Name of the receiving cluster."""
    bandwidth_bytes_per_s: Annotated[float, rate_as("bandwidth")]
    """Shared by all that travels this way at the same time; ``inf`` for a link that is never the limit."""
    one_way_s: Annotated[float, duration_as("one_way")]
    """Delay of the first byte, one way; half the round trip that ping shows, if both ways are alike."""
    jitter_s: Annotated[float, duration_as("jitter")] = 0.0
    """How far the delay of single packets strays from ``one_way_s``."""
    loss: Annotated[float, fraction_as("loss")] = 0.0
    """Fraction of the packets that are lost, 0 to 1 (1 excluded)."""
    network: Network | None = None
    """For plans: kind of network whose nominal rate ``bandwidth`` is; None if it is what is really reached."""
    usd_per_gb: NonNegative | None = None
    """For plans: price of 10^9 bytes that leave this way; None where nobody said."""
    measured: MeasuredLink | None = None
    """For plans: what was measured; None where nobody did."""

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
            raise FieldError("loss", "expected less than 100 %")
        if self.loss < 0:
            raise FieldError("loss", "expected at least 0 %")
        return self


def is_for_all(entry: object) -> bool:
    """Whether an entry of a topology says `between: all`, and stands for every link that has none of its own."""
    return isinstance(entry, Mapping) and str(entry.get("between")).lower() == "all"


def read_for_all(entry: Mapping[str, Any]) -> tuple[Link, float | None]:
    """What `between: all` says: a link between made-up clusters, and the bytes per second out of each cluster.

    Raises:
        FieldError: as `read_entry`.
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
    """The links that an entry of a topology says: both ways for `between`, one for `from` and `to`.

    Raises:
        FieldError: it says none.
    """
    if not isinstance(entry, Mapping):
        return (Link.read(entry),)
    if "latency" in entry:
        raise FieldError(
            "latency", "does not say round trip or one way, expected rtt, one_way or distance instead"
        )
    if unknown := sorted(map(str, entry.keys() - _FIELDS)):
        raise FieldError(unknown[0], f"unknown field{suggestion(unknown[0], _FIELDS)}")
    form = {field: value for field, value in entry.items() if field not in _PLACES and field not in _DELAYS}
    one_way_s = _one_way(entry)
    return tuple(
        Link.read(form, source=source, target=target, one_way_s=one_way_s)
        for source, target in _directions(entry)
    )


_PLACES = ("between", "from", "to")
_DELAYS: Mapping[str, Callable[[object], float]] = {
    "rtt": lambda text: parse_duration(text) / 2,
    "one_way": parse_duration,
    "distance": lambda text: fibre_delay(parse_distance(text)),
}
"""Ways to write a delay, with the seconds one way."""
_FIELDS = {*_PLACES, *_DELAYS, *written_names(Link)} - {"source", "target"}


def _directions(entry: Mapping[str, Any]) -> tuple[tuple[Any, Any], ...]:
    between, source, target = (entry.get(field) for field in _PLACES)
    if between is not None:
        if source is not None or target is not None:
            raise FieldError("between", "expected either between, or from and to, got both")
        if not isinstance(between, (list, tuple)) or len(between) != 2:
            got = len(between) if isinstance(between, (list, tuple)) else repr(between)
            raise FieldError("between", f"expected two clusters, such as [alpha, beta], got {got}")
        source, target = between
    elif source is None and target is None:
        raise FieldError(
            "between", "expected two clusters, such as [alpha, beta] (or from and to), got nothing"
        )
    elif source is None or target is None:
        raise FieldError("from" if source is None else "to", "required, but not given")
    if source == target:
        field = "to" if between is None else "between"
        raise FieldError(field, f"expected two different clusters, got '{source}' twice")
    return ((source, target),) if between is None else ((source, target), (target, source))


def _one_way(entry: Mapping[str, Any]) -> float:
    given = [field for field in _DELAYS if entry.get(field) is not None]
    if not given:
        raise FieldError("rtt", "expected a round trip such as '30 ms' (or one_way or distance), got nothing")
    if len(given) > 1:
        raise FieldError(given[1], f"expected only one of {', '.join(_DELAYS)}, got {' and '.join(given)}")
    try:
        return _DELAYS[given[0]](entry[given[0]])
    except ValueError as error:
        raise FieldError(given[0], str(error)) from None


def check_pairs(names: Sequence[str], pairs: Iterable[tuple[str, str, str]]) -> None:
    """Every ordered pair of clusters has exactly one link.

    Args:
        names: the clusters.
        pairs: (field to blame, source, target) of every link.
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
                    "links", f"no link from '{source}' to '{target}', every pair needs one each way"
                )
