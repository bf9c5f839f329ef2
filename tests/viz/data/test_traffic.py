"""Tests of traffic aggregation against explicit expected values for the run in `uneven.py`."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

from moe_fragment.observe import RunLog
from moe_fragment.viz.data import traffic as traffic_data
from tests.viz.uneven import record_uneven

FIRST = np.array([4])
ALL = np.array([4, 5, 7])
NONE = np.array([], dtype=np.int64)


@pytest.fixture
def log(tmp_path: Path) -> RunLog:
    """The log of ada, bob and cyd; bob did not record step 7, and nobody step 6."""
    return RunLog(record_uneven(tmp_path / "run"))


def test_window_selects_recorded_steps(log: RunLog) -> None:
    assert traffic_data.window(log, 7, 2).tolist() == [5, 7]
    assert traffic_data.window(log, 6, 2).tolist() == [4, 5]
    assert traffic_data.window(log, 5, 1).tolist() == [5]
    assert traffic_data.window(log, 99, 100).tolist() == [4, 5, 7]
    assert traffic_data.window(log, 3, 10).tolist() == []


def test_traffic_goes_from_rows_to_columns(log: RunLog) -> None:
    assert_array_equal(traffic_data.traffic(log, FIRST, 0), [[9, 1, 0], [3, 15, 2], [5, 2, 23]])
    assert_array_equal(traffic_data.traffic(log, FIRST, 1), [[7, 1, 2], [1, 6, 3], [2, 1, 17]])
    assert_array_equal(traffic_data.traffic(log, FIRST, None), [[16, 2, 2], [4, 21, 5], [7, 3, 40]])


def test_traffic_is_a_mean_over_steps(log: RunLog) -> None:
    """A cluster that did not record a step sent nothing in it."""
    assert_array_equal(traffic_data.traffic(log, np.array([7]), 0), [[54, 6, 0], [0, 0, 0], [30, 12, 138]])
    assert_array_equal(traffic_data.traffic(log, ALL, 0), [[27, 3, 0], [3, 15, 2], [15, 6, 69]])


def test_loads_are_relative_to_the_mean_of_their_layer(log: RunLog) -> None:
    """A balanced load is 15 of 60 pairs in the first layer and 10 of 40 in the second."""
    assert_allclose(traffic_data.loads(log, FIRST), [[0.6, 0.4, 1.2, 1.8], [0.8, 0.7, 1.5, 1.0]])
    without_bob = [[8 / 10, 4 / 10, 3 / 10, 25 / 10], [2 / 7.5, 5 / 7.5, 14 / 7.5, 9 / 7.5]]
    assert_allclose(traffic_data.loads(log, np.array([7])), without_bob)


def test_flows_are_from_clusters_to_experts(log: RunLog) -> None:
    assert_array_equal(traffic_data.flows(log, FIRST, 0), [[4, 3, 1, 2], [1, 2, 15, 2], [4, 1, 2, 23]])
    assert_array_equal(traffic_data.flows(log, FIRST, 1), [[1, 1, 1, 7], [6, 2, 1, 1], [1, 4, 13, 2]])
    assert_array_equal(traffic_data.flows(log, ALL, 1), [[3, 3, 3, 21], [6, 2, 1, 1], [3, 12, 39, 6]])


def test_a_step_takes_as_long_as_its_slowest_cluster(log: RunLog) -> None:
    assert traffic_data.elapsed(log).to_dict() == {4: 1.0, 5: 2.0, 7: 3.0}
    assert traffic_data.elapsed(log, np.array([5, 7])).to_dict() == {5: 2.0, 7: 3.0}


def test_sent_bytes_go_from_rows_to_columns(log: RunLog) -> None:
    """Bytes are summed over channels."""
    sent = traffic_data.sent(log, FIRST)
    assert_array_equal(sent, [[0, 400e3, 200e3], [1200e3, 0, 250e3], [1600e3, 600e3, 0]])
    sent = traffic_data.sent(log, ALL)
    assert_array_equal(sent, [[0, 1200e3, 600e3], [1200e3, 0, 250e3], [4800e3, 1800e3, 0]])


def test_utilisation_is_rate_over_capacity() -> None:
    """600 bytes in 2 s are 300 per second."""
    sent, capacity = np.array([[0.0, 600.0], [100.0, 0.0]]), np.array([[np.nan, 400.0], [np.inf, np.nan]])
    assert_array_equal(traffic_data.utilisation(sent, 2.0, capacity), [[np.nan, 0.75], [0.0, np.nan]])
    assert np.isnan(traffic_data.utilisation(sent, np.nan, capacity)).all()


def test_tokens_of_each_cluster_are_a_mean_over_steps(log: RunLog) -> None:
    assert traffic_data.tokens(log, FIRST).tolist() == [10, 20, 30]
    assert traffic_data.tokens(log, np.array([7])).tolist() == [60, 0, 180]
    assert traffic_data.tokens(log, ALL).tolist() == [30, 20, 90]


def test_empty_window_gives_no_data(log: RunLog) -> None:
    assert traffic_data.traffic(log, NONE, None).shape == traffic_data.sent(log, NONE).shape == (3, 3)
    assert traffic_data.loads(log, NONE).shape == (2, 4)
    for unknown in (
        traffic_data.traffic(log, NONE, 0),
        traffic_data.sent(log, NONE),
        traffic_data.loads(log, NONE),
    ):
        assert np.isnan(unknown).all()
    assert_array_equal(traffic_data.flows(log, NONE, 0), np.zeros((3, 4)))
    assert traffic_data.tokens(log, NONE).tolist() == [0, 0, 0]
    assert len(traffic_data.elapsed(log, NONE)) == 0


def test_history_has_remote_fraction_and_bytes_per_step(log: RunLog) -> None:
    """Of 100 pairs 23 are computed elsewhere; without bob's 30, 14 of 70."""
    history = traffic_data.history(log)
    assert history.steps.tolist() == [4, 5, 7]
    assert_allclose(history.remote, [0.23, 0.23, 0.2])
    assert_array_equal(history.bytes[:, 0, 1], [400e3, 800e3, 2400e3])
    assert_array_equal(history.bytes[:, 1, 0], [1200e3, 2400e3, 0])


def test_binned_history_is_weighted_by_pairs(log: RunLog) -> None:
    """In three steps: 23 and 46 and 6 * 14 of 100 and 200 and 6 * 70 pairs."""
    history = traffic_data.history(log, max_bins=1)
    assert history.steps.tolist() == [7]
    assert_allclose(history.remote, [(23 + 46 + 84) / (100 + 200 + 420)])
    assert_array_equal(history.bytes, [[[0, 1200e3, 600e3], [1200e3, 0, 250e3], [4800e3, 1800e3, 0]]])
