"""Codecs as recipes write them: `int8`, `{int8: {block: 256}}`, `[{topk: {k: 64}}, sigma]`, or `none`.

A codec is a value format, with at most one sparsifier before it. What it keeps and costs is known from its options;
`moe_fragment.codecs` builds the one that encodes.
"""

from __future__ import annotations

import difflib
from collections.abc import Mapping
from typing import Any

from pydantic import ValidationError

from moe_fragment.schema import FieldError, Section, explain, match_case
from moe_fragment.settings.codec_stages import STAGES, SparsifierOptions, ValueFormatOptions

LOSSLESS = "fp32"
"""What values look like without a codec."""
_ALIASES = {"none": LOSSLESS}


class CodecConfig:
    """What the stages of a codec mean together."""

    def __init__(self, values: ValueFormatOptions, sparsifier: SparsifierOptions | None = None) -> None:
        self.values = values
        self.sparsifier = sparsifier

    @property
    def sparse(self) -> bool:
        """Whether a payload leaves coordinates out."""
        return self.sparsifier is not None

    @property
    def lossless(self) -> bool:
        """Whether decoding gives back every bit of an fp32 vector."""
        return self.values.lossless and not self.sparse

    @property
    def value_bits(self) -> int:
        """Bits of a value that travels, without scales and indices; two or less want error feedback."""
        return self.values.value_bits

    @property
    def bits(self) -> float:
        """Bits per element of a large vector: values, scales and indices. For `threshold`, what it expects."""
        if self.sparsifier is None:
            return self.values.bits
        return self.sparsifier.density * self.values.bits + self.sparsifier.index_bits

    def payload_bytes(self, size: int) -> int | None:
        """Bytes of an encoded vector of `size` elements; None where they depend on the data."""
        if self.sparsifier is None:
            return self.values.payload_bytes(size)
        kept, index_bytes = self.sparsifier.kept(size), self.sparsifier.index_bytes(size)
        return None if kept is None or index_bytes is None else self.values.payload_bytes(kept) + index_bytes


def read_codec(spec: object) -> CodecConfig:
    """What a recipe asks for.

    Args:
        spec: a stage's name; a mapping of one name to its options; a list of those, a sparsifier before a value
            format; None or `none` for plain fp32. A sparsifier alone sends fp32 values.

    Raises:
        FieldError: one sentence that names the stage and what was expected.
        ValueError: `spec` is none of the above.
    """
    return CodecConfig(*read_stages(spec, STAGES))


def read_stages(spec: object, known: Mapping[str, type[Any]]) -> tuple[Any, Any]:
    """The value format and the sparsifier or None of `read_codec`, as the classes in `known` have them."""
    entries = spec if isinstance(spec, (list, tuple)) else ["none" if spec is None else spec]
    if not entries:
        raise ValueError("expected at least one codec stage, got an empty list")
    values: Section | None = None
    sparsifier: Section | None = None
    named = ""
    for name, stage in (_read_stage(entry, known) for entry in entries):
        if values is not None:
            raise FieldError(name, f"nothing comes after a value format, and '{named}' is one")
        if isinstance(stage, ValueFormatOptions):
            values = stage
        elif sparsifier is not None:
            raise FieldError(name, f"expected one sparsifier at most, and '{named}' is one")
        else:
            sparsifier = stage
        named = name
    return values or known[LOSSLESS](), sparsifier


def split_stage(entry: object) -> tuple[str, object]:
    """Name and options of a stage as it is written.

    Raises:
        ValueError: it is neither a name nor a mapping of one to its options.
    """
    name, options = entry, None
    if isinstance(entry, Mapping):
        if len(entry) != 1:
            raise ValueError(
                f"expected one codec stage per mapping, got {len(entry)}: {', '.join(map(str, entry))}"
            )
        ((name, options),) = entry.items()
    if not isinstance(name, str):
        raise ValueError(
            f"expected a codec stage such as int8, a mapping of one to its options, or a list, got {name!r}"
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
