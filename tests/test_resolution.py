"""The package resolves beside what users have installed. These tests ask the package index, and install nothing."""

from __future__ import annotations

import os
import subprocess
import sys
import zipfile
from collections.abc import Iterable
from pathlib import Path

import pytest

from tests.requirements import USER_EXTRAS, read_requirements

pytestmark = [pytest.mark.resolve, pytest.mark.timeout(600)]

OWN_REQUIREMENTS = [str(requirement) for requirement in read_requirements(USER_EXTRAS)]


def resolve(requirements: Iterable[str], *options: str) -> set[str]:
    """Return the pins that uv chooses, or fail with its explanation of the conflict."""
    result = subprocess.run(
        [sys.executable, "-m", "uv", "pip", "compile", "-", "--no-header", "--no-annotate", *options],
        input="\n".join(requirements),
        env={**os.environ, "DS_BUILD_OPS": "0"},
        capture_output=True,
        text=True,
    )
    assert result.returncode == 0, result.stderr
    return set(result.stdout.splitlines())


def write_torch_wheel(directory: Path, version: str) -> None:
    """Write a wheel with only the metadata of a torch build that no index has."""
    folder = f"torch-{version}.dist-info"
    with zipfile.ZipFile(directory / f"torch-{version}-py3-none-any.whl", "w") as wheel:
        wheel.writestr(f"{folder}/METADATA", f"Metadata-Version: 2.1\nName: torch\nVersion: {version}\n")
        wheel.writestr(f"{folder}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")


@pytest.mark.parametrize("names", [("vllm", "trl", "s3fs"), ("torch", "transformers")], ids="-".join)
def test_resolves_beside_the_newest_releases(names: tuple[str, ...]) -> None:
    # Without pins, the resolver would avoid a conflict by choosing a release that is years old.
    newest = resolve(names, "--no-deps")
    assert len(newest) == len(names)
    assert newest <= resolve([*OWN_REQUIREMENTS, *newest])


def test_installing_changes_no_package_of_a_serving_environment() -> None:
    installed = resolve(resolve(["vllm", "trl", "s3fs"], "--no-deps"))
    own_requirements = map(str, read_requirements(["s3"]))
    assert installed < resolve([*own_requirements, *installed])


@pytest.mark.parametrize("version", ["2.13.0a0", "2.13.0a0+1a2b3c4d5e.nv26.6", "2.16.0.dev20261101+cu130"])
def test_resolves_beside_a_prerelease_of_torch(tmp_path: Path, version: str) -> None:
    write_torch_wheel(tmp_path, version)
    installed = {f"torch=={version}", *resolve(["trl", "s3fs"], "--no-deps")}
    assert installed <= resolve([*OWN_REQUIREMENTS, *installed], "--find-links", str(tmp_path))
