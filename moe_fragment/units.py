"""Parses and formats quantities with units, such as `5 Gbit/s`.

Each `parse_*` function returns a fixed unit: bytes, bytes per second, seconds, kilometres or a fraction. A bare
number is rejected, because `bandwidth: 5` could mean bits or bytes. Units are case-insensitive, except that `b` is
never read as `B`. Write bits as `bit` or `bps` and bytes as `B`; the ambiguous `Gb` is rejected. `MB` is 10^6 bytes
and `MiB` is 2^20. Money, FLOPs and dates are not handled here.
"""

from __future__ import annotations

import difflib
import functools
import itertools
import math
import re
from decimal import Decimal, DecimalException
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence


class UnitError(ValueError):
    """Raised when a quantity has an invalid number, or a missing or wrong unit."""


_BYTE, _SECOND, _KM, _FRACTION_OF_ONE = (1, 0, 0, 0), (0, 1, 0, 0), (0, 0, 1, 0), (0, 0, 0, 1)
"""The base dimensions, as exponents of (information, time, length, fraction)."""
_Dimension = tuple[int, int, int, int]

# Decimal keeps "0.1 %" and "1.1 GB" exact until the one final rounding to float or int.
_THOUSANDS = {prefix: Decimal(1000) ** power for power, prefix in enumerate(("", *"kMGTP"))}
_UNITS: dict[str, tuple[Decimal, _Dimension]] = {
    **{name: (Decimal(size), _BYTE) for name, size in (("byte", "1"), ("bytes", "1"), ("bits", "0.125"))},
    **{f"{prefix}B": (size, _BYTE) for prefix, size in _THOUSANDS.items()},
    **{f"{prefix}bit": (size / 8, _BYTE) for prefix, size in _THOUSANDS.items()},
    **{f"{prefix}iB": (Decimal(1024**power), _BYTE) for power, prefix in enumerate("KMGTP", start=1)},
    **{f"{prefix}ibit": (Decimal(1024**power) / 8, _BYTE) for power, prefix in enumerate("KMGTP", start=1)},
    **{f"{prefix}bps": (size / 8, (1, -1, 0, 0)) for prefix, size in _THOUSANDS.items()},
    **{
        name: (Decimal(seconds), _SECOND)
        for names, seconds in (
            ("ns", "1e-9"),
            ("us", "1e-6"),
            ("ms", "1e-3"),
            ("s sec second seconds", "1"),
            ("min minute minutes", "60"),
            ("h hour hours", "3600"),
            ("d day days", "86400"),
        )
        for name in names.split()
    },
    "km": (Decimal(1), _KM),
    "m": (Decimal("1e-3"), _KM),
    "fraction": (Decimal(1), _FRACTION_OF_ONE),
    "percent": (Decimal("0.01"), _FRACTION_OF_ONE),
    "%": (Decimal("0.01"), _FRACTION_OF_ONE),
}
"""Maps each accepted unit name to its dimension and its size in the base unit (bytes, seconds, km or fraction)."""
_UNITS_BY_LOWER_CASE = {name.lower(): name for name in _UNITS}

_SIZE, _RATE = "a size", "a rate"
_DURATION, _DISTANCE, _FRACTION = "a duration", "a distance", "a percentage"
_KINDS: dict[_Dimension, str] = {
    _BYTE: _SIZE,
    (1, -1, 0, 0): _RATE,
    _SECOND: _DURATION,
    _KM: _DISTANCE,
    _FRACTION_OF_ONE: _FRACTION,
}
_EXAMPLES = {_SIZE: "512 MiB", _RATE: "5 Gbit/s", _DURATION: "30 ms", _DISTANCE: "80 km", _FRACTION: "0.1 %"}

_QUANTITY = re.compile(
    r"\s*(?P<number>[+-]?(?:(?:\d[\d_]*(?:\.\d*)?|\.\d+)(?:[eE][+-]?\d+)?|nan|inf(?:inity)?))"
    r"(?:\s*(?P<unit>%|[A-Za-z]+(?:\s*/\s*[A-Za-z]+)?))?\s*"
)
_AMBIGUOUS = re.compile(r"(?P<prefix>[kmgtp]?)b(?P<per>/s)?", re.IGNORECASE)


def parse_rate(text: object) -> float:
    """Parse a one-way rate such as `5 Gbit/s` or `1 GiB/s` into bytes per second. `unlimited` gives infinity."""
    if isinstance(text, str) and text.strip().lower() == "unlimited":
        return math.inf
    return float(_parse(text, _RATE))


def parse_duration(text: object) -> float:
    """Parse a duration such as `30 ms` or `2 min` into seconds."""
    return float(_parse(text, _DURATION))


def parse_size(text: object) -> int:
    """Parse a size such as `512 MiB` or `64 kbit`, rounded to the nearest byte."""
    return int(_parse(text, _SIZE).to_integral_value())


def parse_distance(text: object) -> float:
    """Parse a distance such as `80 km` into kilometres."""
    return float(_parse(text, _DISTANCE))


def parse_fraction(text: object) -> float:
    """Parse a percentage such as `0.1 %` into a fraction from 0 to 1."""
    value = _parse(text, _FRACTION)
    if value > 1:
        raise UnitError(f"expected a percentage of at most 100 %, got {_got(text)}")
    return float(value)


def fibre_delay(distance_km: float) -> float:
    """Return the one-way latency in seconds over `distance_km` of optical fibre, at 5 us per km."""
    return distance_km * 5 / 1e6


def from_microseconds(duration_us: float) -> float:
    """Convert a time in a Chrome trace to seconds."""
    return duration_us / 1e6


def whole_gib(size_bytes: float) -> int:
    """Convert bytes to GiB, rounding up."""
    return math.ceil(size_bytes / 2**30)


def format_size(size_bytes: float) -> str:
    """Format a size with three significant digits, such as `12.3 MB`. Prefixes are decimal, as for link rates."""
    return _scaled(size_bytes, 1000, ("B", "kB", "MB", "GB", "TB", "PB"))


def format_count(number: float) -> str:
    """Format a number of parameters or tokens with three digits, such as `30.5B`."""
    rounded = float(f"{number:.3g}")
    for suffix, unit in (("T", 1e12), ("B", 1e9), ("M", 1e6), ("k", 1e3)):
        if rounded >= unit:
            return f"{rounded / unit:g}{suffix}"
    return f"{rounded:g}"


def format_rate(rate_bytes_per_s: float) -> str:
    """Format a rate in bits per second, such as `5 Gbit/s`. Infinity gives `unlimited`."""
    if rate_bytes_per_s == math.inf:
        return "unlimited"
    return _scaled(8 * rate_bytes_per_s, 1000, ("bit/s", "kbit/s", "Mbit/s", "Gbit/s", "Tbit/s", "Pbit/s"))


def format_duration(duration_s: float) -> str:
    """Format a duration for display, such as `30 ms`, `2 min 5 s` or `2 d 4 h`."""
    if duration_s < 0:
        return "-" + format_duration(-duration_s)
    if not math.isfinite(duration_s) or duration_s == 0:
        return f"{duration_s:g} s"
    if duration_s < 59.95:  # from here on three digits would read "60 s"
        return _scaled(duration_s * 1e9, 1000, ("ns", "us", "ms", "s"))
    parts: tuple[tuple[str, int], ...] = (("d", 86400), ("h", 3600), ("min", 60), ("s", 1))
    for (large, large_s), (small, small_s) in itertools.pairwise(parts):
        # Round first, so that 119.9 s becomes "2 min" and not "1 min 60 s".
        rounded = round(duration_s / small_s) * small_s
        if rounded >= large_s:
            rest = rounded % large_s // small_s
            return f"{rounded // large_s} {large}" + (f" {rest} {small}" if rest else "")
    raise AssertionError("a duration of at least one minute must match one of the units")


def exact_rate(rate_bytes_per_s: float) -> str:
    """Format a rate as the shortest text that `parse_rate` reads back exactly."""
    if rate_bytes_per_s == math.inf:
        return "unlimited"
    return _exact(rate_bytes_per_s, _RATE, ("Gbit/s", "Mbit/s", "kbit/s", "bit/s", "B/s"))


def exact_duration(duration_s: float) -> str:
    """Format a duration as the shortest text that `parse_duration` reads back exactly."""
    return _exact(duration_s, _DURATION, ("s", "ms", "us"))


def exact_size(size_bytes: float) -> str:
    """Format a size as the shortest text that `parse_size` reads back exactly."""
    return _exact(size_bytes, _SIZE, ("GiB", "GB", "MiB", "MB", "KiB", "kB", "B"))


def exact_fraction(fraction: float) -> str:
    """Format a fraction as a percentage that `parse_fraction` reads back exactly."""
    return _exact(fraction, _FRACTION, ("%",))


@functools.cache
def _factor(unit: str) -> tuple[str | None, Decimal]:
    """Return the kind of quantity that `unit` measures (None if unknown) and its factor to the base unit."""
    numerator, _, denominator = unit.partition("/")
    factor, dimension = _UNITS[numerator]
    if denominator:
        divisor, other = _UNITS[denominator]
        factor /= divisor
        information, time, length, fraction = (a - b for a, b in zip(dimension, other, strict=True))
        dimension = information, time, length, fraction
    return _KINDS.get(dimension), factor


def _parse(text: object, kind: str) -> Decimal:
    expected = f"expected {_expected(kind)}, got {_got(text)}"
    # Both micro signs, U+00B5 and the Greek letter U+03BC.
    plain = text.replace("\u00b5", "u").replace("\u03bc", "u") if isinstance(text, str) else ""
    match = _QUANTITY.fullmatch(plain)
    if match is None or match["unit"] is None:
        raise UnitError(expected)
    unit = re.sub(r"\s", "", match["unit"])
    if (ambiguous := _AMBIGUOUS.fullmatch(unit)) and "b" in unit:
        prefix, per = ambiguous["prefix"].upper().replace("K", "k"), ambiguous["per"] or ""
        raise UnitError(
            f"{expected}: '{unit}' may mean bits or bytes, write '{prefix}bit{per}' or '{prefix}B{per}'"
        )
    unit = "/".join(map(_normalize_case, unit.split("/")))
    for name in unit.split("/"):
        if name not in _UNITS:
            raise UnitError(f"{expected}: unknown unit '{name}'{_suggestion(name)}")
    actual, factor = _factor(unit)
    if actual != kind:
        raise UnitError(f"{expected}, which is {actual or 'a different kind of quantity'}")
    try:
        value = Decimal(match["number"]) * factor
        finite = math.isfinite(float(value))
    except DecimalException, OverflowError:
        finite = False
    if not finite or value < 0:
        raise UnitError(f"{expected}: the number must be finite and not negative")
    return abs(value)  # normalizes "-0 s"


def _normalize_case(name: str) -> str:
    """Correct the letter case of a unit name, unless that could confuse bits with bytes."""
    unit = _UNITS_BY_LOWER_CASE.get(name.lower(), name)
    is_symbol = unit.endswith(("B", "bps"))
    return name if is_symbol and ("B" in name) != ("B" in unit) else unit


def _expected(kind: str) -> str:
    return f"{kind} with its unit such as '{_EXAMPLES[kind]}'"


def _got(text: object) -> str:
    return "nothing" if text is None else repr(text)


def _suggestion(name: str) -> str:
    # The closest match for 'GBps' is 'Gbps', which is eight times less.
    if re.fullmatch(r"[kMGTP]?i?Bps", name):
        return f", write '{name.removesuffix('ps')}/s'"
    if ambiguous := re.fullmatch(r"([KMGTP]?)BPS", name.upper()):
        prefix = ambiguous[1].replace("K", "k")
        return f", write '{prefix}B/s' for bytes or '{prefix}bit/s' for bits"
    close = difflib.get_close_matches(name.lower(), _UNITS_BY_LOWER_CASE, n=1, cutoff=0.7)
    return f", did you mean {_UNITS_BY_LOWER_CASE[close[0]]!r}?" if close else ""


def _scaled(value: float, base: int, units: Sequence[str]) -> str:
    if not math.isfinite(value):
        return f"{value} {units[0]}"
    sign, value = ("-" if value < 0 else ""), abs(value)
    for unit in units[:-1]:
        if value < base and float(f"{value:.3g}") < base:
            return f"{sign}{value:.3g} {unit}"
        value /= base
    digits = f"{value:.3g}" if value < 1000 else f"{value:.0f}"
    return f"{sign}{digits} {units[-1]}"


def _exact(value: float, kind: str, units: Sequence[str]) -> str:
    candidates = []
    for unit in units:
        number = Decimal(repr(float(value))) / _factor(unit)[1]
        text = f"{number.normalize():f} {unit}" if -15 < number.adjusted() < 15 else f"{number} {unit}"
        if float(_parse(text, kind)) == value:
            candidates.append((number < 1, len(text), text))
    return min(candidates, key=lambda candidate: candidate[:2])[2]  # "200 Mbit/s" rather than "0.2 Gbit/s"
