"""The pieces of the suite cover every test, their tables are current, and only reference tests can use the hub."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.pieces import (
    ENVIRONMENTS,
    EXCEPTIONS,
    GATE_CASES,
    PIECES,
    PREFIXES,
    SLOW,
    can_contain,
    find_piece,
    is_listed_extended,
    is_listed_slow,
)

ROOT = Path(__file__).parents[1]


def exists(entry: str, node_ids: list[str]) -> bool:
    """Look for modules and functions on disk, and for a parametrized case among the collected tests."""
    function, bracket, _ = entry.partition("[")
    module, _, name = function.partition("::")
    if not (ROOT / module).exists() or (
        name and f"def {name.rpartition('::')[2]}(" not in (ROOT / module).read_text()
    ):
        return False
    cases = [node_id for node_id in node_ids if node_id.partition("[")[0] == function]
    return not (bracket and cases) or entry in cases


def test_no_entry_is_stale(collected_node_ids: list[str]) -> None:
    kept = [f"{function}[{case}]" for function, cases in GATE_CASES.items() for case in cases]
    entries = SLOW.union(EXCEPTIONS, GATE_CASES, kept, *PREFIXES.values())
    stale = sorted(entry for entry in entries if not exists(entry, collected_node_ids))
    assert not stale, f"rename or remove in tests/slow.toml, extended.toml or pieces.py: {stale}"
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


def plan_make(home: Path, *arguments: str) -> list[str]:
    """Return the pytest commands that make would run."""
    command = ["make", "--dry-run", *arguments, f"PYTHON={sys.executable}", f"VENV={home}", f"RECORDS={home}"]
    printed = subprocess.check_output(command, cwd=ROOT, env={"PATH": os.environ["PATH"]}, text=True)
    return re.findall(r"\S+/bin/python -m pytest .*", printed.replace("\\\n", ""))


def list_pieces(commands: list[str]) -> list[str]:
    """Return the name under which each command records its tests."""
    return [re.findall(r"--(?:piece|records-name)=(\w+)", command)[-1] for command in commands]


def test_gate_and_extended_suite_divide_the_pieces_and_resume(tmp_path: Path) -> None:
    gate, extended, both = (plan_make(tmp_path, target) for target in ("gate", "test-extended", "test-all"))
    assert gate + extended == both
    assert list_pieces(both) == [*PIECES, *ENVIRONMENTS]
    assert list_pieces(extended) == ["extended", "resolve", "reference", "lowest", "newest"]
    assert all({"--resume", f"--records={tmp_path}"} <= set(command.split()) for command in both)
    for name, command in zip(ENVIRONMENTS, extended[-2:], strict=True):
        assert command.startswith(f"{tmp_path}/{name}/bin/python")
        assert "--piece=default" in command


@pytest.mark.parametrize(
    ("arguments", "pieces"),
    [(["test-all", "PIECES=sync unit", "RESUME="], ["sync", "unit"]), (["pytest"], ["default"])],
)
def test_make_can_repeat_what_has_passed(tmp_path: Path, arguments: list[str], pieces: list[str]) -> None:
    commands = plan_make(tmp_path, *arguments)
    assert list_pieces(commands) == pieces
    assert not any("--resume" in command for command in commands)


def test_piece_collects_only_its_own_modules() -> None:
    module = "tests/fleet/sync/test_new.py"
    assert [piece for piece in PREFIXES if can_contain(module, piece)] == ["sync"]
    assert all(can_contain(module, piece) for piece in (None, "default", "extended", "reference"))


def test_listed_function_is_extended_except_for_its_listed_cases(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(GATE_CASES, "tests/test_new.py::test_table", ["a[0]"])
    monkeypatch.setitem(GATE_CASES, "tests/test_new.py::test_campaign", [])
    names = ["test_table[a[0]]", "test_table[b]", "test_campaign", "test_other"]
    assert [name for name in names if is_listed_extended(f"tests/test_new.py::{name}")] == names[1:3]


def test_hub_is_disabled_and_its_cache_is_hidden() -> None:
    from huggingface_hub import constants, try_to_load_from_cache

    assert constants.HF_HUB_OFFLINE
    assert try_to_load_from_cache("ibm-granite/granite-3.1-1b-a400m-instruct", "config.json") is None
