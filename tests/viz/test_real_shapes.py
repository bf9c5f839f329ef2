"""Tests that charts stay legible with as many layers, experts and clusters as real models have."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from moe_fragment.observe import RunLog
from moe_fragment.viz.charts import Heatmap, is_wide
from moe_fragment.viz.data import traffic as traffic_data
from moe_fragment.viz.figures import traffic as figures
from moe_fragment.viz.render.interactive import spec
from moe_fragment.viz.render.labels import cells
from moe_fragment.viz.render.static import picture
from tests.viz.recorded import Recorded

NAMES = tuple(f"us-central-{index}" for index in range(8))


def even(experts: int, clusters: int) -> figures.Owners:
    return [(expert * clusters // experts,) for expert in range(experts)]


def loads(owners: list[figures.Owners], clusters: int) -> Heatmap:
    values = np.ones((len(owners), len(owners[0])))
    values[0, 0] = 30.0
    layers = [str(layer + 3) for layer in range(len(owners))]
    return figures.expert_loads(values, layers, owners, NAMES[:clusters])


@pytest.mark.parametrize(("layers", "experts", "clusters"), [(24, 32, 2), (61, 256, 8)])
def test_owners_are_drawn_above_the_cells(layers: int, experts: int, clusters: int) -> None:
    chart = loads([even(experts, clusters)] * layers, clusters)
    figure = spec(chart)
    strips = figure["data"][1:]
    edges = np.linspace(0, experts, clusters + 1) - 0.5
    assert [tuple(strip["x"][:2]) for strip in strips] == list(itertools.pairwise(edges))
    assert all(figure["layout"]["yaxis"]["range"][1] < strip["y"][0] < -0.5 for strip in strips)
    assert figure["layout"]["yaxis"]["labelalias"]["1"] == "4", "hovering names a layer that has no tick"
    assert is_wide(chart) == (experts == 256)


def test_columns_without_a_single_owner_get_no_strip() -> None:
    replicated = loads([[(0, 1)] * 32] * 24, 2)
    mixed = loads([even(32, 2), even(32, 2)[::-1]] * 12, 2)
    assert (replicated.title, mixed.title) == ("Expert load", "Expert load (owners differ by layer)")
    assert len(spec(replicated)["data"]) == len(spec(mixed)["data"]) == 1


def test_a_hot_expert_does_not_flatten_the_colours() -> None:
    chart = loads([even(32, 2)] * 24, 2)
    assert chart.scale_max == 4
    assert chart.caption.endswith("at 30x a balanced load. The colour scale ends at 4x.")


def test_matrix_of_eight_clusters_has_short_counts_and_every_name() -> None:
    chart = figures.token_matrix(NAMES, np.resize([491_063.0, 999_900.0, 12.0, np.nan], (8, 8)), None)
    assert cells(chart)[0][:4] == ["491k", "1M", "12", ""]
    labels = picture([chart]).axes[0].get_xticklabels()
    assert [(label.get_text(), label.get_rotation()) for label in labels] == [(name, 30) for name in NAMES]


def test_thin_bars_keep_their_colour_and_readable_ticks() -> None:
    chart = figures.layer_loads(np.ones((8, 256)), even(256, 8), NAMES, "3")
    assert {trace["marker"]["line"]["width"] for trace in spec(chart)["data"]} == {0}
    (axes,) = picture([chart]).axes
    assert axes.dataLim.bounds == pytest.approx((-0.5, 0, 256, 8))
    boxes = [label.get_window_extent() for label in axes.get_xticklabels()]
    assert not any(left.overlaps(right) for left, right in itertools.pairwise(boxes))


def test_load_read_in_blocks_matches_one_read(
    tmp_path: Path, record: Callable[..., Recorded], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(traffic_data, "_LOAD_BLOCK", 2)
    log = RunLog(record(tmp_path / "run").write(5).home)
    np.testing.assert_allclose(traffic_data.flows(log, log.step_numbers, None), log.load().mean(axis=0))
