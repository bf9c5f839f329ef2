"""Tests for the `moe-fragment notebooks` command."""

from __future__ import annotations

from pathlib import Path

import pytest

from moe_fragment.commands import notebooks
from moe_fragment.schema import ConfigError
from tests.train.runs import ROOT


def test_notebooks_are_written_once(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    mine = tmp_path / "own" / "1-first-training.ipynb"
    mine.parent.mkdir()
    mine.write_text("mine")
    notebooks.notebooks(mine.parent, write_only=True)
    shipped = {path.name for path in (ROOT / "notebooks").glob("*.ipynb")}
    assert {path.name for path in mine.parent.glob("*.ipynb")} == shipped
    assert (mine.parent / "recorded" / "compression" / "table.csv").is_file()
    assert mine.read_text() == "mine"
    notebooks.notebooks(mine.parent, write_only=True)
    assert capsys.readouterr().out.endswith(f"{mine.parent} is up to date\n")


def test_missing_jupyterlab_gives_an_install_hint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(notebooks, "find_spec", lambda _name: None)
    with pytest.raises(ConfigError, match="pip install jupyterlab"):
        notebooks.notebooks(tmp_path)
