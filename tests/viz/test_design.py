"""`DesignView` plans a design and its alternatives, and pairs the study's runs by seed."""

import pandas as pd
import pytest

from benchmarks import fleet
from benchmarks.architecture import large_sites, study
from moe_fragment.viz import DesignView, ViewError

COLUMNS = ["variant", "fleet", "rate_factor", "seed", "planned_bytes_per_token", "loss"]
RUNS = [
    ("dense", "one-process", 1, 0, 0, 3.0),
    ("dense", "one-process", 1, 1, 0, 3.5),
    ("every-layer", "one-process", 1, 0, 100, 2.8),
    ("every-layer", "one-process", 1, 1, 100, 3.1),
    ("few", "one-process", 1, 0, 10, 2.85),
    ("few", "one-process", 1, 1, 10, 3.2),
    ("few", "four-sites", 1, 0, 10, 2.9),
    # None of these counts: the tuning seed, another learning rate, and an unpaired seed.
    ("dense", "one-process", 1, 10, 0, 9.0),
    ("every-layer", "one-process", 1, 10, 100, 8.0),
    ("few", "one-process", 3, 0, 10, 9.0),
    ("few", "one-process", 1, 2, 10, 9.0),
]


def write(directory, runs):
    rows = pd.DataFrame(runs, columns=COLUMNS).assign(parameters=4e6, active_parameters=8e5)
    rows.to_csv(directory / "study.csv", index=False)
    return directory


def test_shares_of_the_gain_are_paired_by_seed(tmp_path):
    rows = DesignView(write(tmp_path, RUNS)).panels["quality"].rows
    assert [(name, seeds, traffic, share) for name, seeds, _, _, traffic, _, share in rows] == [
        ("dense", "2", "0", "0"),
        ("few, on four-sites", "1", "0.1", "50"),
        ("few", "2", "0.1", "75, 75"),
        ("every-layer", "2", "1", "100"),
    ]


def test_losses_count_on_seeds_that_only_the_dense_reference_has(tmp_path):
    runs = [run for run in RUNS if run[:4] != ("every-layer", "one-process", 1, 1)]
    rows = DesignView(write(tmp_path, runs)).panels["quality"].rows
    _, seeds, _, _, _, loss, share = next(row for row in rows if row[0] == "few")
    assert (seeds, loss, share) == ("2", "2.850, 3.200", "75")


def test_loss_differences_are_paired_by_seed(tmp_path):
    text = study.differences(pd.read_csv(write(tmp_path, RUNS) / "study.csv"))
    assert "| few | -0.150, -0.300 | +0.050, +0.100 |" in text
    assert "| few, on four-sites | -0.100 | +0.100 |" in text


def test_controls_change_traffic_time_and_memory(tmp_path):
    view = DesignView(write(tmp_path, RUNS))

    def totals(panel):
        return sum(lengths for _, lengths, _ in view.panels[panel].parts)

    designed, plain, *_ = totals("traffic")
    assert designed < plain / 10
    assert totals("time")[0] < totals("time")[1] / 3
    assert view.plans["replicated"].design.expansion < view.design.expansion / 2
    view.set(sparse_step=1, narrowing=1)
    assert totals("time")[0] == totals("time")[1]
    view.set(parameters=250e9, sites=2)
    assert view.panels["memory"].texts[0] == "does not fit" or view.plans["your design"].row.candidate.offload
    assert view.picture()


@pytest.mark.parametrize(
    ("runs", "message"),
    [([], "no seed has both"), (RUNS[2:], "no seed has both"), ([(*RUNS[0][:5], "low")], "'loss'")],
)
def test_unusable_file_is_refused(tmp_path, runs, message):
    with pytest.raises(ViewError, match=message):
        DesignView(write(tmp_path, runs))


@pytest.mark.slow
def test_predictions_for_large_sites_match_the_manual():
    page = (fleet.ROOT / "docs" / "benchmarks" / "architecture.md").read_text()
    assert fleet.table(large_sites.COLUMNS, large_sites.predictions()) in page
