"""`SitesView` pairs runs by seed, and picks the most exact method that a link hides."""

import pandas as pd
import pytest

from moe_fragment.viz import SitesView, ViewError

COLUMNS = ["split", "steps", "batch", "method", "sites", "learning_rate", "seed", "loss", "accuracy"]
RUNS = [
    ("test", 100, 32, "exact", 1, 4e-3, 0, 0.2, 0.70),
    ("test", 100, 32, "exact", 1, 4e-3, 1, 0.4, 0.60),
    ("test", 100, 32, "int4-1-overlapped", 4, 6e-3, 0, 0.22, 0.68),
    ("test", 100, 32, "int4-1-overlapped", 4, 6e-3, 1, 0.44, 0.58),
    ("test", 100, 32, "sign-10", 4, 8e-3, 0, 0.3, 0.6),
    ("test", 100, 32, "sign-10", 4, 8e-3, 1, 0.6, 0.5),
    # None of these counts: another learning rate, another batch size, the validation split, and an unpaired seed.
    ("test", 100, 32, "sign-10", 4, 1e-3, 0, 9.0, 0.0),
    ("test", 100, 8, "sign-10", 4, 8e-3, 0, 9.0, 0.0),
    ("validation", 100, 32, "sign-10", 4, 8e-3, 0, 9.0, 0.0),
    ("test", 100, 32, "sign-10", 4, 8e-3, 2, 9.0, 0.0),
]


def write(directory, runs):
    pd.DataFrame(runs, columns=COLUMNS).to_csv(directory / "screening.csv", index=False)
    return directory


def test_changes_are_paired_within_the_largest_study(tmp_path):
    assert SitesView(write(tmp_path, RUNS)).panels["summary"].rows == (
        ("overlapped", "4", "2", "0.006", "+10.0, +10.0", "-2.0, -2.0"),
        ("signs every 10 steps", "4", "2", "0.008", "+50.0, +50.0", "-10.0, -10.0"),
    )


def test_faster_link_allows_a_more_exact_method(tmp_path):
    view = SitesView(write(tmp_path, RUNS))
    exact, overlapped, signs = view.panels["link"].lines
    assert signs.x.max() < overlapped.x.min() <= overlapped.x.max() < exact.x.min()
    assert [line.y[0] for line in (exact, overlapped, signs)] == pytest.approx([0, 10, 50])
    # 1.5 payloads of 100M values in 4.25 bits, within 3 s / 0.8 less three latencies of 50 ms.
    assert overlapped.x.min() == pytest.approx(1.5 * 425 / 3.6, rel=0.06)
    view.set(parameters=10e6)
    assert view.panels["link"].lines[1].x.min() == pytest.approx(overlapped.x.min() / 10, rel=0.06)


@pytest.mark.parametrize(
    ("runs", "message"),
    [
        ([], "no run on the test split"),
        (RUNS[2:], "has an exact run"),
        ([(*RUNS[0][:7], "low", 0.7)], "'loss'"),
    ],
)
def test_unusable_file_is_refused(tmp_path, runs, message):
    with pytest.raises(ViewError, match=message):
        SitesView(write(tmp_path, runs))
