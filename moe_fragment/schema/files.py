"""Strict readers for YAML, JSON and command-line overrides, the matching YAML writer, and atomic writes."""

from __future__ import annotations

import codecs
import json
import re
from collections.abc import Callable, Hashable
from pathlib import Path
from typing import Any

import yaml

from moe_fragment.schema.errors import ConfigError, describe_value
from moe_fragment.schema.limits import (
    MAX_BYTES,
    MAX_DEPTH,
    TOO_DEEP,
    TOO_LARGE,
    LimitError,
    check_json_limits,
    check_yaml_limits,
)


def read_text(path: Path) -> str:
    """Read a text file as UTF-8, or as UTF-16 if it starts with that byte order mark.

    Raises:
        ConfigError: the file is missing, unreadable, too large, or in another encoding.
    """
    try:
        with path.open("rb") as file:
            data = file.read(MAX_BYTES + 1)
    except FileNotFoundError:
        raise ConfigError(f"{path}: no such file") from None
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read ({error.strerror})") from None
    if len(data) > MAX_BYTES:
        raise ConfigError(f"{path}: {TOO_LARGE}; check that this is the right file")
    is_utf16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    try:
        text = data.decode("utf-16" if is_utf16 else "utf-8").removeprefix("\ufeff")
    except UnicodeDecodeError as error:
        raise ConfigError(
            f"{path}: expected UTF-8 text, but the byte at offset {error.start} is invalid; save the file as UTF-8"
        ) from None
    if "\0" in text:  # Typical of UTF-16 without a byte order mark.
        raise ConfigError(f"{path}: expected UTF-8 text, but there are NUL bytes; save the file as UTF-8")
    return text.replace("\r\n", "\n")


def replace_text(path: Path, text: str) -> None:
    """Replace a UTF-8 text file atomically. Raise ``ConfigError`` if that fails."""
    partial = path.with_name(f".{path.name}.partial")
    try:
        partial.write_text(text, encoding="utf-8")
        partial.replace(path)
    except OSError as error:
        raise ConfigError(f"{path}: cannot be written ({error.strerror})") from None


def load_yaml(path: str | Path) -> dict[str, Any]:
    """Read a YAML file with ``parse_yaml``; raise ``ConfigError`` unless it contains a valid mapping."""
    path = Path(path)
    text = read_text(path)
    try:
        data = parse_yaml(text)
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from None
    if data is None:
        raise ConfigError(f"{path}: the file is empty, expected a mapping of fields")
    if not isinstance(data, dict):
        raise ConfigError(f"{path}: expected a mapping of fields, got {describe_value(data)}")
    return data


def parse_yaml(text: str) -> Any:
    """Parse a YAML document or command-line value.

    It is stricter than PyYAML and follows YAML 1.2: a key given twice is refused, only ``true`` and
    ``false`` are booleans (``no`` is a string), ``1e-3`` is a number, ``12:30`` and dates are text.

    Raises:
        ConfigError: the syntax is invalid or a limit is exceeded; the message names the line.
    """
    try:
        check_yaml_limits(text)
        return yaml.load(text, Loader=_StrictLoader)
    except ConfigError:
        raise
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        place = f"line {mark.line + 1}, column {mark.column + 1}: " if mark else ""
        if isinstance(error, _DuplicateKey):
            raise ConfigError(f"{place}{error.problem}") from None
        lines = text.splitlines()[: mark.line + 1] if mark else []
        lines = [line for line in lines if line.strip() and not line.lstrip().startswith("#")][-2:]
        raise ConfigError(f"{place}not valid YAML: {error.problem}{_yaml_hint(lines)}") from None
    except (yaml.YAMLError, RecursionError, ValueError) as error:  # ValueError: a malformed date or number
        raise ConfigError(f"not valid YAML: {' '.join(str(error).split())}") from None
    except LookupError, AttributeError, TypeError:  # PyYAML does not validate explicitly tagged values
        raise ConfigError("not valid YAML: a value does not match its !! tag; remove the tag") from None


def _yaml_hint(lines: list[str]) -> str:
    """Return a hint about easily overlooked causes of a syntax error, such as tabs or no-break spaces."""
    if any(line.startswith("```") for line in lines):
        return "; remove the Markdown code fence"
    if any("\t" in line[: len(line) - len(line.lstrip())] for line in lines):
        return "; indent with spaces instead of tabs"
    return "; replace no-break spaces by plain ones" if "\u00a0" in "".join(lines) else ""


def dump_yaml(value: Any, *, one_line: bool = False, unicode: bool = False) -> str:
    """Serialize ``value`` as YAML that ``parse_yaml`` can read back.

    With ``one_line``, the output is a single line with sorted keys, suitable for a command-line argument. With
    ``unicode``, non-ASCII characters are not escaped.
    """
    style = {"default_flow_style": True, "width": 10**9} if one_line else {"sort_keys": False}
    text: str = yaml.dump(value, Dumper=_StrictDumper, allow_unicode=unicode, **style)
    return text.removesuffix("\n").removesuffix("\n...") if one_line else text


def load_json(path: Path, *, parse_float: Callable[[str], Any] | None = None) -> Any:
    """Read a JSON file; raise ``ConfigError`` if it is unreadable, malformed or has duplicate keys."""

    def unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        mapping: dict[str, Any] = {}
        for key, value in pairs:
            if key in mapping:
                raise ConfigError(f"'{key}' is given twice in one mapping")
            mapping[key] = value
        return mapping

    text = read_text(path)
    try:
        document = json.loads(text, object_pairs_hook=unique, parse_float=parse_float)
        check_json_limits(document)
        return document
    except json.JSONDecodeError as error:
        raise ConfigError(
            f"{path}: line {error.lineno}, column {error.colno}: not valid JSON: {error.msg}{_json_hint(error)}"
        ) from None
    except RecursionError:
        raise ConfigError(f"{path}: {TOO_DEEP}") from None
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from None
    except ValueError as error:  # a number of thousands of digits
        raise ConfigError(f"{path}: not valid JSON: {error}") from None


def _json_hint(error: json.JSONDecodeError) -> str:
    """Name the likely cause of a syntax error in hand-written JSON."""
    before = error.doc[: error.pos].rstrip()
    rest = error.doc[error.pos :]
    if before.endswith(",") and rest.startswith(("}", "]")):
        return "; remove the comma after the last entry"
    if not error.doc.strip():
        return "; the file is empty"
    for starts, hint in (
        (("```",), "remove the Markdown code fence"),
        (("//", "/*", "#"), "JSON has no comments"),
        (("true", "false", "null", "none"), "write true, false and null in lower case"),
        (("'", "\u201c", "\u2018"), "use straight double quotes"),
        (("\u00a0",), "replace no-break spaces by plain ones"),
    ):
        if rest[:5].lower().startswith(starts):
            return f"; {hint}"
    return ""


def override_field(data: dict[str, Any], override: str) -> None:
    """Apply `section.field=value`, with the value in YAML, to `data`; raise `ConfigError` if it is malformed."""
    dotted, separator, text = override.partition("=")
    if not separator or not dotted:
        raise ConfigError(f"override {override!r}: expected section.field=value")
    try:
        value = parse_yaml(text)
    except LimitError as error:
        raise ConfigError(f"override {dotted}: {error}") from None
    except ConfigError:
        raise ConfigError(f"override {dotted}: not valid YAML: {text!r}") from None
    *path, last = dotted.split(".")
    if len(path) >= MAX_DEPTH:
        raise ConfigError(f"override {describe_value(dotted)}: {TOO_DEEP}")
    node: Any = data
    for part in path:
        node = node.setdefault(part, {})
        if not isinstance(node, dict):
            raise ConfigError(f"override {dotted}: {part} is not a section, so it has no fields to set")
    node[last] = value


class _DuplicateKey(yaml.constructor.ConstructorError):
    pass


class _StrictLoader(yaml.SafeLoader):
    """SafeLoader that refuses duplicate keys and reads unquoted values as YAML 1.2 does."""

    yaml_implicit_resolvers: dict[str, list[tuple[str, re.Pattern[str]]]] = {}  # noqa: RUF012 (PyYAML's own way)

    def construct_mapping(self, node: yaml.MappingNode, deep: bool = False) -> dict[Hashable, Any]:
        seen: set[str] = set()
        for key, _ in node.value:
            if isinstance(key, yaml.ScalarNode) and key.tag != "tag:yaml.org,2002:merge":
                if key.value in seen:
                    raise _DuplicateKey(None, None, f"'{key.value}' is given twice", key.start_mark)
                seen.add(key.value)
        return super().construct_mapping(node, deep)


class _StrictDumper(yaml.SafeDumper):
    """SafeDumper that also quotes text which _StrictLoader would take for something else, such as ``1e3``."""


for _tag, _pattern, _first in (
    ("bool", r"true|True|TRUE|false|False|FALSE", "tTfF"),
    ("null", r"~|null|Null|NULL|", ["~", "n", "N", ""]),
    ("int", r"[-+]?[0-9]+|0o[0-7]+|0x[0-9a-fA-F]+", "-+0123456789"),
    ("float", r"[-+]?(?:\.[0-9]+|[0-9]+(?:\.[0-9]*)?)(?:[eE][-+]?[0-9]+)?|[-+]?\.inf|\.nan", "-+.0123456789"),
    ("merge", r"<<", "<"),
):
    for _class in (_StrictLoader, _StrictDumper):
        _class.add_implicit_resolver(
            f"tag:yaml.org,2002:{_tag}", re.compile(f"^(?:{_pattern})$"), list(_first)
        )


def _construct_int(loader: yaml.SafeLoader, node: yaml.ScalarNode) -> int:
    text = node.value.lower()
    return int(text, 0) if "x" in text or "o" in text else int(text)  # PyYAML would read 010 as octal


_StrictLoader.add_constructor("tag:yaml.org,2002:int", _construct_int)
