"""The ranges in pyproject.toml admit common environments, and constraints.txt pins a version within each range."""

from __future__ import annotations

from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.requirements import ALL_EXTRAS, USER_EXTRAS, pin_lower_bound, read_requirements

ROOT = Path(__file__).parents[1]
RANGES = {requirement.name: requirement.specifier for requirement in read_requirements(USER_EXTRAS)}


def test_every_dependency_is_pinned_within_its_range() -> None:
    lines = [Requirement(line) for line in (ROOT / "constraints.txt").read_text().splitlines()]
    locked = {canonicalize_name(line.name): next(iter(line.specifier)).version for line in lines}
    for requirement in read_requirements(ALL_EXTRAS):
        if requirement.name in ("torch", "moe_fragment"):  # the Makefile pins torch
            continue
        assert locked[canonicalize_name(requirement.name)] in requirement.specifier, requirement.name


def test_only_libraries_with_unstable_interfaces_are_capped() -> None:
    capped = {name for name, specifier in RANGES.items() if "99999" not in specifier}
    assert capped == {"torch", "deepspeed", "transformers", "peft"}


def test_every_dependency_has_a_lower_bound_to_test() -> None:
    for requirement in read_requirements(USER_EXTRAS):
        assert pin_lower_bound(requirement).partition("==")[2] in requirement.specifier
    assert pin_lower_bound(Requirement("torch<3,>=2.11")) == "torch==2.11"
    with pytest.raises(ValueError, match="torch<3 has no lower bound"):
        pin_lower_bound(Requirement("torch<3"))


@pytest.mark.parametrize(
    ("name", "version"),
    [
        ("numpy", "2.3.5"),  # the newest beside vLLM 0.36
        ("boto3", "1.44.23"),  # the newest beside s3fs 2026.9
        ("torch", "2.13.0a0"),  # NVIDIA's containers have pre-releases
        ("torch", "2.16.0"),
        ("transformers", "5.27.1"),
    ],
)
def test_common_version_is_allowed(name: str, version: str) -> None:
    assert RANGES[name].contains(version, prereleases=True)
