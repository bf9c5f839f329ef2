"""constraints.txt pins every dependency to a version that pyproject.toml allows."""

from __future__ import annotations

import tomllib
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[1]


def test_every_dependency_is_pinned_within_its_range() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    named = [
        *project["dependencies"],
        *(one for more in project["optional-dependencies"].values() for one in more),
    ]
    lines = [Requirement(line) for line in (ROOT / "constraints.txt").read_text().splitlines()]
    locked = {canonicalize_name(line.name): next(iter(line.specifier)).version for line in lines}
    for requirement in map(Requirement, named):
        if requirement.name in ("torch", "moe_fragment"):  # the Makefile pins torch
            continue
        assert locked[canonicalize_name(requirement.name)] in requirement.specifier, requirement.name
