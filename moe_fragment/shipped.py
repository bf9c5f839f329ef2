"""What comes with the package and is found by name: recipes, topologies, sweeps and DeepSpeed configurations.

In a checkout they are the folders `recipes` and `ds_configs` at its top; a wheel has them in `moe_fragment/shipped`,
where `setup.py` puts them. A file of the user's own always comes first.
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
OWN_RECIPE = "recipe.yaml"
"""What a directory that `moe-fragment init` made has in it; naming the directory is enough."""


def home() -> Path:
    """The folder in which `recipes` and `ds_configs` are."""
    installed = Path(__file__).with_name("shipped")
    return installed if installed.is_dir() else Path(__file__).parents[1]


def shipped(kind: Kind) -> dict[str, Path]:
    """Name to file, in alphabetical order."""
    folder, suffix = _FOLDERS[kind]
    return {path.stem: path for path in sorted((home() / folder).glob(f"*{suffix}"))}


def find(named: str | Path, kind: Kind, beside: Path | None = None) -> Path:
    """The file that a person means by a path, or by the name of a shipped one.

    Args:
        named: a path. Where there is no such file, `demo` is the shipped recipe, and so is its path in a checkout,
            `recipes/demo.yaml`.
        kind: what is looked for.
        beside: folder that relative paths start from; default the current one.

    Returns:
        the file, which may be missing if it was named by a path.

    Raises:
        ConfigError: a bare name that nothing has; the message lists those that are shipped.
    """
    named = Path(os.path.expanduser(named))
    path = named if beside is None else beside / named
    if kind == "recipe" and (path / OWN_RECIPE).is_file():
        return path / OWN_RECIPE
    if path.is_file():
        return path
    known = shipped(kind)
    if named.name == str(named) and not named.suffix:
        if named.name.lower() in known:
            return known[named.name.lower()]
        if not path.exists():
            from moe_fragment.schema import (
                ConfigError,
            )  # pydantic, which the help of commands need not wait for

            raise ConfigError(f"{named}: no such file, and no shipped {kind}: {', '.join(known)}")
    folder = Path(_FOLDERS[kind][0])
    if named.parent == folder and named.stem in known and not path.exists():
        return known[named.stem]
    return path
