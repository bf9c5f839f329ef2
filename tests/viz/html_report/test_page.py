"""Tests that the HTML report matches the run log, is self-contained, and handles invalid input."""

from __future__ import annotations

import re
import shutil
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from html.parser import HTMLParser
from pathlib import Path

import pytest

from moe_fragment.observe import RunLog, RunLogError, tables
from moe_fragment.viz import ViewError, write_page
from tests.viz.recorded import Recorded

NAME = 'r&d <i>"quoted"'
"""A run name that needs HTML escaping."""
VOID = {"meta", "img", "br", "link"}
LIMIT_BYTES = 1_000_000


class Page(HTMLParser):
    """Collects the tags, text and ids of a page, and fails on unclosed elements."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.open: list[str] = []
        self.tags: Counter[str] = Counter()
        self.ids: Counter[str] = Counter()
        self.attributes: list[tuple[str, str]] = []
        self.texts: list[str] = []
        self.feed(path.read_text(encoding="utf-8"))
        assert self.open == []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags[tag] += 1
        self.attributes += [(name, value or "") for name, value in attrs]
        self.ids.update(value or "" for name, value in attrs if name == "id")
        if tag not in VOID:
            self.open.append(tag)

    def handle_startendtag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.handle_starttag(tag, attrs)
        if tag not in VOID:
            self.handle_endtag(tag)

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag

    def handle_data(self, data: str) -> None:
        if self.open[-1:] != ["style"] and data.strip():
            self.texts.append(" ".join(data.split()))


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Write a 20-step run of three clusters with outer steps, an evaluation and an event."""
    home = tmp_path_factory.mktemp("page") / NAME
    recorded = Recorded(home, sync={"preset": "diloco", "every": 8}, note="</pre><script>alert(1)</script>")
    recorded.write(20)
    for writer in recorded.writers:
        writer.evaluation(20, 1.234, 100)
        writer.event("sync_failed", "<b>ada & bob</b> lost each other", step=8)
    recorded.close()
    return home


@pytest.fixture(scope="module")
def written(run: Path) -> Path:
    """Write the run's report."""
    return write_page(run)


@pytest.mark.slow
def test_report_matches_the_log(run: Path, written: Path) -> None:
    assert written == run / "report.html"
    page, summary = Page(written), RunLog(run).summary()
    content = " ".join(page.texts)
    assert f"Run {NAME} (emulated links)" in page.texts
    for text in (
        "1.234",
        f"{summary['tokens_per_second']:,.0f}",
        f"{summary['remote_fraction']:.0%}",
        "3 clusters trained 20 steps on 60,000 tokens",
        "<b>ada & bob</b> lost each other",
        "</pre><script>alert(1)</script>",
    ):
        assert text in content, text
    order = [content.index(f" {title} ") for title in ("Setup", "Result", "Routing traffic", "Events")]
    assert order == sorted(order)


@pytest.mark.slow
def test_report_is_self_contained_and_accessible(written: Path) -> None:
    """It has no scripts or external resources, every figure is labelled, and ids are unique."""
    page = Page(written)
    assert not page.tags.keys() & {"script", "link", "iframe", "object"}
    links = [value for name, value in page.attributes if name in ("href", "src", "xlink:href")]
    assert [link for link in links if not link.startswith(("#", "data:"))] == []
    assert "@import" not in written.read_text()
    assert set(page.ids.values()) == {1}
    named = [value for name, value in page.attributes if name == "aria-labelledby"]
    assert len(named) == page.tags["svg"] >= 8
    used = re.findall(r"url\(#([^)]*)\)", written.read_text())
    used += [link[1:] for link in links if link.startswith("#")]
    assert {*used, *" ".join(named).split()} <= page.ids.keys()
    assert ("lang", "en") in page.attributes
    assert page.tags["h1"] == 1


def test_cluster_without_a_log_is_named(run: Path, tmp_path: Path) -> None:
    shutil.copytree(run, tmp_path / "part", ignore=shutil.ignore_patterns("bob"))
    content = " ".join(Page(write_page(tmp_path / "part")).texts)
    assert "The logs of bob are missing" in content
    assert "Copy their directories next to those of ada, cyd" in content


@pytest.mark.slow
def test_report_includes_the_terminal_tables(run: Path, written: Path) -> None:
    content, summary = " ".join(Page(written).texts), RunLog(run).summary()
    for table in (tables.overview(summary), tables.time_breakdown(summary)):
        for text in (table.caption, *table.headings, *(cell for row in table.rows for cell in row)):
            assert text in content, text


def test_large_fleet_makes_a_small_page(tmp_path: Path) -> None:
    """Large heatmaps are embedded as images rather than one element per cell."""
    Recorded(tmp_path / "large", clusters=8, layers=64, experts=64).write(8).close()
    assert write_page(tmp_path / "large").stat().st_size < LIMIT_BYTES


@pytest.mark.slow
def test_invalid_input_raises_and_leaves_no_files(run: Path, tmp_path: Path) -> None:
    half, unknown = tmp_path / "half", tmp_path / "unknown"
    for path, schema in ((half, '{"version": 1'), (unknown, '{"version": 99}')):
        (path / "ada").mkdir(parents=True)
        (path / "ada" / "schema.json").write_text(schema)
    (tmp_path / "empty").mkdir()
    Recorded(tmp_path / "begun").close()
    for name, message in (
        ("none", "no such run directory"),
        ("empty", "holds no run log"),
        ("half", "half-written"),
        ("unknown", "schema version 99"),
        ("begun", "has not finished its first step"),
    ):
        with pytest.raises(RunLogError, match=message):
            write_page(tmp_path / name)
        assert list((tmp_path / name).glob("*.html*")) == []
    (taken := tmp_path / "taken.html").mkdir()
    for target in (taken, tmp_path / "nowhere" / "page.html"):
        with pytest.raises(ViewError, match=rf"^{target}: cannot be written \("):
            write_page(run, target)
    assert list(tmp_path.glob("*.partial")) == []


@pytest.mark.browser
def test_opens_from_disk_and_prints(written: Path, tmp_path: Path) -> None:
    """At desktop and phone widths there are no network requests, console errors or horizontal scrolling."""
    # Playwright allows one instance per thread, and the notebook tests keep theirs open.
    with ThreadPoolExecutor(1) as thread:
        requests, errors, widths, backgrounds = thread.submit(_open, written, tmp_path / "page.pdf").result()
    assert requests == [written.as_uri()] * 2
    assert errors == []
    assert widths == [1280, 390]
    assert backgrounds == {
        "light": "rgb(255, 255, 255)",
        "dark": "rgb(17, 17, 17)",
        "print": "rgb(255, 255, 255)",
    }
    assert (tmp_path / "page.pdf").read_bytes().count(b"/Type /Page\n") in range(3, 8)


def _open(page: Path, pdf: Path) -> tuple[list[str], list[str], list[int], dict[str, str]]:
    """Open the report and return its requests, console messages, page widths and background colours."""
    from playwright.sync_api import sync_playwright

    requests: list[str] = []
    errors: list[str] = []
    widths = []
    names = ("chromium", "chromium-browser", "google-chrome")
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(
            executable_path=next(found for name in names if (found := shutil.which(name))),
            args=["--no-sandbox", "--disable-gpu", "--disable-background-networking"],
        )
        tab = browser.new_page()
        tab.on("request", lambda request: requests.append(request.url))
        tab.on("console", lambda message: errors.append(message.text))
        tab.on("pageerror", lambda error: errors.append(str(error)))
        for width in (1280, 390):
            tab.set_viewport_size({"width": width, "height": 800})
            tab.goto(page.as_uri())
            widths.append(tab.evaluate("document.documentElement.scrollWidth"))
        backgrounds = {}
        for name, media in (
            ("light", {"color_scheme": "light"}),
            ("dark", {"color_scheme": "dark"}),
            ("print", {"color_scheme": "dark", "media": "print"}),
        ):
            tab.emulate_media(**media)
            backgrounds[name] = tab.evaluate("getComputedStyle(document.body).backgroundColor")
            tab.screenshot(path=str(pdf.with_name(f"{name}.png")), full_page=True)
        tab.emulate_media(media="screen")
        tab.pdf(path=str(pdf), prefer_css_page_size=True)
        browser.close()
    return requests, errors, widths, backgrounds
