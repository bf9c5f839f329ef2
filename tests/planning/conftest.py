"""Fixtures that run `moe-fragment plan` in-process."""

from __future__ import annotations

import sys
from typing import Any

import pytest

from moe_fragment import cli


@pytest.fixture
def plan_command(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Any:
    """Return a function that runs `plan` with the given arguments and returns (exit code, stdout, stderr)."""

    def run(*words: str) -> tuple[object, str, str]:
        monkeypatch.setattr(sys, "argv", ["moe-fragment", "plan", *words])
        with pytest.raises(SystemExit) as ended:
            cli.main()
        out, err = capsys.readouterr()
        return ended.value.code, out, err

    return run
