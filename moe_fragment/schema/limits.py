"""Limits on the size and nesting depth of configuration files.

The limits are checked before a file's contents are converted to settings objects.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import yaml

from moe_fragment.schema.errors import ConfigError

MAX_BYTES = 4 * 2**20
MAX_DEPTH = 32
"""Maximum nesting depth of lists and mappings."""
MAX_VALUES = 250_000
"""Maximum number of keys, values and containers. A placement of 1,024 experts in 128 layers needs about half."""

TOO_LARGE = f"larger than {MAX_BYTES // 2**20} MiB, the limit for a configuration file"
TOO_DEEP = f"nested too deeply, the limit is {MAX_DEPTH} levels"
_TOO_MANY = f"more than {MAX_VALUES:,} keys and values, the limit for a configuration file"


class LimitError(ConfigError):
    """A document is too large or too deeply nested."""


@dataclass
class _Extent:
    """The size of a YAML node with its aliases expanded."""

    values: int = 1
    characters: int = 0
    depth: int = 0


def check_yaml_limits(text: str) -> None:
    """Check a YAML document as if its aliases were expanded, without expanding them.

    Raises:
        LimitError: a limit is exceeded, or an alias is recursive.
        yaml.YAMLError: the syntax is invalid.
    """
    if len(text) > MAX_BYTES:
        raise LimitError(TOO_LARGE)
    try:
        _check_events(yaml.parse(text, Loader=getattr(yaml, "CSafeLoader", yaml.SafeLoader)))
    except yaml.YAMLError, UnicodeError:
        # libyaml is much faster, but rejects some documents that the Python parser would go on to load.
        _check_events(yaml.parse(text, Loader=yaml.SafeLoader))


def _check_events(events: Iterable[Any]) -> None:
    anchors: dict[str, _Extent] = {}
    parents: list[_Extent] = []
    total = _Extent(values=0)
    for event in events:
        if isinstance(event, yaml.CollectionEndEvent):
            _add_child(parents, parents.pop())
        if not isinstance(event, yaml.NodeEvent):
            continue
        opens = isinstance(event, yaml.CollectionStartEvent)
        node = _Extent(characters=len(getattr(event, "value", "")), depth=int(opens))
        if isinstance(event, yaml.AliasEvent):
            node = anchors.get(str(event.anchor), node)
            if any(node is parent for parent in parents):
                raise _error(event, "the value contains itself through a recursive YAML alias")
        elif event.anchor:
            anchors[event.anchor] = node
        total.values += node.values
        total.characters += node.characters
        if total.values > MAX_VALUES:
            raise _error(event, _TOO_MANY)
        if total.characters > MAX_BYTES:
            raise _error(event, TOO_LARGE)
        if len(parents) + node.depth > MAX_DEPTH:
            raise _error(event, TOO_DEEP)
        if opens:
            parents.append(node)
        else:
            _add_child(parents, node)


def _add_child(parents: list[_Extent], child: _Extent) -> None:
    if parents:
        parent = parents[-1]
        parent.values += child.values
        parent.characters += child.characters
        parent.depth = max(parent.depth, child.depth + 1)


def _error(event: Any, problem: str) -> LimitError:
    alias = f"with alias *{event.anchor} expanded, " if isinstance(event, yaml.AliasEvent) else ""
    return LimitError(f"line {event.start_mark.line + 1}: {alias}{problem}")


def check_json_limits(document: Any) -> None:
    """Raise `LimitError` if a parsed JSON document has too many values or is nested too deeply."""
    pending, values = [(document, 1)], 1
    while pending:
        node, depth = pending.pop()
        if isinstance(node, dict | list):
            children = [*node, *node.values()] if isinstance(node, dict) else node
            values += len(children)
            if depth > MAX_DEPTH:
                raise LimitError(TOO_DEEP)
            if values > MAX_VALUES:
                raise LimitError(_TOO_MANY)
            pending += [(child, depth + 1) for child in children]
