"""Edits a user's recipe and topology files, and keeps their comments."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from ruamel.yaml import YAML

from moe_fragment.schema import load_yaml
from moe_fragment.shipped import find


def topology_file(path: Path, overrides: Sequence[str]) -> Path:
    """Return the file that defines the topology: a separate file, or the recipe itself."""
    recipe = find(path, "recipe")
    named = load_yaml(recipe).get("topology")
    base = recipe.parent
    for override in overrides:
        field, _, value = override.partition("=")
        if field == "topology":
            named = value
            base = Path()
    return find(named, "topology", base) if isinstance(named, str) else recipe


def yaml_editor() -> YAML:
    """Return a YAML reader and writer that preserves comments and quotes."""
    editor = YAML()
    editor.preserve_quotes = True
    editor.width = 120
    return editor
