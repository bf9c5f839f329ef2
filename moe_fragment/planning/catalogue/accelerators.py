"""The accelerator catalogue: compute rates, memory, bandwidth, prices and name lookup."""

from __future__ import annotations

import difflib
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Literal

from pydantic import Field, model_validator

from moe_fragment.planning.catalogue.rows import Entry, read_rows
from moe_fragment.schema import FieldError, NonNegative, Positive, Rate, Size

RatedDtype = Literal["bf16", "fp16"]
_BRANDS = re.compile(r"^(?:(?:nvidia|geforce|tesla|amd|radeon|instinct)[\s_-]+)+")


class Accelerator(Entry):
    """The specifications of one accelerator type. Compute rates are dense (no 2:4 sparsity)."""

    vendor: str
    aliases: tuple[str, ...] = ()
    """Short names for this entry, such as `h100`."""
    bf16_dense_tflops: Positive | None = None
    """Data sheet rate with fp32 accumulation, TFLOP/s."""
    bf16_measured_tflops: Positive | None = None
    """Best published bf16 matmul rate, TFLOP/s."""
    fp16_dense_tflops: Positive | None = None
    """Data sheet fp16 rate, TFLOP/s. Defaults to the bf16 rate."""
    fp16_measured_tflops: Positive | None = None
    """Best published fp16 matmul rate, TFLOP/s. Defaults to the bf16 rate."""
    fp8_dense_tflops: Positive | None = None
    """Data sheet FP8 rate, TFLOP/s. If None, FP8 jobs run at the 16-bit rate."""
    fp64_tflops: Positive | None = None
    """Data sheet fp64 matmul rate, TFLOP/s. No prediction depends on it."""
    lacks: tuple[RatedDtype, ...] = ()
    """Dtypes without native hardware support. The device is not used for jobs in these dtypes."""
    memory: Size
    """The capacity that CUDA or ROCm reports, written with a unit, such as `81079 MiB`."""
    memory_bandwidth: Rate | None = None
    node_all_to_all: Rate | None = None
    """All-to-all bandwidth per device inside a node, in bytes/s and one direction."""
    node_peer_to_peer: Rate | None = None
    """Bytes per second between two devices of a node, one direction."""
    node_link: str | None = None
    """Name of the intra-node interconnect, such as NVLink."""
    usd_per_hour: Annotated[list[NonNegative], Field(min_length=2, max_length=2)] | None = None
    """Lowest and highest listed price on demand, USD per device and hour."""
    usd_per_hour_spot: NonNegative | None = None
    """Lowest listed spot price, USD per device and hour. It may exceed the on-demand price; only `init` uses it."""

    @model_validator(mode="after")
    def _check(self) -> Accelerator:
        for dtype in ("bf16", "fp16"):
            for kind in ("dense", "measured"):
                if dtype in self.lacks and getattr(self, f"{dtype}_{kind}_tflops") is not None:
                    raise FieldError(
                        f"{dtype}_{kind}_tflops",
                        f"must be omitted, because the `lacks` field marks {dtype} as unsupported",
                    )
        if self.bf16_dense_tflops is None and self.fp16_dense_tflops is None:
            raise FieldError(
                "bf16_dense_tflops",
                "required; if the device does not support bf16, set fp16_dense_tflops instead",
            )
        if self.bf16_dense_tflops is None and "bf16" not in self.lacks:
            raise FieldError("lacks", "add bf16 to this list of unsupported dtypes, or set bf16_dense_tflops")
        if self.usd_per_hour is not None and self.usd_per_hour[0] > self.usd_per_hour[1]:
            raise FieldError(
                "usd_per_hour", "expected a price range as [lowest, highest], but the first price is higher"
            )
        return self

    @property
    def is_launched(self) -> bool:
        """Whether `launch` supports this accelerator, which requires a CUDA or ROCm device."""
        return self.vendor.casefold() in ("nvidia", "amd")

    @property
    def fp8_gain(self) -> float | None:
        """The ratio of the data sheet's FP8 rate to its 16-bit rate, or None without FP8."""
        sixteen = self.bf16_dense_tflops or self.fp16_dense_tflops
        return self.fp8_dense_tflops / sixteen if self.fp8_dense_tflops and sixteen else None

    def dense_flops(self, dtype: RatedDtype) -> float:
        """Return the data sheet FLOP/s in `dtype`. Raise `ValueError` if the device lacks that dtype."""
        if dtype in self.lacks:
            raise ValueError(f"this accelerator has no {dtype} arithmetic; use another dtype")
        tflops = (
            self.bf16_dense_tflops if dtype == "bf16" else self.fp16_dense_tflops or self.bf16_dense_tflops
        )
        assert tflops is not None
        return tflops * 1e12

    def matmul_flops(self, dtype: RatedDtype) -> float | None:
        """Return the best measured matmul FLOP/s, or None if unknown.

        Raise `ValueError` if the device lacks `dtype`.
        """
        self.dense_flops(dtype)
        tflops = self.bf16_measured_tflops
        if dtype == "fp16" and self.fp16_measured_tflops is not None:
            tflops = self.fp16_measured_tflops
        return None if tflops is None else tflops * 1e12


def accelerators(own: str | Path | None = None) -> dict[str, Accelerator]:
    """Load the accelerator catalogue, extended or overridden by the `accelerators` section of the YAML file `own`."""
    return read_rows(Accelerator, "accelerators", own)


def find_accelerator(rows: Mapping[str, Accelerator], name: str) -> str:
    """Resolve a name such as `h100` to its catalogue key, ignoring case, dashes, spaces and brands such as GeForce.

    An exact name is tried first, then an alias (later entries, such as the user's, win), then a unique prefix.

    Raises:
        ValueError: the name is unknown or ambiguous.
    """
    wanted = _normalize(name)
    by_name = {_normalize(row): row for row in rows}
    by_alias = {_normalize(alias): row for row, fields in rows.items() for alias in fields.aliases}
    for known in (by_name, by_alias):
        if wanted in known:
            return known[wanted]
    matches = [row for plain, row in by_name.items() if wanted and plain.startswith(wanted)]
    matches = [row for row in matches if not _is_other_model(wanted, row)]
    if len(matches) == 1:
        return matches[0]
    if matches:
        raise ValueError(f"accelerator {name!r} is ambiguous; use one of {', '.join(matches)}")
    spellings = by_alias | by_name
    close = difflib.get_close_matches(wanted, spellings, n=1)
    hint = f"did you mean {spellings[close[0]]!r}?" if close else f"expected one of {', '.join(rows)}"
    raise ValueError(f"unknown accelerator {name!r}, {hint}")


def _is_other_model(prefix: str, row: str) -> bool:
    """Return whether a prefix of `row` names another GPU: an A4 is not an A40, and an RTX 6000 not an RTX 6000 Ada."""
    numbers = re.findall(r"\d+", row)
    written = re.findall(r"\d+", prefix)
    cuts_number = bool(written and numbers) and not written[0].startswith(numbers[0])
    return cuts_number or _normalize(row) == f"{prefix}ada"


def _normalize(name: str) -> str:
    return re.sub(r"[^a-z0-9]", "", _BRANDS.sub("", name.casefold()))
