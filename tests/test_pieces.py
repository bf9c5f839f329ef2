"""The pieces of the suite cover every test, `slow.toml` is current, and only reference tests can use the hub."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.pieces import ENVIRONMENTS, EXCEPTIONS, PIECES, PREFIXES, SLOW, find_piece, is_listed_slow

ROOT = Path(__file__).parents[1]


def exists(entry: str, node_ids: list[str]) -> bool:
    """Look for modules and functions on disk, and for a parametrized case among the collected tests."""
    function, bracket, _ = entry.partition("[")
    module, _, name = function.partition("::")
    if not (ROOT / module).exists() or (name and f"def {name}(" not in (ROOT / module).read_text()):
        return False
    cases = [node_id for node_id in node_ids if node_id.partition("[")[0] == function]
    return not (bracket and cases) or entry in cases


def test_no_entry_is_stale(collected_node_ids: list[str]) -> None:
    entries = SLOW.union(EXCEPTIONS, *PREFIXES.values())
    stale = sorted(entry for entry in entries if not exists(entry, collected_node_ids))
    assert not stale, f"rename or remove in tests/slow.toml or tests/pieces.py: {stale}"
    needless = [one for one in EXCEPTIONS if not {one.partition("[")[0], one.partition("::")[0]} & SLOW]
    assert not needless, f"exceptions in tests/slow.toml to nothing that is listed as slow: {needless}"


def test_stale_entries_are_detected() -> None:
    function = "tests/test_pieces.py::test_piece_of_a_test"
    assert exists(f"{function}[a]", [f"{function}[a]"])
    for entry in ("tests/test_removed.py", f"{function}_renamed", f"{function}[b]"):
        assert not exists(entry, [f"{function}[a]"])


def test_exceptions_override_slow_entries() -> None:
    assert all(is_listed_slow(entry if "::" in entry else f"{entry}::test_new[1]") for entry in SLOW)
    assert not any(map(is_listed_slow, EXCEPTIONS))
    assert not is_listed_slow("tests/test_new.py::test_new")


@pytest.mark.parametrize(
    ("module", "markers", "piece"),
    [
        ("tests/fleet/parity/test_parity.py", [], "default"),
        ("tests/fleet/parity/test_parity.py", ["slow"], "parity"),
        ("tests/fleet/test_new.py", ["slow"], "fleet"),
        ("tests/new/test_new.py", ["slow"], "unit"),
        ("tests/test_new.py", ["extended"], "extended"),
        ("tests/fleet/test_new.py", ["slow", "extended"], "extended"),
        ("tests/test_new.py", ["resolve"], "resolve"),
        ("tests/fleet/test_new.py", ["reference"], "reference"),
        ("tests/fleet/test_new.py", ["slow", "reference"], "reference"),
    ],
)
def test_piece_of_a_test(module: str, markers: list[str], piece: str) -> None:
    assert find_piece(f"{module}::test_new", markers) == piece


def test_make_test_all_runs_every_piece(tmp_path: Path) -> None:
    command = ["make", "--dry-run", "test-all", f"PYTHON={sys.executable}", f"VENV={tmp_path}"]
    printed = subprocess.check_output(command, cwd=ROOT, env={"PATH": os.environ["PATH"]}, text=True)
    expected = [(str(tmp_path), piece) for piece in PIECES]
    expected += [(str(tmp_path / name), "default") for name in ENVIRONMENTS]
    assert re.findall(r"(\S+)/bin/python -m pytest .*--piece=(\w+)", printed) == expected


def test_hub_is_disabled_and_its_cache_is_hidden() -> None:
    from huggingface_hub import constants, try_to_load_from_cache

    assert constants.HF_HUB_OFFLINE
    assert try_to_load_from_cache("ibm-granite/granite-3.1-1b-a400m-instruct", "config.json") is None
