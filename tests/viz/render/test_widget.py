"""Tests for the messages between the figure widget and the browser."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any

import ipywidgets as widgets
import numpy as np
import pytest

from moe_fragment.viz.charts import Axis, Bars, Line, Lines
from moe_fragment.viz.render import palette
from moe_fragment.viz.render.interactive import spec
from moe_fragment.viz.render.widget import Drawing, library


def test_click_reports_the_key() -> None:
    """An index would be unreliable, because figures change and zero-length bars are omitted."""
    clicks: list[tuple[str, str]] = []
    lengths = np.array([0.0, 2.0, 1.0])
    chart = Bars(title="", x=Axis(label=""), names=("a", "b", "c"), parts=(("part", lengths, "#000000"),))
    drawn = spec(chart)
    assert drawn["data"][0]["customdata"] == ["b", "c"]
    drawing = Drawing({"bars": drawn}, {"bars": False}, lambda panel, key: clicks.append((panel, key)))
    drawing._handle_custom_msg({"clicked": ["bars", "c"]}, [])
    assert clicks == [("bars", "c")]


def test_state_is_resent_after_a_lost_message(monkeypatch: pytest.MonkeyPatch) -> None:
    chart = Lines(title="before", x=Axis(label=""), y=Axis(label=""), lines=())
    drawing = Drawing({"curves": spec(chart)}, {"curves": False}, lambda panel, key: None)
    sent: list[dict[str, Any]] = []
    monkeypatch.setattr(drawing, "_send", lambda message, buffers=None: sent.append(message))
    drawing.draw({"curves": spec(replace(chart, title="after"))})
    (lost,) = sent
    assert lost["state"] == {"heading_curves": '["after",""]', "version": 1}
    for has, answers in ((1, ["custom"]), (0, ["update", "custom"]), (-1, ["update", "custom"])):
        sent.clear()
        drawing._handle_custom_msg({"has": has}, [])
        assert [message["method"] for message in sent] == answers
        assert sent[-1]["content"] == {"sent": 1}
        assert len(sent) == 1 or sent[0]["state"].items() >= lost["state"].items()


def test_all_figure_colours_have_dark_variants() -> None:
    line = Line(label="#ffffff", x=np.ones(1), y=np.ones(1), colour=palette.cluster(0))
    drawn = spec(Lines(title="", x=Axis(label=""), y=Axis(label=""), lines=(line,)))
    found = {colour for colour in re.findall("#[0-9a-f]{6}", str(drawn)) if colour != line.label}
    assert found <= palette.DARK.keys()


def test_trace_uid_is_independent_of_position() -> None:
    """Otherwise, removing a trace would change which trace is hidden."""

    def curves(*names: str) -> Lines:
        lines = tuple(Line(label=name, x=np.ones(1), y=np.ones(1), colour="#000000") for name in names)
        return Lines(title="", x=Axis(label=""), y=Axis(label=""), lines=lines)

    both, second = spec(curves("a", "b", "b")), spec(curves("b"))
    names = [trace["uid"] for trace in both["data"]]
    assert len(set(names)) == len(names)
    assert second["data"][0]["uid"] == names[1]


def test_library_is_recreated_after_closing_all_widgets() -> None:
    first = library()
    assert library() is first
    widgets.Widget.close_all()
    assert library() is not first
