"""The check of versions agrees with installers, also on vendors' builds and pre-releases."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from moe_fragment.doctor.checks import versions


@pytest.mark.parametrize(
    ("version", "is_supported"),
    [
        ("2.11.0+cpu", True),
        ("2.13.0a0+1a2b3c4d5e.nv26.06", True),
        ("2.16.0.dev20261101+cu130", True),
        ("2.9.1", False),
        ("2.11.0a0", False),
        ("2.12.1", False),
        ("2.17.0a0", False),
        ("custom-build", False),
    ],
)
def test_torch_build(monkeypatch: pytest.MonkeyPatch, version: str, is_supported: bool) -> None:
    requirements = ["torch!=2.12.1,<2.17,>=2.11", 'torch>=3; extra == "dev"', "rich>=14"]
    installed = SimpleNamespace(requires=lambda _: requirements, version=lambda _: version)
    monkeypatch.setattr(versions, "metadata", installed)
    fixes = [finding.fix for finding in versions.versions(None)]
    assert fixes == ([] if is_supported else ["pip install 'torch!=2.12.1,<2.17,>=2.11'"])
