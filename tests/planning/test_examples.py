"""The worked examples, and the README's plan, say what the planner says."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).parents[2]
README, EXAMPLES = (
    path.read_text() for path in (ROOT / "README.md", ROOT / "docs" / "planning" / "examples.md")
)
PLANS = {
    match["fleet"]: match["words"].split()
    for match in re.finditer(
        r"^moe-fragment plan (?P<words>--model .*/(?P<fleet>[\w-]+)\.yaml.*)$", EXAMPLES, flags=re.MULTILINE
    )
}


@pytest.fixture
def answer(plan_command: Any, monkeypatch: pytest.MonkeyPatch) -> Any:
    """The words of `moe-fragment plan` to the answer in JSON."""
    monkeypatch.chdir(ROOT)

    def run(words: list[str]) -> dict[str, Any]:
        code, out, err = plan_command(*words, "--json")
        assert code == 0, err
        return json.loads(out)  # type: ignore[no-any-return]

    return run


def _pace(row: dict[str, Any]) -> str:
    return f"{round(row['useful_tokens_per_s'], -3):,.0f}"


def test_the_halls_of_the_examples(answer: Any) -> None:
    found = answer(PLANS["metro"])
    assert found["best"]["name"] == "pipeline across clusters"
    assert found["launch"] == found["best"]
    assert found["best"]["placement"]["layers"] == {"north": 30, "south": 31}
    sending = next(row for row in found["strategies"] if row["placement"]["exchange"] == "tokens")
    assert sending["placement"]["pinned"] == {"north": 120, "south": 136}
    part = EXAMPLES.split("## Two halls")[1].split("\n## ")[0]
    assert f"{_pace(sending)} tokens" in part
    assert f"{_pace(found['best'])} tokens" in part


def test_the_regions_of_the_examples(answer: Any) -> None:
    found = answer(PLANS["three-regions"])
    assert found["best"]["clusters"] == ["oregon"]
    together = next(row for row in found["strategies"] if len(row["clusters"]) == 3)
    part = EXAMPLES.split("## Three regions")[1].split("\n## ")[0]
    assert f"{_pace(found['best'])} useful tokens" in part
    assert f"\n  {_pace(together)} by the same judgement" in part
    assert f"{round(together['tokens_per_s'], -3):,.0f} tokens per second" in part


def test_the_campus_of_the_examples(answer: Any) -> None:
    found = answer(PLANS["campus-and-spot"])
    assert found["best"]["clusters"] == ["campus", "spot"]
    assert found["advice"][0].startswith("Do not send tokens between clusters")
    part = EXAMPLES.split("## A campus")[1].split("\n## ")[0]
    assert f"{found['best']['wan_bytes_per_step'] / 1e6:.0f} MB a step" in part
    assert f"loss is expected to be {100 * found['best']['loss_penalty']['relative']:.1f} % higher" in part
    assert re.search(r"same loss (\S+) times as fast", " ".join(found["advice"]))[1] + " times" in part  # type: ignore[index]


def test_the_plan_of_the_readme(answer: Any) -> None:
    words = re.findall(r"^moe-fragment plan (.*)$", README, flags=re.MULTILINE)[0].split()
    assert words == PLANS["campus-and-spot"]
    said = answer(words)["advice"]
    quoted = (
        README.split("among others:\n\n```\n- ")[1].split("\n```")[0].replace("\n- ", "\n\n").split("\n\n")
    )
    assert len(quoted) == 2
    for sentence in quoted:
        assert " ".join(sentence.split()).rstrip(".") in said
