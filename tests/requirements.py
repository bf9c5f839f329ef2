"""Reads the requirements in pyproject.toml. `python -m tests.requirements` pins each to its lower bound.

The piece `lowest` installs these pins. A resolver's own "lowest" strategy would silently choose a newer version where
two lower bounds conflict, and leave the declared one untested.
"""

from __future__ import annotations

import sys
import tomllib
from collections.abc import Iterable
from pathlib import Path

from packaging.requirements import Requirement

PYPROJECT = Path(__file__).parents[1] / "pyproject.toml"
_PROJECT = tomllib.loads(PYPROJECT.read_text(encoding="utf-8"))["project"]

ALL_EXTRAS = tuple(_PROJECT["optional-dependencies"])
USER_EXTRAS = tuple(extra for extra in ALL_EXTRAS if extra not in ("dev", "docs"))


def read_requirements(extras: Iterable[str]) -> list[Requirement]:
    """Return the package's requirements, including those of `extras`."""
    lines = list(_PROJECT["dependencies"])
    for extra in extras:
        lines.extend(_PROJECT["optional-dependencies"][extra])
    return [Requirement(line) for line in lines]


def pin_lower_bound(requirement: Requirement) -> str:
    """Return a constraint that selects exactly the lower bound of a requirement."""
    for bound in requirement.specifier:
        if bound.operator == ">=":
            return f"{requirement.name}=={bound.version}"
    raise ValueError(f"{requirement} has no lower bound; add one with >= in pyproject.toml")


if __name__ == "__main__":
    for requirement in read_requirements(USER_EXTRAS):
        sys.stdout.write(pin_lower_bound(requirement) + "\n")
