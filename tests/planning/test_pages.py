"""Each term of the planner has a page of one form; code, constants and the worked number on it are the code's."""

from __future__ import annotations

import importlib
import re
from collections.abc import Mapping
from pathlib import Path

import pytest

from tests.planning import worked

DOCS = Path(__file__).parents[2] / "docs"
CODE = Path(__file__).parents[2] / "moe_fragment" / "planning"
TABLE = re.findall(
    r"^\| \[[^]]+\]\(planning/([\w-]+)\.md\) \| [^|]+ \| (.*)\|$",
    (DOCS / "planning.md").read_text(),
    re.MULTILINE,
)
TERMS = [page for page, _ in TABLE]
PAGES = {path.stem: path.read_text() for path in (DOCS / "planning").glob("*.md")}
FITTED = {
    name
    for path in CODE.glob("**/*.py")
    for name in re.findall(r'^([A-Z_0-9]+) = [^\n]+\n"""[^"]*\bFitted\b', path.read_text(), re.MULTILINE)
}


def test_every_page_is_in_the_index() -> None:
    assert sorted([*TERMS, "examples", "search", "simulator"]) == sorted(PAGES)


@pytest.mark.parametrize("page", [*TERMS, "search", "simulator"])
def test_pages_end_alike(page: str) -> None:
    headings = re.findall(r"^## (.*)$", PAGES[page], re.MULTILINE)
    assert headings[-3:] == ["Checks", "Where it is wrong", "A worked number"]


@pytest.mark.parametrize("page", TERMS)
def test_pages_begin_alike(page: str) -> None:
    head, _, rest = PAGES[page].partition("\n## ")
    assert rest.startswith("Formula\n")
    assert re.findall(r"^\* \*\*(.*?)\*\*: \S", head, re.MULTILINE) == ["Code", "Source", "Used for"]
    code = " ".join(head.split("**Code**")[1].split("* **Source**")[0].split())
    modules = re.findall(r"`planning/([\w/]+)\.py`(?:: ((?:`\w+`(?:, )?)+))?", code)
    assert modules
    for module, names in modules:
        found = importlib.import_module(f"moe_fragment.planning.{module.replace('/', '.')}")
        for name in re.findall(r"\w+", names):
            assert hasattr(found, name), f"{module}: {name}"


def test_the_constants() -> None:
    """Each is in the table of one page, with the code's value: the numbers of a tuple or a mapping side by side."""
    shown = re.findall(r"^\| `([\w.]+)\.([A-Z_0-9]+)` \| ([^|]+) \|", "\n".join(PAGES.values()), re.MULTILINE)
    names = [name for _, name, _ in shown]
    assert len(names) == len(set(names))
    assert set(names) >= FITTED
    for module, name, written in shown:
        value = getattr(importlib.import_module(f"moe_fragment.planning.{module}"), name)
        if isinstance(value, Mapping):
            value = tuple(value.values())
        numbers = list(value) if isinstance(value, tuple) else [value]
        assert numbers == [float(number) for number in written.split(",")], name


def test_the_index_names_what_is_fitted() -> None:
    named = {page: re.findall(r"`(\w+)`", names) for page, names in TABLE}
    assert {name for names in named.values() for name in names} == FITTED
    for page, names in named.items():
        assert all(f".{name}` |" in PAGES[page] for name in names), page


def test_every_term_has_a_worked_number() -> None:
    assert set(worked.NUMBERS) >= set(TERMS)


@pytest.mark.parametrize("page", worked.NUMBERS)
def test_the_worked_number(page: str) -> None:
    """What the code gives is there in that order, and no other number is in bold."""
    text = " ".join(PAGES[page].split("## A worked number")[1].split())
    numbers, end = worked.NUMBERS[page](), 0
    for number in numbers:
        assert number in text[end:], number
        end = text.index(number, end) + len(number)
    bold = re.findall(r"\*\*(.*?)\*\*", text)
    assert {words for words in bold if re.search(r"\d", words)} <= set(numbers)
