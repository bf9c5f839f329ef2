"""The page of a run: what it says is what the run log says, it stands alone, and bad input leaves nothing behind."""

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
"""A directory that somebody could have."""
VOID = {"meta", "img", "br", "link"}
LIMIT_BYTES = 1_000_000


class Page(HTMLParser):
    """Elements, texts and identifiers of a page; fails where one is not closed."""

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
    """Three clusters, 20 steps, merges, an evaluation and an event."""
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
    """Its page."""
    return write_page(run)


def test_says_what_the_log_says(run: Path, written: Path) -> None:
    assert written == run / "report.html"
    page, summary = Page(written), RunLog(run).summary()
    said = " ".join(page.texts)
    assert f"Run {NAME} (emulated links)" in page.texts
    for text in (
        "1.234",
        f"{summary['tokens_per_second']:,.0f}",
        f"{summary['remote_fraction']:.0%}",
        "3 clusters trained 20 steps on 60,000 tokens",
        "<b>ada & bob</b> lost each other",
        "</pre><script>alert(1)</script>",
    ):
        assert text in said, text
    order = [said.index(f" {title} ") for title in ("What ran", "Result", "Where the tokens went", "Events")]
    assert order == sorted(order)


def test_stands_alone_and_can_be_read_aloud(written: Path) -> None:
    """No script, nothing fetched, every figure named by texts that are there, every identifier once."""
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
    said = " ".join(Page(write_page(tmp_path / "part")).texts)
    assert "Without the logs of bob" in said
    assert "Copy their run directories beside those of ada, cyd" in said


def test_says_all_that_the_terminal_says(run: Path, written: Path) -> None:
    """Both show the same tables."""
    said, summary = " ".join(Page(written).texts), RunLog(run).summary()
    for table in (tables.overview(summary), tables.seconds(summary)):
        for text in (table.caption, *table.headings, *(cell for row in table.rows for cell in row)):
            assert text in said, text


def test_large_fleet_makes_a_small_page(tmp_path: Path) -> None:
    """Eight clusters, 64 layers of 64 experts: what is large is a picture, not an element for each cell."""
    Recorded(tmp_path / "large", clusters=8, layers=64, experts=64).write(8).close()
    assert write_page(tmp_path / "large").stat().st_size < LIMIT_BYTES


def test_bad_input_is_a_sentence_and_leaves_nothing_behind(run: Path, tmp_path: Path) -> None:
    half, unknown = tmp_path / "half", tmp_path / "unknown"
    for path, schema in ((half, '{"version": 1'), (unknown, '{"version": 99}')):
        (path / "ada").mkdir(parents=True)
        (path / "ada" / "schema.json").write_text(schema)
    (tmp_path / "empty").mkdir()
    Recorded(tmp_path / "begun").close()
    for name, sentence in (
        ("none", "no such run directory"),
        ("empty", "holds no run log"),
        ("half", "half-written"),
        ("unknown", "schema version 99"),
        ("begun", "has not finished its first step"),
    ):
        with pytest.raises(RunLogError, match=sentence):
            write_page(tmp_path / name)
        assert list((tmp_path / name).glob("*.html*")) == []
    (taken := tmp_path / "taken.html").mkdir()
    for target in (taken, tmp_path / "nowhere" / "page.html"):
        with pytest.raises(ViewError, match=rf"^{target}: cannot be written \("):
            write_page(run, target)
    assert list(tmp_path.glob("*.partial")) == []


@pytest.mark.browser
def test_opens_from_disk_and_prints(written: Path, tmp_path: Path) -> None:
    """In a real browser, wide and on a phone: nothing asked of a network, no error, no sideways scrolling."""
    # A thread, because only one Playwright can be in each, and the notebooks' tests keep theirs.
    with ThreadPoolExecutor(1) as thread:
        requests, errors, widths, papers = thread.submit(_open, written, tmp_path / "page.pdf").result()
    assert requests == [written.as_uri()] * 2
    assert errors == []
    assert widths == [1280, 390]
    assert papers == {"light": "rgb(255, 255, 255)", "dark": "rgb(17, 17, 17)", "print": "rgb(255, 255, 255)"}
    assert (tmp_path / "page.pdf").read_bytes().count(b"/Type /Page\n") in range(3, 8)


def _open(page: Path, pdf: Path) -> tuple[list[str], list[str], list[int], dict[str, str]]:
    """Requests, what the console said, how wide the page was in each window, and its ground by theme and on paper."""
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
        papers = {}
        for name, media in (
            ("light", {"color_scheme": "light"}),
            ("dark", {"color_scheme": "dark"}),
            ("print", {"color_scheme": "dark", "media": "print"}),
        ):
            tab.emulate_media(**media)
            papers[name] = tab.evaluate("getComputedStyle(document.body).backgroundColor")
            tab.screenshot(path=str(pdf.with_name(f"{name}.png")), full_page=True)
        tab.emulate_media(media="screen")
        tab.pdf(path=str(pdf), prefer_css_page_size=True)
        browser.close()
    return requests, errors, widths, papers
