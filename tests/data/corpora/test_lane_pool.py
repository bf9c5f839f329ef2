"""The ledger of a corpus gives out every sample once, whatever fails and however wrong the estimates are."""

import json
from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from moe_fragment.data.lane_pool import Cursor, Lane, LaneKey, LanePool, LaneReport, SourceLanes, pack_reports
from moe_fragment.data.lane_state import LaneLedger, LaneState, load_data_state

SHARES = {"ada": 12, "bob": 8, "cy": 8, "dee": 4}


def new_ledger(lengths, *, weights=None, epochs=None, is_exact=True, shares=SHARES):
    sources = [
        SourceLanes(
            str(number),
            {},
            [Lane(length=length, is_exact=is_exact) for length in lanes],
            dict.fromkeys(shares, weights[number] if weights else 1.0),
        )
        for number, lanes in enumerate(lengths)
    ]
    pool = LanePool(sources, is_weighted=bool(weights), epochs=epochs, nominal=dict(shares))
    pool.deal()
    return LaneLedger(lanes=pool, shares=dict(shares), end=0 if epochs else None)


def take(ledger):
    """Record a step, and return each cluster's samples as (lane, position)."""
    samples = {
        name: [
            (key := LaneKey.of(index), index - key.first_sample)
            for span in step.intervals
            for index in range(*span)
        ]
        for name, step in ledger.next_step().items()
    }
    ledger.record_step(ledger.lanes.steps + 1)
    return samples


LANES = st.lists(st.tuples(st.integers(0, 60), st.integers(1, 90)), min_size=1, max_size=12)
EVENTS = st.lists(st.sampled_from(["step"] * 4 + ["merge", "merge", "restart", *SHARES]), max_size=60)


@given(sources=st.lists(LANES, min_size=1, max_size=3), events=EVENTS, epochs=st.integers(1, 3))
@settings(max_examples=150, deadline=None, derandomize=True)
def test_every_sample_once_per_epoch(sources, events, epochs):
    """Each lane has a true length and an estimate. Clusters leave with their pending steps, and return."""
    ledger = new_ledger(
        [[estimate for _, estimate in lanes] for lanes in sources], epochs=epochs, is_exact=False
    )
    pending = {name: [] for name in SHARES}
    trained = Counter()

    def true_length(key):
        return sources[key.source][key.lane][0]

    def step():
        was_exact = [[lane.is_exact for lane in source.lanes] for source in ledger.lanes.sources]
        for name, samples in take(ledger).items():
            assert len(samples) <= ledger.shares[name]
            pending[name] += [
                (key, at) for key, at in samples if was_exact[key.source][key.lane] or at < true_length(key)
            ]

    def merge():
        keys = [LaneKey(number, lane) for number, lanes in enumerate(sources) for lane in range(len(lanes))]
        ended = [key for key in keys if ledger.lanes.lane(key).frontier >= true_length(key)]
        ledger.record_reports(
            [pack_reports([LaneReport(key, true_length(key), True, Cursor()) for key in ended], 64)]
        )
        for name in ("ada", "bob", "cy"):  # The steps of `dee` stay pending, as in an overlapped outer step.
            trained.update(pending[name])
            pending[name] = []
            ledger.merge({name: ledger.lanes.steps})

    for event in events:
        if event == "step":
            step()
        elif event == "merge":
            merge()
        elif event == "restart":
            ledger = load_data_state(
                json.loads(json.dumps(LaneState([], {}, "", ledger=ledger).to_json()))
            ).ledger
        elif event != "ada":
            ledger.shares[event] = 0 if ledger.shares[event] else SHARES[event]
            ledger.release(event)
            pending[event] = []
    while ledger.remaining:
        step()
        merge()
    trained.update(pending["dee"])
    assert trained == {
        (LaneKey(number, lane), position): 1
        for number, lanes in enumerate(sources)
        for lane, (length, _) in enumerate(lanes)
        for position in range(epochs * length)
    }


def test_no_lane_repeats_before_all_have_ended():
    lengths = [5, 40, 17, 90, 33]
    ledger = new_ledger([lengths])
    seen = Counter()
    for _ in range(20):
        seen.update((key.lane, at % lengths[key.lane]) for each in take(ledger).values() for key, at in each)
        assert max(seen.values()) - (min(seen.values()) if len(seen) == sum(lengths) else 0) <= 1


def test_weights_hold_in_every_window():
    weights = [0.7, 0.25, 0.05]
    ledger = new_ledger([[500] * 16, [30] * 8, [3]], weights=weights)
    steps = [Counter(key.source for each in take(ledger).values() for key, _ in each) for _ in range(300)]
    for first in range(0, 200, 10):
        counts = sum(steps[first : first + 100], Counter())
        assert [counts[source] / 3200 for source in range(3)] == pytest.approx(weights, abs=0.003)


def test_weighted_epochs_end_when_the_slowest_source_does():
    ledger = new_ledger([[400] * 8, [400] * 8], weights=[0.95, 0.05], epochs=1)
    assert ledger.remaining_steps == 2000
    while ledger.remaining:
        take(ledger)
        ledger.pending = {}
    assert ledger.lanes.steps == pytest.approx(2000, abs=2)


def lanes_read(ledger, steps):
    opened = {name: set() for name in SHARES}
    for _ in range(steps):
        for name, samples in take(ledger).items():
            opened[name].update(key for key, _ in samples)
        ledger.pending = {}
    return opened


def test_clusters_keep_to_their_lanes():
    ledger = new_ledger([[100 + 7 * lane % 40 for lane in range(256)]], epochs=1)
    for name, lanes in lanes_read(ledger, ledger.remaining_steps).items():
        assert len(lanes) <= 1.15 * 256 * SHARES[name] / 32


def test_short_outage_moves_no_lane_and_a_long_one_moves_all():
    ledger = new_ledger([[200] * 64], epochs=1)
    owners = [lane.owner for lane in ledger.lanes.sources[0].lanes]
    ledger.shares["bob"] = 0
    lanes_read(ledger, 10)
    assert [lane.owner for lane in ledger.lanes.sources[0].lanes] == owners
    lanes_read(ledger, ledger.remaining_steps)
    assert not ledger.remaining
    assert sum(ledger.read.values()) == 200 * 64
