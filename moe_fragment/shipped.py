"""Find the recipes, topologies, sweeps and DeepSpeed configurations that ship with the package.

A checkout has them in `recipes` and `ds_configs`; `setup.py` copies them to `moe_fragment/shipped` in a wheel.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Literal

Kind = Literal["recipe", "topology", "sweep", "DeepSpeed configuration"]

_FOLDERS: dict[Kind, tuple[str, str]] = {
    "recipe": ("recipes", ".yaml"),
    "topology": ("recipes/topologies", ".yaml"),
    "sweep": ("recipes/sweeps", ".yaml"),
    "DeepSpeed configuration": ("ds_configs", ".json"),
}
RECIPE_FILE = "recipe.yaml"
"""File name of the recipe that `moe-fragment init` writes. Commands also accept the directory that contains it."""


def home() -> Path:
    """Return the directory that contains the shipped `recipes` and `ds_configs`."""
    installed = Path(__file__).with_name("shipped")
    return installed if installed.is_dir() else Path(__file__).parents[1]


def shipped(kind: Kind) -> dict[str, Path]:
    """Return the package's bundled files of one kind, such as recipes, as `{name: path}` in alphabetical order."""
    folder, suffix = _FOLDERS[kind]
    return {path.stem: path for path in sorted((home() / folder).glob(f"*{suffix}"))}


def find(named: str | Path, kind: Kind, beside: Path | None = None) -> Path:
    """Return the path of a configuration file, given a path or the name of a file bundled with the package.

    Relative paths start at the directory `beside`, which defaults to the working directory. A user's file takes
    precedence over a bundled file. For example, `demo` and `recipes/demo.yaml` both fall back to the bundled demo
    recipe. The returned path may not exist.

    Raises:
        ConfigError: a bare name matches nothing. The message lists the shipped names.
    """
    named = Path(os.path.expanduser(named))
    path = named if beside is None else beside / named
    if kind == "recipe" and (path / RECIPE_FILE).is_file():
        return path / RECIPE_FILE
    if path.is_file():
        return path
    known = shipped(kind)
    if named.name == str(named) and not named.suffix:
        if named.name.lower() in known:
            return known[named.name.lower()]
        if not path.exists():
            from moe_fragment.schema import ConfigError  # Lazy, so that --help does not import pydantic.

            raise ConfigError(
                f"{named}: no such file, and no shipped {kind} of that name; choose from {', '.join(known)}"
            )
    folder = Path(_FOLDERS[kind][0])
    if named.parent == folder and named.stem in known and not path.exists():
        return known[named.stem]
    return path
