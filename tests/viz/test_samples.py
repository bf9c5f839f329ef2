"""Generated samples in the HTML report and the live view."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from pathlib import Path

import pytest

from moe_fragment.observe.samples import mark_resume, visible
from moe_fragment.viz import write_page
from moe_fragment.viz.views.live import LiveView
from tests.observe.test_samples import HOSTILE, write_sample
from tests.viz.html_report.test_page import Page
from tests.viz.recorded import Recorded


@pytest.mark.slow
def test_report_shows_shared_samples_as_text(tmp_path: Path, record: Callable[..., Recorded]) -> None:
    run = record(tmp_path / "run", clusters=2).write(20)
    write_sample(run.home / "ada", 10)
    write_sample(run.home / "ada", 20, answer=HOSTILE)
    write_sample(run.home / "ada", 20, site_local=True, prompt="private prompt", answer="private answer")
    page = Page(write_page(run.home))
    text = "".join(page.texts)
    assert "answer 10" in text
    assert visible(HOSTILE).strip() in page.texts  # `Page` strips each text
    assert not page.tags["script"]
    assert "private" not in text
    assert "Samples from site-local data are left out" in text


def test_live_view_follows_samples_and_rollbacks(tmp_path: Path, record: Callable[..., Recorded]) -> None:
    run = record(tmp_path / "run", clusters=2).write(20)
    write_sample(run.home / "ada", 10)
    with contextlib.closing(LiveView(run.home)) as view:
        view.stop()
        assert view.samples in view.children
        assert "answer 10" in view.samples.value
        write_sample(run.home / "ada", 20, answer=HOSTILE)
        view.refresh()
        assert "&lt;/pre&gt;&lt;script&gt;" in view.samples.value
        assert "\x1b" not in view.samples.value
        mark_resume(run.home / "ada", 10, has_rejoined=False)
        view.refresh()
        assert "step 20" not in view.samples.value
