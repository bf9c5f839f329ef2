"""The ledger hands out each sample once, and takes back what never reaches the model."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from moe_fragment.data.ledger import DataLedger, LocalSteps, OuterStepResult
from moe_fragment.data.sample_pool import SamplePool, SharedOrder


def indices(intervals):
    return [index for start, end in intervals for index in range(start, end)]


def run_steps(ledger, steps):
    """Record `steps`, and return each cluster's samples in them."""
    seen = {name: [] for name in ledger.shares}
    for step in steps:
        for name, own in ledger.next_indices().items():
            seen[name] += own
        ledger.record_step(step)
    return seen


def merge(step, *, part="trunk", lost=(), **reports):
    present = [name for name in "ab" if name not in lost]
    reports = {name: reports.get(name, LocalSteps(step)) for name in present}
    return OuterStepResult({part: step}, contributors=present, discarded=lost, reports=reports)


def shared(end=None):
    return DataLedger(SamplePool(), shares={"a": 2, "b": 1}, end=end)


@given(st.lists(st.tuples(st.integers(0, 9), st.booleans()), max_size=30), st.integers(0, 99))
def test_the_pool_behaves_like_a_sorted_set(operations, limit):
    pool = SamplePool()
    available = [*range(400)]
    held = []
    for count, returns in operations:
        assert indices(pool.peek(count, skip=3)) == available[3 : 3 + count]
        held.append(pool.take(count))
        assert indices(held[-1]) == available[:count]
        available = available[count:]
        if returns:
            intervals = held.pop(count % len(held))
            pool.put(intervals)
            available = sorted(available + indices(intervals))
        assert pool.count_below(limit) == sum(index < limit for index in available)


@given(st.lists(st.tuples(st.integers(0, 4), st.integers(0, 5), st.integers(0, 20)), min_size=1, max_size=4))
def test_positions_in_partitions_convert_to_a_pool_and_back(rows):
    rows = [(1, 0, 0), *rows]
    widths = {str(name): width for name, (width, _, _) in enumerate(rows)}
    origins = {str(name): origin for name, (_, origin, _) in enumerate(rows)}
    positions = {str(name): origin + read * bool(width) for name, (width, origin, read) in enumerate(rows)}
    order = SharedOrder(widths, origins)
    pool = order.pool_after(positions)
    unread = set(indices(pool.peek(400)))
    for index in range(400):
        name, position = order.locate(index)
        assert (index in unread) == (position >= positions[name])
    assert order.first_unread(pool) == positions


def test_without_failures_each_cluster_reads_its_own_partition():
    order = SharedOrder({"a": 2, "b": 1}, {})
    seen = run_steps(shared(), range(1, 5))
    assert [*map(order.locate, seen["a"])] == [("a", position) for position in range(8)]
    assert [*map(order.locate, seen["b"])] == [("b", position) for position in range(4)]


def test_the_survivor_reads_the_unmerged_samples_of_a_lost_cluster_first():
    ledger = shared(end=18)
    run_steps(ledger, (1, 2))
    ledger.record_outer_step(merge(2))
    lost = run_steps(ledger, (3, 4))["b"]
    ledger.record_outer_step(merge(4, lost=["b"]))
    ledger.shares["b"] = 0
    assert ledger.remaining_steps == 4
    assert run_steps(ledger, range(5, 9))["a"] == [*lost, *range(12, 18)]
    assert ledger.read == {"a": 16, "b": 2}


def test_a_step_is_merged_only_when_every_fragment_contains_it():
    ledger = shared()
    ledger.captured = {"first": 0, "second": 0}
    run_steps(ledger, (1,))
    ledger.record_outer_step(merge(1, part="first"))
    seen = run_steps(ledger, (2,))
    ledger.record_outer_step(merge(2, part="second"))
    ledger.release("b")
    assert indices(ledger.pool.peek(2)) == [*seen["b"], 6]


def test_steps_after_the_last_applied_one_return_and_earlier_skips_are_counted():
    ledger = shared()
    local = LocalSteps()
    seen = run_steps(ledger, range(1, 6))
    for step, is_applied in enumerate((True, False, True, False, False), 1):
        local.record(step, 1, is_applied=is_applied)
    ledger.record_outer_step(merge(5, b=local))
    assert ledger.pool.returned == [[seen["b"][3], seen["b"][3] + 1]]
    assert ledger.pool.frontier == seen["b"][4]
    assert ledger.skipped == {"b": 1}


def test_steps_that_a_cluster_spoiled_for_all_are_repeated_once_it_has_left():
    ledger = shared()
    run_steps(ledger, (1, 2))
    ledger.shares["b"] = 0
    run_steps(ledger, (3,))
    ledger.record_gradient_step(3, ["a"])
    assert indices(ledger.pool.peek(7)) == [*range(6), 8]
    assert not ledger.skipped


def test_samples_that_every_cluster_skips_do_not_keep_the_run_from_ending():
    ledger = shared(end=3)
    poisoned = 0
    step = 0
    while ledger.remaining:
        step += 1
        assert step < 6
        seen = run_steps(ledger, (step,))
        reports = {
            name: LocalSteps(step - 1, trailing=len(own)) for name, own in seen.items() if poisoned in own
        }
        ledger.record_outer_step(merge(step, **reports), is_final=True)
    assert sum(ledger.skipped.values()) == 1


def test_site_local_data_is_read_again_from_the_last_merge():
    ledger = DataLedger(shares={"a": 2, "b": 1})
    run_steps(ledger, (1, 2))
    ledger.record_outer_step(merge(2))
    run_steps(ledger, (3,))
    ledger.restart({"a": LocalSteps(3)})  # b was restored from a's checkpoint
    assert run_steps(ledger, (4,)) == {"a": [6, 7], "b": [2]}


def test_skipping_keeps_pending_samples_and_the_last_batch():
    ledger = shared(end=14)
    ledger.record_step(1)
    assert [ledger.skip_batch({"a": 2, "b": 1}) for _ in range(5)] == [3, 3, 3, 0, 0]
    ledger.release("b")
    assert ledger.next_indices() == {"a": [2, 12], "b": [13]}
    assert ledger.skipped == {"a": 6, "b": 3}


def test_the_samples_of_a_step_that_a_joining_cluster_passed_over_return_despite_keeps_trailing():
    ledger = shared()
    passed_over = run_steps(ledger, [1])["b"]
    result = OuterStepResult(
        {"trunk": 1}, contributors=["a"], discarded=[], reports={"a": LocalSteps(1), "b": LocalSteps()}
    )
    ledger.record_outer_step(result, keeps_trailing=True)
    assert ledger.read == {"a": 2, "b": 0}
    assert ledger.next_indices()["a"][:1] == passed_over


def test_keeps_trailing_leaves_a_skipped_step_pending():
    ledger = shared()
    run_steps(ledger, [1])
    ledger.record_outer_step(merge(1, b=LocalSteps(trailing=1)), keeps_trailing=True)
    assert [*ledger.pending] == ["b"]
    assert ledger.pool.returned == []
    assert ledger.read == {"a": 2, "b": 1}
