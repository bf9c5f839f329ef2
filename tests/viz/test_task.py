"""The view of a sweep's test results."""

import pandas as pd
import pytest

from moe_fragment.viz import TaskView, ViewError

RUNS = {"exact": (2, 2e9, 1.0), "compressed": (2, 2e7, 1.1), "alone": (1, 0, 2.0)}
"""Clusters, bytes sent, and the factor on the loss."""


@pytest.fixture
def sweep(tmp_path):
    rows = []
    curves = []
    for name, (clusters, sent, factor) in RUNS.items():
        for seed, loss in enumerate([0.1, 0.2, 0.3]):
            key = {"run": name, "seed": seed}
            results = {"test_loss": loss * factor, "accuracy": 1 - loss - factor / 10}
            rows.append(key | results | {"status": "complete", "clusters": clusters, "wan_bytes": sent})
            curves.append(key | {"step": 50, "wan_bytes": sent / 2, "eval_loss": 2 * loss * factor})
            curves.append(key | {"step": 100, "wan_bytes": sent, "eval_loss": loss * factor})
    rows.append({"run": "compressed", "seed": 3, "status": "failed"})
    pd.DataFrame(rows).to_csv(tmp_path / "table.csv", index=False)
    pd.DataFrame(curves).to_csv(tmp_path / "curves.csv", index=False)
    return tmp_path


def test_pairing_cancels_the_variation_between_seeds(sweep):
    exact, compressed, _ = TaskView(sweep).panels["summary"].rows
    assert exact == ("exact", "3", "2 GB", "70.0 ± 24.8", "", "0.200 ± 0.248", "")
    assert compressed[:3] == ("compressed", "3", "20 MB")
    assert compressed[4] == "-1.0 ± 0.0"
    assert compressed[6] == "+10.0 ± 0.0"


def test_run_without_traffic_is_a_line_on_the_logarithmic_axis(sweep):
    exact, _, alone = TaskView(sweep).panels["accuracy"].lines
    assert exact.points
    assert exact.x.tolist() == [2000]
    assert not alone.points
    assert alone.x.tolist() == [10, 4000]


def test_untrained_baseline_does_not_stretch_the_axes(sweep):
    table = pd.read_csv(sweep / "table.csv")
    untuned = table[:1].assign(run="untuned", wan_bytes=0, test_loss=5.0)
    pd.concat([table, untuned]).to_csv(sweep / "table.csv")
    panels = TaskView(sweep).panels
    assert [line.label for line in panels["loss"].lines] == list(RUNS)
    assert panels["summary"].rows[-1][0] == "untuned"


def test_bandwidth_decides_which_run_is_first(sweep):
    view = TaskView(sweep)
    view.set(bandwidth="100 Mbit/s", step_time="1 s", target=0.3)
    ranking = view.panels["time"]
    assert ranking.names == ("compressed", "exact", "alone")
    assert ranking.parts[0][1][1] == pytest.approx(75 + 0.75e9 / 12.5e6)
    assert ranking.texts[2] == "not reached"
    view.set(bandwidth="10 Gbit/s")
    assert view.panels["time"].caption == "exact reaches it first."


def test_sweep_without_test_results_is_refused(sweep):
    table = pd.read_csv(sweep / "table.csv")
    table.drop(columns=["test_loss", "accuracy"]).to_csv(sweep / "table.csv")
    with pytest.raises(ViewError, match="set `test_files` in the sweep"):
        TaskView(sweep)
