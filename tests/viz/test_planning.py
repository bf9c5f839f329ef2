"""Tests for `PlanView`."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
import yaml

from moe_fragment import Recipe
from moe_fragment.planning import fleet_of, plan
from moe_fragment.train.model_builder import check_model
from moe_fragment.viz import PlanView, ViewError
from moe_fragment.viz.charts import Bars, Heatmap, Lines, TableChart, Timeline
from tests.patience import scale_timeout

TOPOLOGIES = Path(__file__).parents[2] / "recipes" / "topologies"


@pytest.fixture(scope="module")
def shared() -> Iterator[PlanView]:
    """Open a view of two clusters with eight accelerators each, and wait for its plan."""
    view = PlanView(model="Granite-3.0-1B-A400M", size=8, batch=512, rtt="30 ms", bandwidth="1 Gbit/s")
    assert view.plan.rows
    yield view
    view.close()


@pytest.fixture
def view(shared: PlanView) -> PlanView:
    """Reset the shared view to its initial state."""
    shared.set(model="Granite-3.0-1B-A400M", bandwidth="1 Gbit/s", rtt="30 ms", every=30, clusters=2, plan=0)
    assert shared.plan.rows
    return shared


@pytest.mark.slow
def test_view_matches_the_planner(view: PlanView) -> None:
    """The best row, its numbers and the advice are those of `moe_fragment.plan` for the same question."""
    question = view.question()
    fleet, notes = fleet_of(question.topology, dtype="bf16")
    best = plan(question.job, fleet, notes=notes).best
    assert view.rows[0] == best
    table, bars = view.panels["table"], view.panels["plans"]
    assert isinstance(table, TableChart)
    assert isinstance(bars, Bars)
    assert table.rows[0][1] == best.name
    assert sum(lengths[0] for _, lengths, _ in bars.parts) == pytest.approx(best.useful_tokens_per_s / 1e3)
    assert best.name in view.advice[0]
    assert any("tokens take" in sentence for sentence in view.advice)


@pytest.mark.slow
def test_utilisation_curves_match_the_required_bandwidth(view: PlanView) -> None:
    """Curves rise with bandwidth and cross 50 % at the bandwidth that the table gives."""
    curves, needed = view.panels["utilisation"], view.panels["needed"]
    assert isinstance(curves, Lines)
    assert isinstance(needed, Heatmap)
    assert all(line.predicted for line in curves.lines)
    for place, line in enumerate(curves.lines):
        assert (np.diff(line.y) > -1).all(), line.label
        if needed.texts[place][0] != "never":
            crossing = np.interp(50.0, line.y, np.log(line.x))
            assert needed.values[place, 0] / 1e3 == pytest.approx(np.exp(crossing), rel=0.01)
    assert needed.values[2, 0] < needed.values[1, 0] < needed.values[0, 0]  # streaming, DiLoCo, synchronous


def test_every_control_changes_what_is_drawn(view: PlanView) -> None:
    """Changing the bandwidth moves the marker but not the curves."""
    charts = dict(view.panels)
    view.set(bandwidth="10 Gbit/s")
    curves = view.panels["utilisation"]
    assert isinstance(curves, Lines)
    assert isinstance(charts["utilisation"], Lines)
    assert np.array_equal(curves.lines[0].y, charts["utilisation"].lines[0].y)
    assert curves.marks != charts["utilisation"].marks
    assert view.panels["timeline"] != charts["timeline"]
    for change in (
        {"every": 100},
        {"rtt": "100 ms"},
        {"clusters": 3},
        {"accelerator": "A100-SXM-80"},
        {"size": 16},
    ):
        before = view.panels["needed"]
        view.set(**change)
        after = view.panels["needed"]
        assert isinstance(before, Heatmap)
        assert isinstance(after, Heatmap)
        assert not np.array_equal(before.values, after.values), change
    view.set(accelerator="H100-SXM-80", size=8)


@pytest.mark.slow
def test_search_runs_in_the_background(view: PlanView) -> None:
    """A slider change shows partial results immediately, and the latest request wins."""
    began = time.process_time()
    view.set(bandwidth="100 Mbit/s")
    assert "planning" in view.notice.value
    assert "search in progress" in view.panels["plans"].title
    view.set(bandwidth="200 Mbit/s")
    assert time.process_time() - began < scale_timeout(1)
    found = view.plan
    assert view.notice.value == ""
    assert 8e-9 * found.fleet.slowest_bytes_per_s == pytest.approx(0.2, rel=0.05)
    assert view.rows[0] == found.best


@pytest.mark.slow
def test_selected_plan_stays_selected_after_reranking(view: PlanView) -> None:
    place = next(place for place, row in enumerate(view.rows) if row.method == "synchronous")
    view.set(plan=place)
    name, words = view.chosen.name, view.advice[0]
    assert words.startswith(name)
    view.set(bandwidth="5 Gbit/s")
    assert view.plan
    assert view.chosen.name == name
    assert view.panels["table"].chosen == view.state["plan"]  # type: ignore[union-attr]


@pytest.mark.slow
def test_model_that_does_not_fit_shows_an_error(view: PlanView) -> None:
    view.set(model="DeepSeek-V3")
    with pytest.raises(ViewError, match="671 billion parameters do not fit"):
        _ = view.plan
    assert "do not fit" in view.notice.value
    assert not view.rows
    timeline = view.panels["timeline"]
    assert isinstance(timeline, Timeline)
    assert not timeline.intervals
    assert view.picture().startswith(b"\x89PNG")
    with pytest.raises(ViewError, match="671 billion parameters do not fit"):
        view.save("never.yaml")


@pytest.mark.parametrize(
    ("asked", "sentence"),
    [
        ({"bandwidth": "0 Gbit/s"}, "bandwidth: expected more than 0, got 0 Gbit/s"),
        ({"bandwidth": "5"}, "expected a rate with its unit"),
        ({"model": "GPT-2"}, "model: expected one of Mixtral-8x7B"),
        ({"accelerator": "abacus"}, "accelerator: unknown accelerator 'abacus'"),
        ({"topology": "missing.yaml"}, "missing.yaml: no such file"),
        ({"topology": TOPOLOGIES / "two-local.yaml"}, "set matmul_tflops or step_s_per_token"),
        ({"batch": 1}, "batch: expected at least one sequence per cluster"),
        ({"clusters": 9}, "clusters: expected a number of clusters from 2 to 8, got 9"),
        ({"every": 0}, "every: expected at least 1 step"),
    ],
)
def test_invalid_argument_raises_view_error(asked: dict[str, object], sentence: str) -> None:
    with pytest.raises(ViewError, match=sentence):
        PlanView(**asked)  # type: ignore[arg-type]


@pytest.mark.slow
def test_topology_initializes_the_controls() -> None:
    view = PlanView(TOPOLOGIES / "metro.yaml", "DeepSeek-V3", batch=2048)
    assert view.state["bandwidth"] == "6400 Gbit/s"
    assert "accelerator" not in view.state
    assert view.question().topology.names == ("north", "south")
    assert view.plan.best.prediction.step_s > 0
    view.set(bandwidth="500 Gbit/s")
    assert view.question().topology.links[0].bandwidth_bytes_per_s == pytest.approx(62.5e9)
    view.close()


@pytest.mark.timeout(300)
@pytest.mark.slow
def test_saved_recipe_is_launchable(view: PlanView, tmp_path: Path) -> None:
    """The recipe matches the plan. Existing files and unlaunchable plans are rejected."""
    path = view.save(tmp_path / "two-labs.yaml")
    check_model(Recipe.load(path), Recipe.load(path).fleet())  # as launch does
    recipe, row = yaml.safe_load(path.read_text()), view.chosen
    assert recipe["name"] == "two-labs"
    assert recipe["sync"]["every"] == row.candidate.every
    assert recipe["train"]["shares"] == dict(zip(row.clusters, row.candidate.batches, strict=True))
    assert [cluster["name"] for cluster in recipe["topology"]["clusters"]] == list(row.clusters)
    before = path.read_bytes()
    with pytest.raises(ViewError, match="already exists; choose another file name"):
        view.save(path)
    assert path.read_bytes() == before
    view.set(model="Grok-1", size=256)
    assert view.plan
    with pytest.raises(ViewError, match="no supported transformers model type"):
        view.save(tmp_path / "grok.yaml")
    view.set(size=8)
    assert [file.name for file in tmp_path.iterdir()] == ["two-labs.yaml"]
