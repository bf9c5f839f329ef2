"""Checks the example plans in the manual against the planner."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).parents[2]
EXAMPLES = (ROOT / "docs" / "concepts" / "planner" / "examples.md").read_text()
PLANS = {
    match["fleet"]: match["words"].split()
    for match in re.finditer(
        r"^moe-fragment plan (?P<words>--model .*/(?P<fleet>[\w-]+)\.yaml.*)$", EXAMPLES, flags=re.MULTILINE
    )
}


@pytest.fixture
def plan_json(plan_command: Any, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return a function that runs `moe-fragment plan --json` with the given arguments and parses the output."""
    monkeypatch.chdir(ROOT)

    def run(words: list[str]) -> dict[str, Any]:
        code, out, err = plan_command(*words, "--json")
        assert code == 0, err
        return json.loads(out)  # type: ignore[no-any-return]

    return run


def _speed(row: dict[str, Any]) -> str:
    return f"{round(row['useful_tokens_per_s'], -3):,.0f}"


@pytest.mark.slow
def test_two_halls_example(plan_json: Any) -> None:
    result = plan_json(PLANS["metro"])
    assert result["best"]["name"] == "pipeline across clusters"
    assert result["launch"] == result["best"]
    assert result["best"]["placement"]["layers"] == {"north": 30, "south": 31}
    sending = next(row for row in result["strategies"] if row["placement"]["exchange"] == "tokens")
    assert sending["placement"]["pinned"] == {"north": 120, "south": 136}
    part = EXAMPLES.split("## Two halls")[1].split("\n## ")[0]
    assert f"{_speed(sending)} tokens" in part
    assert f"{_speed(result['best'])} tokens" in part


@pytest.mark.slow
def test_three_regions_example(plan_json: Any) -> None:
    result = plan_json(PLANS["three-regions"])
    assert result["best"]["clusters"] == ["oregon"]
    together = next(row for row in result["strategies"] if len(row["clusters"]) == 3)
    part = EXAMPLES.split("## Three regions")[1].split("\n## ")[0]
    assert f"{_speed(result['best'])} useful tokens" in part
    assert f"leaves {_speed(together)} useful tokens" in part
    assert f"{round(together['tokens_per_s'], -3):,.0f} tokens per second" in part


@pytest.mark.slow
def test_campus_example(plan_json: Any) -> None:
    result = plan_json(PLANS["campus-and-spot"])
    assert result["best"]["clusters"] == ["campus", "spot"]
    assert result["advice"][0].startswith("Do not send tokens between clusters")
    part = EXAMPLES.split("## A campus")[1].split("\n## ")[0]
    assert f"{result['best']['wan_bytes_per_step'] / 1e6:.0f} MB per step" in part
    assert f"loss is expected to be {100 * result['best']['loss_penalty']['relative']:.1f}% higher" in part
    assert re.search(r"same loss (\S+) times as fast", " ".join(result["advice"]))[1] + " times" in part  # type: ignore[index]
