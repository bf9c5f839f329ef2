"""Tests for rail exchanges, including late, missing, out-of-sequence and wrongly sized messages."""

from __future__ import annotations

import re
import time
from typing import Any

import pytest
import torch

from moe_fragment.fabric import FAILED, OK, Fabric
from moe_fragment.fabric.collectives import all_reduce
from moe_fragment.fabric.wire import Frame
from tests.fabric.pair import LARGE, ends_of, fabrics, together
from tests.patience import scale_wait


def rows_of(fabric: Fabric, counts_C: list[int], width: int = 4) -> torch.Tensor:
    """Create uint8 rows whose values encode their source and destination cluster."""
    return torch.cat(
        [
            torch.full((count, width), 16 * fabric.cluster + cluster, dtype=torch.uint8)
            for cluster, count in enumerate(counts_C)
        ]
    )


@pytest.mark.parametrize(
    "counts_CC",
    [
        [[0, 3, 2], [1, 0, 4], [5, 1, 0]],
        [[0, 0, 5], [0, 0, 0], [0, 0, 0]],
        [[0, 0, 0], [0, 0, 0], [0, 0, 0]],
    ],
    ids=["all", "one", "none"],
)
def test_dispatch_and_combine_round_trip(counts_CC: list[list[int]]) -> None:
    """Includes empty splits (pytorch#43256, pytorch#88245) and clusters without any rows (sglang#38773)."""

    def dispatch(fabric: Fabric) -> Any:
        counts = counts_CC[fabric.cluster]
        rows = rows_of(fabric, counts)
        fabric.begin_step(0)
        route, arrived = fabric.open_route(rows, counts).wait()
        assert route.arrived_C == [column[fabric.cluster] for column in counts_CC]
        back = fabric.reverse(route, arrived + 1, "combine").wait()
        again = fabric.forward(route, rows, "combine").wait()
        assert torch.equal(back, rows + 1)
        assert torch.equal(again, arrived)
        return arrived[:, 0].tolist()

    arrived = together(fabrics(3), dispatch)
    for target, values in enumerate(arrived):
        assert values == [
            16 * source + target for source, counts in enumerate(counts_CC) for _ in range(counts[target])
        ]


def test_messages_larger_than_the_socket_buffer() -> None:
    def dispatch(fabric: Fabric) -> Any:
        counts = [0, 0]
        counts[1 - fabric.cluster] = LARGE // 200 + fabric.cluster
        rows = torch.randint(0, 255, (sum(counts), 200), dtype=torch.uint8)
        fabric.begin_step(0)
        route, arrived = fabric.open_route(rows, counts).wait()
        assert torch.equal(fabric.reverse(route, arrived, "combine").wait(), rows)
        traffic = fabric.meter.drain()[1 - fabric.cluster, "dispatch"]
        assert (traffic.sent, traffic.received) == (rows.numel(), arrived.numel())

    together(fabrics(2), dispatch)


def exchange_and_vote(fabric: Fabric) -> tuple[str, int]:
    """Run a dispatch, a combine and a commit vote. Return the failure message and the outcome."""
    counts = [0 if cluster == fabric.cluster else 2 for cluster in range(fabric.clusters)]
    rows = rows_of(fabric, counts)
    fabric.begin_step(7)
    route, arrived = fabric.open_route(rows, counts).wait()
    back = fabric.reverse(route, arrived, "combine").wait()
    assert back.shape == rows.shape
    result = fabric.vote(OK, [1.0])
    reason = str(fabric.failure or "")
    if result.outcome == FAILED:
        # Retry like the trainer. A link that closes mid-message cannot report the failed step, so the peer learns of
        # it only at this rendezvous.
        fabric.begin_step(7)
    return reason, result.outcome


@pytest.mark.parametrize("size", [2, 3])
def test_out_of_sequence_cluster_is_reported(size: int) -> None:
    """A mismatched header must not cause a hang or a wrong sum (pytorch#117486)."""
    clusters = fabrics(size, timeout_s=1.0)

    def shift(message: bytes) -> bytes:
        frame = Frame.decode(message)
        wrong = Frame(frame.step, frame.sequence + 3, frame.kind, frame.size)
        return wrong.encode() + message[48:]

    ends_of(clusters[1]).tamper(shift)
    results = together(clusters, exchange_and_vote)
    assert [outcome for _, outcome in results] == [FAILED] * size
    # Only the first cluster to notice is sure to report it. Others may see a closed link first.
    named = (
        "cluster bob is at exchange 4 (dispatch), this cluster at exchange 1 (dispatch). "
        "Completed steps: 7 on bob, 7 on this cluster"
    )
    assert any(named in text for text, _ in results)


def test_wrong_message_size_is_reported() -> None:
    """pytorch#117486: fewer rows come back than were sent."""
    clusters = fabrics(2, timeout_s=1.0)

    def shorten(message: bytes) -> bytes:
        frame = Frame.decode(message)
        if frame.sequence != 2:
            return message
        return Frame(frame.step, frame.sequence, frame.kind, 4).encode() + message[48:52]

    ends_of(clusters[1]).tamper(shorten)
    (reason, first), (_, second) = together(clusters, exchange_and_vote)
    assert (first, second) == (FAILED, FAILED)
    assert "cluster bob sent 4 bytes in exchange 2 (combine), expected 8" in reason


def test_invalid_frame_is_reported() -> None:
    clusters = fabrics(2, timeout_s=1.0)
    ends_of(clusters[1]).tamper(lambda message: bytes(len(message)))
    (reason, first), (_, second) = together(clusters, exchange_and_vote)
    assert (first, second) == (FAILED, FAILED)
    assert "received an invalid message header in exchange 1 (dispatch): " in reason


def test_a_lost_message_fails_within_the_timeout() -> None:
    """After the first failure, the step's remaining exchanges return immediately."""
    clusters = fabrics(2, timeout_s=0.5)
    ends_of(clusters[1]).tamper(lambda _message: None)
    results = together(clusters, exchange_and_vote)
    assert [outcome for _, outcome in results] == [FAILED, FAILED]
    # Both clusters start waiting at about the same time, so either may time out first.
    assert re.search(r"exchange \d+ \(\w+\) failed: cluster (ada|bob) sent nothing for", results[0][0])


@pytest.mark.slow
def test_straggler_does_not_fail_the_step() -> None:
    """One cluster starts each step three exchange timeouts late (hivemind#676)."""

    def run(fabric: Fabric) -> list[int]:
        outcomes = []
        for step in range(3):
            fabric.begin_step(step)
            if fabric.cluster == 1:
                time.sleep(scale_wait(0.6))
            for _ in range(3):
                fabric.fleet_sum(torch.ones(1, dtype=torch.float64))
            outcomes.append(fabric.vote(OK, []).outcome)
        return outcomes

    assert together(fabrics(2, timeout_s=0.2, patience_s=20.0), run) == [[OK] * 3] * 2


def test_transfers_after_a_failure_return_zeros_or_no_rows() -> None:
    """An already open route keeps its shapes, so that the backward pass matches the forward pass."""
    clusters = fabrics(2, timeout_s=1.0)

    def dispatch(fabric: Fabric) -> Any:
        counts = [0, 0]
        counts[1 - fabric.cluster] = 3
        rows = rows_of(fabric, counts) + 1
        fabric.begin_step(0)
        route, arrived = fabric.open_route(rows, counts).wait()
        ends_of(fabric).drop()
        back = fabric.reverse(route, arrived, "combine").wait()
        assert torch.equal(back, torch.zeros_like(rows))
        again = fabric.forward(route, rows, "dispatch").wait()
        assert torch.equal(again, torch.zeros_like(arrived))
        new, nothing = fabric.open_route(rows, counts).wait()
        assert nothing.shape == (0, rows.shape[1])
        assert torch.equal(fabric.reverse(new, nothing, "combine").wait(), torch.zeros_like(rows))
        vector = torch.ones(5)
        fabric.collective(all_reduce, vector, "trunk", fabric.all_clusters).wait()
        return fabric.vote(OK, [2.0]).outcome

    assert together(clusters, dispatch) == [FAILED, FAILED]


def test_cluster_that_missed_a_failed_vote_recovers() -> None:
    """The cluster learns the result at the rendezvous caused by that failure, and needs no second one."""

    def run(fabric: Fabric) -> Any:
        outcomes = []
        for step in range(3):
            fabric.begin_step(step)
            fails = step == fabric.cluster == 0
            if fails:
                ends_of(fabric).tamper(lambda _message: None)
            outcomes.append(fabric.vote(FAILED if fails else OK, []).outcome)
        return outcomes

    assert together(fabrics(2, timeout_s=1.0), run) == [[FAILED, OK, OK]] * 2


def test_vote_returns_the_worst_outcome_and_exact_values() -> None:
    third = 1.0 / 3.0

    def vote(fabric: Fabric) -> Any:
        fabric.begin_step(0)
        return fabric.vote(2 - fabric.cluster % 2, [third * (fabric.cluster + 1), float("inf")])

    for result in together(fabrics(3), vote):
        assert result.outcome == 1
        assert result.values_CV == [[third * (index + 1), float("inf")] for index in range(3)]


def test_fleet_sum_is_bit_identical() -> None:
    """The result must be a sum, not an average (pytorch#162338)."""

    def total(fabric: Fabric) -> Any:
        fabric.begin_step(0)
        values = torch.tensor([[0.1, 1.0], [float(fabric.cluster), 1e-9]], dtype=torch.float64)
        return fabric.fleet_sum(values)

    first, *others = together(fabrics(3), total)
    torch.testing.assert_close(first, torch.tensor([[0.3, 3.0], [3.0, 3e-9]], dtype=torch.float64))
    assert all(torch.equal(first, other) for other in others)
