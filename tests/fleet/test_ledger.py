"""The ledger with which the tests of spot fleets count the examples in a model."""

from __future__ import annotations

import json

import pytest

from tests.fleet.ledger import LEDGER_FILE, Ledger


def train(step, before, after, examples):
    """Return the records of a step of cluster 0."""
    return [
        {"kind": "step", "step": step, "before": before, "after": after, "examples": examples},
        {"kind": "offer", "step": step, "cluster": 0, "weights": after},
    ]


def merge(step, before, after):
    return {"kind": "merge", "step": step, "before": before, "after": after, "clusters": [0]}


def read_ledger(home, records):
    rows = [{**record, "time": time, "rank": 0, "part": "experts"} for time, record in enumerate(records)]
    (home / LEDGER_FILE.format(1)).write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    return Ledger([home], "experts")


FIRST_ROUND = [*train(1, "initial", "local", [0, 1]), merge(1, "local", "final")]
UNCHANGED_STEP = train(2, "final", "final+0.2", [2, 3])
"""A step with a learning rate of 0."""
UNCHANGED_MERGE = merge(2, "final+0.2", "final+2")


@pytest.mark.parametrize("is_newcomer_last", [False, True])
def test_an_unchanged_step_counts_if_a_cluster_catches_up_in_its_outer_step(tmp_path, is_newcomer_last):
    caught_up = merge(2, "incomplete", "final")
    merges = [UNCHANGED_MERGE, caught_up] if is_newcomer_last else [caught_up, UNCHANGED_MERGE]
    ledger = read_ledger(tmp_path, [*FIRST_ROUND, *UNCHANGED_STEP, *merges])
    assert ledger.examples_in("final") == {0: 1, 1: 1, 2: 1, 3: 1}


def test_an_unchanged_step_does_not_count_if_a_restart_has_left_it_out(tmp_path):
    ledger = read_ledger(tmp_path, [*FIRST_ROUND, *UNCHANGED_STEP, UNCHANGED_MERGE, *FIRST_ROUND])
    assert ledger.examples_in("final") == {0: 1, 1: 1}
