"""Tests for `CompressionView`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import Recipe
from moe_fragment.viz import CompressionView, Training, ViewError
from moe_fragment.viz.charts import Lines
from tests.train.runs import ROOT
from tests.viz.recorded import Recorded
from tests.viz.sweeps import write_tables

SWEEP = ROOT / "recipes" / "sweeps" / "compression.yaml"


@pytest.fixture
def view(tmp_path: Path) -> CompressionView:
    """Open a view that shows all four runs."""
    return CompressionView(write_tables(tmp_path))


def chart(view: CompressionView, name: str) -> Lines:
    found = view.panels[name]
    assert isinstance(found, Lines)
    return found


def labels(view: CompressionView, name: str = "loss") -> list[str]:
    return [line.label for line in chart(view, name).lines]


def test_opens_with_the_runs_of_most_seeds(view: CompressionView) -> None:
    assert view.state["runs"] == ["plain", "rare", "tight", "owing"]
    loss = chart(view, "loss").lines
    assert [line.band is None for line in loss] == [False, False, True, True]
    assert loss[0].y == pytest.approx([3.1, 2.1])
    assert labels(view, "error") == labels(view)[2:]
    assert labels(view, "owed") == labels(view)[3:]
    assert labels(view, "apart") == labels(view)[1:], "summed gradients leave no distance"
    assert (view.state["x"], chart(view, "loss").x.label) == (
        "wan_bytes",
        "cumulative WAN traffic (MB)",
    )
    assert chart(view, "loss").caption.startswith("Lowest loss: all-reduce (2.10). ")
    assert chart(view, "loss").caption.endswith(" (500x less, loss 2.50).")
    least = "Least traffic within 0.1 of the lowest loss: local SGD H 16, int4, 12 B per step."
    assert chart(view, "cost").caption == least
    assert view.picture().startswith(b"\x89PNG")


def test_against_steps_bytes_and_time(view: CompressionView) -> None:
    seen = {}
    for axis in ("step", "wan_bytes", "seconds"):
        view.set(x=axis)
        drawn = chart(view, "loss")
        seen[axis] = (drawn.x.label, drawn.x.log, list(drawn.lines[0].x))
    assert seen == {
        "step": ("step", False, [30, 60]),
        "wan_bytes": ("cumulative WAN traffic (MB)", True, pytest.approx([0.03, 0.06])),
        "seconds": ("training time (s, emulated links)", False, [3, 6]),
    }


def test_filters_select_the_curves(view: CompressionView) -> None:
    view.set(strategy=["local SGD"], bits=["4", "32"], density=["100 %"])
    assert view.state["runs"] == ["rare", "tight"]
    points = chart(view, "cost").lines[0]
    assert len(set(points.colours)) == 3, "two curves, and the others faint"
    view.set(strategy=[], bits=[], density=[])
    assert len(view.state["runs"]) == 4


def test_a_click_adds_and_removes(view: CompressionView) -> None:
    colours = {line.label: line.colour for line in chart(view, "loss").lines}

    def click(loss: float) -> None:
        line = chart(view, "cost").lines[0]
        point = int(np.argmin(np.abs(line.y - loss)))
        view.clicked("cost", line.keys[point])

    click(2.15)  # mean of two seeds
    assert view.state["runs"] == ["plain", "tight", "owing"]
    assert all(line.colour == colours[line.label] for line in chart(view, "loss").lines)
    click(2.15)
    assert view.state["runs"] == ["plain", "tight", "owing", "rare"]


def test_add_and_remove_by_name_and_by_directory(view: CompressionView, tmp_path: Path) -> None:
    view.remove("plain")
    with pytest.raises(
        ViewError, match="plain: cannot remove a run that is not shown; expected one of rare, tight, owing"
    ):
        view.remove("plain")
    view.add("plain")
    recorded = Recorded(tmp_path / "mine", clusters=2, sync={"strategy": "diloco", "every": 8})
    recorded.write(8)
    recorded.writers[0].evaluation(8, 2.5, 10)
    view.add(tmp_path / "mine")
    view.add(str(tmp_path / "mine"))
    assert view.state["runs"][-2:] == ["plain", "mine"]
    assert labels(view)[-1] == "DiLoCo H 8"
    recorded.write(8)
    recorded.writers[0].evaluation(16, 2.4, 10)
    recorded.close()
    assert view.poll()
    view.redraw()
    assert list(chart(view, "loss").lines[-1].y) == [2.5, 2.4]
    with pytest.raises(ViewError, match="nowhere"):
        view.add("nowhere")


def test_no_more_curves_than_colours() -> None:
    view = CompressionView(ROOT / "notebooks" / "recorded" / "compression")
    view.set(strategy=["local SGD"])
    assert len(view.state["runs"]) == 7
    assert "23 more runs match" in view.notice.value
    assert len({line.colour for line in chart(view, "loss").lines}) == 7
    with pytest.raises(ViewError, match="7 curves are shown already"):
        view.add("allreduce")


class FakeTraining:
    """Patches `Training` so that starting it launches no process."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, home: Path) -> None:
        self.home = home
        self.running = False
        monkeypatch.setattr(Training, "start", self._start)
        monkeypatch.setattr(Training, "running", property(lambda _: self.running))

    def _start(self) -> None:
        self.running = True


def test_a_new_run_appears_among_the_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    fake = FakeTraining(monkeypatch, tmp_path)
    monkeypatch.setattr(CompressionView, "follow", lambda self: None)
    view = CompressionView(write_tables(tmp_path), sweep_file=SWEEP)
    assert view.new is not None
    late = view.new.training
    training = view.train(strategy="local_sgd", every=16, codec="top 1.6 %, feedback", steps=60)
    assert fake.running
    assert late is not training
    assert late.start() is training, "an outdated button starts the replacement"
    assert training.run_dir == tmp_path / "runs" / "new-local_sgd-H16-top-1.6-feedback-60"
    assert not view.poll(), "no log yet"
    sync: dict[str, Any] = {
        "strategy": "local_sgd",
        "every": 16,
        "codec": {"topk": {"k": 64}},
        "error_feedback": 0.95,
    }
    recorded = Recorded(training.run_dir, clusters=2, sync=sync)
    recorded.write(30)
    recorded.writers[0].evaluation(30, 3.0, 10)
    recorded.close()
    assert view.poll()
    view.redraw()
    assert labels(view)[-1] == "new: local SGD H 16, top 1.6 %, feedback"
    with pytest.raises(ViewError, match="new_codec: invalid value 'int3'"):
        view.train(codec="int3")


@pytest.mark.slow
def test_new_runs_have_valid_recipes() -> None:
    """Covers every strategy and codec. Butterfly rejects codecs."""
    view = CompressionView(ROOT / "notebooks" / "recorded" / "compression", sweep_file=SWEEP)
    assert view.new is not None
    strategies = [value for _, value in view.new.controls["new_strategy"].options]
    codecs = view.new.controls["new_codec"].options
    for strategy, codec in [*((name, "none") for name in strategies), *(("diloco", name) for name in codecs)]:
        view.set(new_strategy=strategy, new_codec=codec, new_every=16)
        training = view.new.training
        recipe = Recipe.load(training.recipe, training.overrides)
        assert recipe.run_directory.absolute() == training.run_dir
        assert recipe.sync.strategy == strategy
        assert (recipe.sync.codec is None) == (codec == "none")
        assert (recipe.sync.error_feedback or 0) == (0.95 if "feedback" in codec else 0)
    view.set(new_strategy="butterfly", new_codec="int4")
    with pytest.raises(ConfigError, match="sync.codec: has no effect with strategy butterfly"):
        Recipe.load(view.new.training.recipe, view.new.training.overrides)
