"""Shared tools for configuration files: strict readers, size limits, typed sections and error messages."""

from moe_fragment.schema.errors import (
    NAME,
    NAME_RULE,
    ConfigError,
    FieldError,
    describe_value,
    explain,
    locate,
    match_case,
    suggestion,
)
from moe_fragment.schema.files import dump_yaml, load_json, load_yaml, override_field, parse_yaml, read_text
from moe_fragment.schema.section import (
    Count,
    Duration,
    NonNegative,
    Positive,
    Rate,
    Section,
    Share,
    Size,
    Whole,
)

__all__ = [
    "NAME",
    "NAME_RULE",
    "ConfigError",
    "Count",
    "Duration",
    "FieldError",
    "NonNegative",
    "Positive",
    "Rate",
    "Section",
    "Share",
    "Size",
    "Whole",
    "describe_value",
    "dump_yaml",
    "explain",
    "load_json",
    "load_yaml",
    "locate",
    "match_case",
    "override_field",
    "parse_yaml",
    "read_text",
    "suggestion",
]
