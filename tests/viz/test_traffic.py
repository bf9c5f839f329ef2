"""Tests for the routing traffic charts and `TrafficView`, using the run in `uneven.py`."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

from moe_fragment.viz import TrafficView, ViewError
from moe_fragment.viz.charts import Flow, Map
from moe_fragment.viz.data import traffic as traffic_data
from moe_fragment.viz.data.traffic import History
from moe_fragment.viz.figures import traffic as figures
from moe_fragment.viz.figures.run_traffic import traffic_charts
from moe_fragment.viz.render import palette
from moe_fragment.viz.run import Run
from tests.viz.uneven import record_uneven

NAMES = ("ada", "bob", "cyd")
ADA, BOB, CYD = map(palette.cluster, range(3))
FLOWS = np.array([[4.0, 3.0, 1.0, 2.0], [1.0, 2.0, 15.0, 2.0], [4.0, 1.0, 2.0, 23.0]])
"""[cluster][expert]"""
OWNERS = ((0,), (0,), (1,), (0, 2))
"""ada holds experts 0 and 1, bob 2, and both ada and cyd 3."""


@pytest.fixture
def home(tmp_path: Path) -> Path:
    """The directory of a run of ada, bob and cyd; bob did not record its last step."""
    return record_uneven(tmp_path / "run")


@pytest.fixture
def view(home: Path) -> Iterator[TrafficView]:
    """A view of that run, without a browser."""
    shown = TrafficView(home)
    yield shown
    shown.close()


def chart(view: TrafficView, name: str) -> Any:
    return view.panels[name]


def uses(shown: Map) -> dict[tuple[str, str], float]:
    """Return each link's utilisation in percent, keyed by (source, target)."""
    return {
        (shown.names[edge.source], shown.names[edge.target]): round(100 * edge.use, 6) for edge in shown.edges
    }


def flowing(shown: Flow) -> dict[tuple[str, str], float]:
    """Return the flow amounts, keyed by the names of both nodes."""
    return {
        (shown.names[source], shown.names[target]): amount
        for source, target, amount in zip(shown.source, shown.target, shown.amounts.tolist(), strict=True)
    }


def test_map_shows_each_direction_of_a_link_the_busiest_first() -> None:
    """Links are ordered by utilisation, not by bytes."""
    sent = np.array([[0.0, 3e6], [5e6, 0.0]])
    use, capacity = np.array([[np.nan, 0.3], [0.1, np.nan]]), np.array([[np.nan, 10e6], [50e6, np.nan]])
    shown = figures.fleet_map(("ada", "bob"), sent, use, capacity, np.array([100.0, 400.0]))
    assert [(edge.source, edge.target, edge.use) for edge in shown.edges] == [(0, 1, 0.3), (1, 0, 0.1)]
    assert [edge.text for edge in shown.edges] == [
        "ada to bob: 3 MB per step, 30.0% of 80 Mbit/s",
        "bob to ada: 5 MB per step, 10.0% of 400 Mbit/s",
    ]
    assert shown.caption == "The busiest link, ada to bob, runs at 30% of its capacity."
    assert shown.sizes.tolist() == [0.25, 1.0]
    assert shown.texts == ("ada: 100 tokens per step", "bob: 400 tokens per step")


def test_map_of_many_clusters_shows_the_busiest_links() -> None:
    """The first cluster sends most and the last least, so that the links of five are left."""
    sent = np.arange(49.0, 0.0, -1.0).reshape(7, 7)
    unknown = np.full((7, 7), np.nan)
    shown = figures.fleet_map(tuple("abcdefg"), sent, unknown, unknown, np.ones(7))
    assert shown.title == "Clusters and the 30 busiest of 42 links"
    assert [(edge.source, edge.target) for edge in shown.edges] == [
        (source, target) for source in range(5) for target in range(7) if source != target
    ]


def test_map_reports_unknown_capacities() -> None:
    sent, unknown = np.array([[0.0, 3e6], [np.nan, 0.0]]), np.full((2, 2), np.nan)
    shown = figures.fleet_map(("ada", "bob"), sent, unknown, unknown, np.zeros(2))
    assert np.isnan([edge.use for edge in shown.edges]).all()
    assert [edge.text for edge in shown.edges] == [
        "ada to bob: 3 MB per step, capacity not known",
        "bob to ada: nothing recorded",
    ]
    assert shown.sizes.tolist() == [0, 0]


def test_matrix_has_sources_down_and_targets_across() -> None:
    tokens = np.array([[1.0, 2.0], [3.0, 4.0]])
    shown = figures.token_matrix(("ada", "bob"), tokens, "5")
    assert_array_equal(shown.values, tokens)
    assert (shown.y.label, shown.x.label) == ("from cluster", "to cluster")
    assert shown.x.ticks == shown.y.ticks == ("ada", "bob")
    assert shown.title == "Dispatch matrix, layer 5"
    assert shown.caption.startswith("50% are local. A token counts once per layer and destination cluster.")
    assert figures.token_matrix(("ada", "bob"), tokens, None).title.endswith("summed over all MoE layers")


def test_loads_of_all_layers_mark_experts_with_one_owner() -> None:
    loads = np.array([[0.5, 0.5, 0.0, 3.0]])
    shown = figures.expert_loads(loads, ("5",), (OWNERS,), NAMES)
    assert_array_equal(shown.values, loads)
    assert (shown.y.ticks, shown.x.ticks) == (("5",), ("0", "1", "2", "3"))
    assert (shown.owners, shown.owner_names) == (((0, 0, 1, -1),), NAMES)
    assert 3.0 <= shown.scale_max <= 3.4
    assert figures.expert_loads(loads / 3, ("5",), (OWNERS,), NAMES).scale_max == 2.0


def test_owners_are_left_out_where_unknown_or_too_many() -> None:
    unknown = figures.expert_loads(np.ones((1, 4)), ("5",), (), NAMES)
    many = figures.expert_loads(np.ones((1, 1025)), ("5",), (((0,),) * 1025,), NAMES)
    for shown in (unknown, many):
        assert (shown.title, shown.owners, shown.owner_names) == ("Expert load", (), ())


def test_loads_of_a_layer_have_the_colour_of_their_owner() -> None:
    """cyd holds no expert alone."""
    shown = figures.layer_loads(FLOWS, OWNERS, NAMES, "1")
    assert [(label, tokens.tolist(), colour) for label, tokens, colour in shown.parts] == [
        ("ada", [9, 6, 0, 0], ADA),
        ("bob", [0, 0, 18, 0], BOB),
        ("several clusters", [0, 0, 0, 27], palette.GREY),
    ]
    ((label, tokens, _),) = figures.layer_loads(FLOWS, (), NAMES, "1").parts
    assert (label, tokens.tolist()) == ("owner not recorded", [9, 6, 18, 27])


def test_tokens_flow_to_the_holders_of_their_experts() -> None:
    """Tokens for expert 3 stay local on ada and cyd, which hold replicas."""
    shown = figures.token_flow(FLOWS, OWNERS, NAMES, "1")
    assert flowing(shown) == {
        ("tokens of ada", "experts of ada"): 4 + 3 + 2,
        ("tokens of ada", "experts of bob"): 1,
        ("tokens of bob", "experts of ada"): 1 + 2,
        ("tokens of bob", "experts of bob"): 15,
        ("tokens of bob", "experts of several clusters"): 2,
        ("tokens of cyd", "experts of ada"): 4 + 1,
        ("tokens of cyd", "experts of bob"): 2,
        ("tokens of cyd", "experts of cyd"): 23,
    }
    assert shown.sides == (0, 0, 0, 1, 1, 1, 1)
    assert shown.colours == (ADA, BOB, CYD, ADA, BOB, CYD, palette.GREY)
    assert shown.node_totals.tolist() == [10, 20, 30, 9 + 3 + 5, 1 + 15 + 2, 23, 2]


def test_empty_flow_shows_the_reason() -> None:
    assert figures.token_flow(0 * FLOWS, OWNERS, NAMES, "1").empty == "nothing was recorded yet"
    unknown = figures.token_flow(FLOWS, (), NAMES, "1")
    assert (len(unknown.amounts), unknown.empty) == (0, "the placement of the experts was not recorded")


def test_remote_fraction_is_in_per_cent() -> None:
    history = History(
        np.array([10.0, 20.0]),
        np.array([0.1, 0.25]),
        np.zeros((2, 2, 2)),
        np.zeros((2, 2), bool),
        overall_remote=0.2,
    )
    shown = figures.remote_fraction(history, 20)
    assert (shown.lines[0].x.tolist(), shown.lines[0].y.tolist()) == ([10, 20], [10, 25])
    assert (shown.x.span, [mark.x for mark in shown.marks]) == ((10, 20), [20])
    assert shown.caption == "20% of all (token, expert) pairs of the run."
    assert figures.remote_fraction(history, None).marks == ()


def test_minor_links_are_averaged() -> None:
    """Four clusters have twelve: MB from a to the others 1, 2 and 3, from b 4, 5 and 6, and so on."""
    sent = np.zeros((2, 4, 4))
    sent[1][~np.eye(4, dtype=bool)] = 1e6 * np.arange(1, 13)
    shown = figures.link_bytes(
        History(np.array([1.0, 2.0]), np.zeros(2), sent, np.zeros((2, 4), bool)), tuple("abcd"), None
    )
    assert {line.label: line.y.tolist() for line in shown.lines} == {
        "d to c": [0, 12],
        "d to b": [0, 11],
        "d to a": [0, 10],
        "c to d": [0, 9],
        "c to b": [0, 8],
        "c to a": [0, 7],
        "mean of 6 others": [0, (1 + 2 + 3 + 4 + 5 + 6) / 6],
    }


def test_symmetric_link_has_one_curve() -> None:
    """Two identical curves would hide each other."""
    sent = np.zeros((2, 3, 3))
    sent[:, 0, 1] = sent[:, 1, 0] = 2e6
    sent[:, 0, 2], sent[:, 2, 0] = 3e6, 1e6
    shown = figures.link_bytes(
        History(np.array([1.0, 2.0]), np.zeros(2), sent, np.zeros((2, len(NAMES)), bool)), NAMES, None
    )
    assert {line.label: line.y.tolist() for line in shown.lines} == {
        "ada to cyd": [3, 3],
        "ada and bob, each way": [2, 2],
        "cyd to ada": [1, 1],
        "bob and cyd, each way": [0, 0],
    }


def test_view_begins_with_the_last_steps_and_all_layers(view: TrafficView) -> None:
    """Their mean is 3 times step 4 for ada and cyd, and once for bob; a step takes 2 s."""
    assert view.state == {"step": 7, "layer": -1, "window": 10, "follow": False}
    assert list(view.panels) == ["map", "matrix", "loads", "experts", "flow", "remote", "links"]
    assert_array_equal(chart(view, "matrix").values, [[48, 6, 6], [4, 21, 5], [21, 9, 120]])
    assert uses(chart(view, "map")) == {
        ("ada", "bob"): 60,  # 1.2 MB in 2 s, of 1 MB/s
        ("ada", "cyd"): 15,
        ("bob", "ada"): 15,
        ("bob", "cyd"): 2.5,
        ("cyd", "ada"): 30,
        ("cyd", "bob"): 9,
    }
    assert_allclose(chart(view, "map").sizes, [30 / 90, 20 / 90, 1])
    assert_allclose(chart(view, "remote").lines[0].y, [23, 23, 20])
    links = {line.label: line.y.tolist() for line in chart(view, "links").lines}
    assert (links["cyd to ada"], links["bob to ada"]) == ([1.6, 3.2, 9.6], [1.2, 2.4, 0])


def test_step_and_window_choose_what_is_averaged(view: TrafficView) -> None:
    view.set(step=4)
    assert_array_equal(chart(view, "matrix").values, [[16, 2, 2], [4, 21, 5], [7, 3, 40]])
    assert_allclose(chart(view, "loads").values, [[0.6, 0.4, 1.2, 1.8], [0.8, 0.7, 1.5, 1.0]])
    assert uses(chart(view, "map"))["ada", "bob"] == 40
    assert [mark.x for name in ("remote", "links") for mark in chart(view, name).marks] == [4, 4]
    view.set(step=7, window=1)
    assert_array_equal(chart(view, "matrix").values, [[96, 12, 12], [0, 0, 0], [42, 18, 240]])
    assert uses(chart(view, "map"))["ada", "bob"] == 80
    assert uses(chart(view, "map"))["bob", "ada"] == 0
    view.set(step=6)  # not recorded: the one before
    assert_array_equal(chart(view, "matrix").values, [[32, 4, 4], [8, 42, 10], [14, 6, 80]])


def test_layer_chooses_matrix_bars_and_flow(view: TrafficView) -> None:
    """The control is an index among the MoE layers; index 1 is the model's layer 3."""
    view.set(step=4)
    assert chart(view, "experts").title == "Expert load per MoE layer, by owner"
    assert {label: tokens.tolist() for label, tokens, _ in chart(view, "experts").parts} == {
        "ada": [9 + 6, 10],
        "bob": [18, 8],
        "cyd": [0, 7 + 15],
        "several clusters": [27, 0],
    }
    assert chart(view, "flow").title == "Token flow in all layers"
    assert flowing(chart(view, "flow"))["tokens of bob", "experts of several clusters"] == 2
    assert flowing(chart(view, "flow"))["tokens of cyd", "experts of cyd"] == 23 + 17
    view.set(layer=1)
    assert chart(view, "matrix").title == "Dispatch matrix, layer 3"
    assert_array_equal(chart(view, "matrix").values, [[7, 1, 2], [1, 6, 3], [2, 1, 17]])
    assert {label: tokens.tolist() for label, tokens, _ in chart(view, "experts").parts} == {
        "ada": [0, 0, 0, 10],
        "bob": [8, 0, 0, 0],
        "cyd": [0, 7, 15, 0],
    }
    assert flowing(chart(view, "flow")) == {
        (f"tokens of {source}", f"experts of {target}"): tokens
        for source, row in zip(NAMES, ([7, 1, 2], [1, 6, 3], [2, 1, 17]), strict=True)
        for target, tokens in zip(NAMES, row, strict=True)
    }
    assert chart(view, "loads").values.shape == (2, 4)


@pytest.mark.parametrize(
    "wrong",
    [{"steps": 4}, {"step": "four"}, {"step": 8}, {"layer": 2}, {"window": 5}, {"window": 5, "step": 4}],
)
def test_invalid_control_value_is_rejected(view: TrafficView, wrong: dict[str, Any]) -> None:
    before, panels = view.state, view.panels
    with pytest.raises(ViewError, match=f"^{next(iter(wrong))}: "):
        view.set(**wrong)
    assert view.state == before
    assert view.panels is panels


def test_before_the_first_step_charts_are_empty(home: Path) -> None:
    run = Run(home)
    charts: dict[str, Any] = traffic_charts(
        run, traffic_data.window(run.log, 3, 10), None, traffic_data.history(run.log)
    )
    assert {edge.text.partition(": ")[2] for edge in charts["map"].edges} == {"nothing recorded"}
    assert np.isnan(charts["matrix"].values).all()
    assert np.isnan(charts["loads"].values).all()
    assert (len(charts["flow"].amounts), charts["flow"].empty) == (0, "nothing was recorded yet")


def test_utilisation_is_unknown_without_a_topology(home: Path) -> None:
    for file in home.glob("*/topology.yaml"):
        file.unlink()
    view = TrafficView(home)
    assert np.isnan([edge.use for edge in chart(view, "map").edges]).all()
    assert chart(view, "map").edges[0].text == "cyd to ada: 4.8 MB per step, capacity not known"
    view.close()
