"""Parse codec specifications such as `int8`, `{int8: {block: 256}}`, `[{topk: {k: 64}}, sigma]` or `none`.

A codec is an optional sparsifier followed by a value format. This module computes sizes without torch;
`moe_fragment.codecs` builds the encoders.
"""

from __future__ import annotations

import difflib
from collections.abc import Mapping
from typing import Any

from pydantic import ValidationError

from moe_fragment.schema import FieldError, Section, explain, match_case
from moe_fragment.wire_formats.codec_stages import (
    STAGES,
    BlockScaledOptions,
    FloatOptions,
    SparsifierOptions,
    ValueFormatOptions,
)

LOSSLESS = "fp32"
"""The value format that is used when no codec is configured."""
_ALIASES = {"none": LOSSLESS}
_MIN_REQUANTIZED_BITS = 4
_MAX_REQUANTIZED_BLOCK = 1 << 20


class CodecConfig:
    """A parsed codec: its value format, its optional sparsifier and the resulting payload size."""

    def __init__(self, values: ValueFormatOptions, sparsifier: SparsifierOptions | None = None) -> None:
        self.values = values
        self.sparsifier = sparsifier

    @property
    def sparse(self) -> bool:
        """Whether the codec sends only a subset of the values."""
        return self.sparsifier is not None

    @property
    def lossless(self) -> bool:
        """Whether decoding restores an fp32 vector exactly."""
        return self.values.lossless and not self.sparse

    @property
    def value_bits(self) -> int:
        """Bits per transmitted value, excluding quantization scales and sparse indices.

        At two bits or fewer, error feedback is required, because training degrades badly without it.
        """
        return self.values.value_bits

    @property
    def bits(self) -> float:
        """Average encoded bits per input element, including quantization scales and sparse indices.

        Fixed overheads such as padding are ignored, so short vectors may cost more. With the `threshold` sparsifier the
        result is an estimate, because the number of values sent depends on the data.
        """
        if self.sparsifier is None:
            return self.values.bits
        return self.sparsifier.density * self.values.bits + self.sparsifier.index_bits

    @property
    def can_requantize(self) -> bool:
        """Whether payloads can be cut into blocks, and are precise enough to hold a mean without error feedback."""
        values = self.values
        if self.sparse or self.lossless or self.value_bits < _MIN_REQUANTIZED_BITS:
            return False
        if isinstance(values, BlockScaledOptions):
            return values.block is not None and values.block <= _MAX_REQUANTIZED_BLOCK
        return isinstance(values, FloatOptions)

    def payload_bytes(self, size: int) -> int | None:
        """Return the encoded size of a vector of `size` elements, or None if it depends on the data."""
        if self.sparsifier is None:
            return self.values.payload_bytes(size)
        kept, index_bytes = self.sparsifier.kept(size), self.sparsifier.index_bytes(size)
        return None if kept is None or index_bytes is None else self.values.payload_bytes(kept) + index_bytes


def read_codec(spec: object) -> CodecConfig:
    """Parse a codec specification, such as `int8` or `[{topk: {k: 64}}, int8]`.

    `spec` is one compression stage or a list of stages. Each stage is a name or a `{name: options}` mapping. If no
    stage sets a number format, values are sent as fp32.

    Raises:
        ValueError: the specification is malformed. A `FieldError` names the invalid stage.
    """
    return CodecConfig(*read_stages(spec, STAGES))


def read_stages(spec: object, known: Mapping[str, type[Any]]) -> tuple[Any, Any]:
    """Parse a codec specification into (value format, sparsifier or None), using the stage classes in `known`."""
    entries = spec if isinstance(spec, (list, tuple)) else ["none" if spec is None else spec]
    if not entries:
        raise ValueError("expected at least one codec stage, got an empty list")
    values: Section | None = None
    sparsifier: Section | None = None
    previous = ""
    for name, stage in (_read_stage(entry, known) for entry in entries):
        if values is not None:
            raise FieldError(
                name,
                f"cannot follow '{previous}'; the codec stage that sets the number format must come last",
            )
        if isinstance(stage, ValueFormatOptions):
            values = stage
        elif sparsifier is not None:
            raise FieldError(
                name, f"a codec can have only one sparsifier, and this codec already has '{previous}'"
            )
        else:
            sparsifier = stage
        previous = name
    return values or known[LOSSLESS](), sparsifier


def split_stage(entry: object) -> tuple[str, object]:
    """Split a `name` or `{name: options}` entry into its name and options; raise `ValueError` for anything else."""
    name, options = entry, None
    if isinstance(entry, Mapping):
        if len(entry) != 1:
            raise ValueError(
                f"expected one codec stage per mapping, got {len(entry)}: {', '.join(map(str, entry)) or '{}'}. "
                "To combine stages, write a list with one entry per stage."
            )
        ((name, options),) = entry.items()
    if not isinstance(name, str):
        raise ValueError(
            f"expected a codec stage such as int8, a `stage: options` mapping, or a list of these, got {name!r}"
        )
    return normalize_codec_case(name), options


def normalize_codec_case(spec: Any) -> Any:
    """Return a codec specification with its stage names in lower case."""
    if isinstance(spec, list):
        return [normalize_codec_case(entry) for entry in spec]
    if isinstance(spec, Mapping) and len(spec) == 1:
        return {normalize_codec_case(name): options for name, options in spec.items()}
    return match_case(spec, [*STAGES, *_ALIASES])


def _read_stage(entry: object, known: Mapping[str, type[Section]]) -> tuple[str, Section]:
    name, options = split_stage(entry)
    stage = known.get(_ALIASES.get(name, name))
    if stage is None:
        close = difflib.get_close_matches(name, [*known, *_ALIASES], n=1)
        hint = f"did you mean '{close[0]}'?" if close else f"expected one of {', '.join(sorted(known))}"
        raise FieldError(name, f"unknown codec stage, {hint}")
    if options is not None and not isinstance(options, Mapping):
        raise FieldError(name, f"expected a mapping of options, got {options!r}")
    try:
        return name, stage.model_validate(options or {})
    except ValidationError as error:
        field, _, message = explain(error, "", within=name).partition(": ")
        raise FieldError(field, message) from None
