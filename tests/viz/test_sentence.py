"""Tests for `SentenceView` and its per-token routing data."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from moe_fragment.observe.text_routing import RoutedText, RoutingError
from moe_fragment.placement import Placement, place_experts
from moe_fragment.viz import SentenceView, ViewError
from moe_fragment.viz.charts import Tiles
from moe_fragment.viz.data.token_routes import trace_routes
from moe_fragment.viz.figures.sentence import WIDTH, chosen_experts, cluster_usage
from moe_fragment.viz.render.interactive import spec
from moe_fragment.viz.render.static import picture
from tests.viz.recorded import Recorded

CLUSTERS = ("ada", "bob", "cyd")
PLACED = Placement(
    clusters=CLUSTERS,
    num_experts=6,
    layers={1: ((0, 1), (2, 3), (4, 5)), 3: ((0, 1, 2), (2, 3), (4, 5))},
)
"""Layer 3 has a second copy of expert 2."""
ROUTED = RoutedText(
    tokens=("<b>", " "),
    layers=(1, 3),
    num_experts=6,
    ids_LTK=np.array([[[2, 3, 4], [0, 1, 2]], [[2, 0, 4], [1, 0, 2]]]),
    weights_LTK=np.array([[[0.6, 0.3, 0.1], [0.4, 0.4, 0.2]], [[0.5, 0.25, 0.25], [1.2, 0.2, 0.2]]]),
)


def route(text: str) -> RoutedText:
    """Route each character deterministically among six experts in layers 1 and 3."""
    if not text:
        raise RoutingError("there is no text to route; type some")
    codes_T = np.array([ord(letter) for letter in text])
    ids_LTK = np.stack([np.stack([(codes_T + layer) % 6, (codes_T + 3) % 6], 1) for layer in (0, 1)])
    weights_LTK = np.broadcast_to([0.75, 0.25], ids_LTK.shape)
    return RoutedText(
        tokens=tuple(text), layers=(1, 3), num_experts=6, ids_LTK=ids_LTK, weights_LTK=weights_LTK
    )


def tiles(view: SentenceView, name: str) -> Tiles:
    chart = view.panels[name]
    assert isinstance(chart, Tiles)
    return chart


def test_token_is_dispatched_once_per_remote_cluster() -> None:
    from_ada = trace_routes(ROUTED, PLACED, home=0)
    assert from_ada.cluster_LTK.tolist() == [[[1, 1, 2], [0, 0, 1]], [[0, 0, 2], [0, 0, 0]]]
    assert from_ada.transfers_LTC.sum(-1).tolist() == [[2, 1], [1, 0]]  # three experts in two clusters
    from_cyd = trace_routes(ROUTED, PLACED, home=2)
    assert from_cyd.transfers_LTC.sum(-1).tolist() == [[1, 2], [1, 1]]
    assert from_cyd.cluster_LTK[1, 0, 0] == 0  # without distances, the first replica is used
    assert trace_routes(ROUTED, PLACED, home=2, near=(2, 1, 0)).cluster_LTK[1, 0, 0] == 1


def test_tiles_show_the_top_expert_or_one_layers_top_k() -> None:
    routes = trace_routes(ROUTED, PLACED, home=0)
    every = chosen_experts(ROUTED, routes, CLUSTERS, None)
    assert every.y.ticks == ("1", "3")
    assert every.kind.tolist() == [[1, 0], [0, 0]]
    assert every.texts == (("2", "0"), ("2", "1"))
    np.testing.assert_allclose(every.strength, np.array([[0.6, 0.4], [0.5, 0.75]]) / 0.75)
    assert every.hover[0][0] == (
        "token 1 '<b>', layer 1: expert 2 in bob 60%, expert 3 in bob 30%, expert 4 in cyd 10%; 2 WAN transfers"
    )
    one = chosen_experts(ROUTED, routes, CLUSTERS, 1)
    assert one.y.ticks == ("1st", "2nd", "3rd")
    assert one.kind.tolist() == [[0, 0], [0, 0], [2, 0]]
    assert one.texts == (("2", "1"), ("0", "0"), ("4", "2"))


def test_clusters_and_transfers_are_counted() -> None:
    routes = trace_routes(ROUTED, PLACED, home=0)
    every = cluster_usage(ROUTED, routes, CLUSTERS, None)
    assert every.y.ticks == ("ada (home)", "bob", "cyd", "WAN transfers")
    assert every.texts == (("1", "2"), ("1", "1"), ("2", ""), ("3", "1"))
    assert every.kind[2].tolist() == [2, -1]
    assert "4 WAN transfers, 2.0 per token" in every.title
    assert cluster_usage(ROUTED, routes, CLUSTERS, 1).texts == (("1", "1"), ("", ""), ("1", ""), ("1", ""))


def test_text_is_shown_as_it_was_typed() -> None:
    """Plotly interprets HTML, matplotlib interprets math, and both fonts lack some glyphs."""
    view = SentenceView(route, PLACED, "<i>&amp; $x$ 你\n")
    chart = tiles(view, "experts")
    assert "".join(chart.x.ticks) == "<i>&amp;␣$x$␣你↵"
    assert "".join(spec(chart)["layout"]["xaxis"]["ticktext"]) == "&lt;i&gt;&amp;amp;␣$x$␣你↵"
    labels = [label.get_text() for label in picture([chart]).axes[0].get_xticklabels()]
    assert labels == list(chart.x.ticks)
    assert view.picture().startswith(b"\x89PNG")


def test_controls_change_what_is_drawn() -> None:
    view = SentenceView(route, PLACED, "abc")
    assert view.state == {"text": "abc", "home": 0, "layer": -1, "first": 1}
    before = tiles(view, "visits")
    view.set(home=1)
    assert tiles(view, "visits").y.ticks[1] == "bob (home)"
    assert tiles(view, "visits").texts[-1] != before.texts[-1]
    view.set(layer=1)
    assert "layer 3" in tiles(view, "experts").title
    view.set(text="xyz")
    assert tiles(view, "experts").x.ticks == ("x", "y", "z")


def test_a_long_text_is_shown_in_parts() -> None:
    text = "".join(chr(97 + index % 26) for index in range(WIDTH + 7))
    view = SentenceView(route, PLACED, text)
    assert "".join(tiles(view, "experts").x.ticks) == text[:WIDTH]
    assert f"tokens 1 to {WIDTH} of {WIDTH + 7}" in tiles(view, "experts").title
    view.set(first=WIDTH + 1)  # the window is clamped to the end of the text
    assert "".join(tiles(view, "experts").x.ticks) == text[7:]
    assert "".join(tiles(view, "visits").x.ticks) == text[7:]
    view.set(text="short")
    assert "".join(tiles(view, "experts").x.ticks) == "short"


def test_a_text_runs_through_the_model_once() -> None:
    seen = []

    def counted(text: str) -> RoutedText:
        seen.append(text)
        return route(text)

    view = SentenceView(counted, PLACED, "once")
    view.set(layer=0, home=2)
    view.set(text="twice")
    assert seen == ["once", "twice"]


def test_routing_error_is_shown_and_the_charts_are_kept() -> None:
    view = SentenceView(route, PLACED, "abc")
    view.set(text="")
    assert "there is no text to route" in view.notice.value
    assert tiles(view, "experts").x.ticks == ("a", "b", "c")
    view.set(text="d")
    assert not view.notice.value
    with pytest.raises(ViewError, match="there is no text to route"):
        SentenceView(route, PLACED, "")


def test_placement_comes_from_a_run_and_must_fit(tmp_path: Path) -> None:
    for writer in Recorded(tmp_path / "run", layers=3, experts=6).write(1).writers:
        writer.close()
    view = SentenceView(route, tmp_path / "run", "abc")
    assert tiles(view, "visits").y.ticks[:3] == ("ada (home)", "bob", "cyd")
    with pytest.raises(
        ViewError, match="it places 8 experts in layers 0, 1, but the model has 6 in layers 1, 3"
    ):
        SentenceView(route, place_experts(CLUSTERS, num_experts=8, layers=2), "abc")
    for path in tmp_path.glob("run/*/placement.json"):
        path.unlink()
    with pytest.raises(ViewError, match=r"has no placement\.json, which records"):
        SentenceView(route, tmp_path / "run", "abc")
    with pytest.raises(ViewError, match="nowhere"):
        SentenceView(route, tmp_path / "nowhere", "abc")
