"""The parameter server's quorum, weighting and staleness rules, on a simulated clock."""

from __future__ import annotations

import pytest
import torch

from moe_fragment.sync import OuterSGD
from moe_fragment.sync.asynchronous.syncer import Policy, Push, ServerState, Syncer
from moe_fragment.sync.outer_optimizer import OuterState

AVERAGE = OuterSGD(1.0, 0.0)


def syncer(clusters: int = 3, size: int = 2, **policy: object) -> Syncer:
    """Build a server with one fragment that holds one zero tensor."""
    fields = {"outer": AVERAGE, "merge": "average", **policy}
    return Syncer(
        at_zero(size, clusters), [[("w", 0, size)]], Policy(**fields), dict.fromkeys(range(clusters), 0)
    )  # type: ignore[arg-type]


def at_zero(size: int, clusters: int) -> ServerState:
    return ServerState([torch.zeros(size)], [OuterState()], [torch.zeros(clusters, dtype=torch.int64)])


def push(cluster: int, delta: list[float], *, version: int = 0, tokens: float = 10.0, steps: int = 1) -> Push:
    """Build a push of fragment 0 from a cluster whose steps take one second."""
    return Push(cluster, 0, version, tokens, steps, 1.0, steps, torch.tensor(delta))


def test_quorum_and_grace() -> None:
    """After a quorum of two, the server waits half the remaining slack. A late push joins the next outer step."""
    server = syncer(quorum=2, grace=0.5, overlap=2)
    server.offer(push(0, [2.0, 0.0]), 10.0)
    assert server.next_deadline_s is None
    assert server.merge(100.0) == []
    server.offer(push(1, [4.0, 0.0]), 11.0)
    assert server.next_deadline_s == pytest.approx(11.5)  # slack 2 - 1 second, half of it
    assert server.merge(11.4) == []
    assert server.merge(11.5) == [(0, 0), (1, 0)]
    assert server.weights[0].tolist() == [-2.0, 0.0]  # the third counts as if it had not moved
    server.offer(push(2, [6.0, 6.0]), 11.6)
    server.offer(push(0, [0.0, 0.0], version=1), 12.0)
    assert server.merge(13.0) == [(0, 0), (2, 0)]
    assert server.max_staleness == 1
    assert server.weights[0].tolist() == [-4.0, -2.0]
    assert server.versions == [2]


@pytest.mark.parametrize("third_leaves", [False, True])
def test_split_quorum_releases_clusters_until_they_are_aligned(third_leaves: bool) -> None:
    weights = [torch.zeros(1) for _ in range(2)]
    counts = [torch.zeros(3, dtype=torch.int64) for _ in range(2)]
    served = ServerState(weights, [OuterState(), OuterState()], counts)
    server = Syncer(served, [[("v", 0, 1)], [("w", 0, 1)]], Policy(AVERAGE, quorum=3), {0: 0, 1: 0, 2: 0})

    def offer(cluster: int, fragment: int) -> list[tuple[int, int]]:
        server.offer(Push(cluster, fragment, 0, 10.0, 1, 1.0, 1, torch.ones(1)), 0.0)
        return server.merge(0.0)

    assert offer(0, 0) == []
    assert offer(1, 1) == [], "the third cluster can still push"
    if third_leaves:
        server.leave(2, 0.0)
        assert server.merge(0.0) == [(1, 1)]
        assert offer(1, 0) == [(0, 0), (1, 0)]
    else:
        assert offer(2, 1) == [(0, 0)]
        assert offer(0, 1) == [(0, 1), (1, 1), (2, 1)]


def test_separate_pushes_equal_one_joint_outer_step() -> None:
    """This also holds for unequal weights, once the server has seen a push from each cluster."""
    alone = syncer(quorum=1, grace=0.0)
    together = syncer(quorum=3)
    for _ in range(2):
        start = alone.weights[0].clone()
        for cluster, tokens in enumerate((10.0, 20.0, 20.0)):
            delta = [1.0 + cluster, -2.0 * cluster]
            alone.offer(push(cluster, delta, version=alone.versions[0], tokens=tokens), 0.0)
            alone.merge(0.0)
            together.offer(push(cluster, delta, version=together.versions[0], tokens=tokens), 0.0)
        together.merge(0.0)
    torch.testing.assert_close(alone.weights[0] - start, together.weights[0] / 2)


def test_stale_pushes_are_discounted() -> None:
    server = syncer(clusters=2, quorum=1, grace=0.0)
    for number in range(4):
        server.offer(push(0, [0.0, 0.0], version=number), 0.0)
        server.merge(0.0)
    server.offer(push(1, [6.0, 0.0], version=0), 1.0)
    server.merge(1.0)
    assert server.weights[0].tolist() == [-1.0, 0.0]  # half of the fleet, two rounds behind: a third of that


def test_grace_period_ends_when_all_have_pushed() -> None:
    server = syncer(clusters=2, quorum=1, grace=1.0, overlap=10)
    server.offer(push(0, [1.0, 1.0]), 0.0)
    assert server.next_deadline_s == 10.0
    server.offer(push(1, [3.0, 1.0]), 2.0)
    assert server.next_deadline_s == 2.0
    assert server.merge(2.0) == [(0, 0), (1, 0)]


def test_weights_are_tokens_times_tokens_per_step() -> None:
    server = syncer(clusters=2, quorum=2)
    server.offer(push(0, [1.0, 0.0], tokens=30.0, steps=3), 0.0)
    server.offer(push(1, [0.0, 1.0], tokens=30.0, steps=1), 0.0)
    server.merge(0.0)
    assert server.weights[0].tolist() == [-0.25, -0.75]


def test_departed_cluster_does_not_block_the_quorum() -> None:
    server = syncer(clusters=3, quorum=3)
    server.offer(push(0, [1.0, 1.0]), 0.0)
    server.offer(push(2, [1.0, 1.0]), 0.0)
    assert server.merge(50.0) == []
    server.leave(1, 51.0)
    assert server.merge(51.0) == [(0, 0), (2, 0)]


def test_bounded_staleness_holds_the_fast_back() -> None:
    """With a bound of 2, a push that is three ahead of the slowest cluster is applied but not answered."""
    server = syncer(clusters=2, quorum=1, grace=0.0, staleness=2)
    for number in range(3):
        server.offer(push(0, [1.0, 0.0], version=number), float(number))
        assert server.merge(float(number)) == ([(0, 0)] if number < 2 else [])
    assert server.weights[0].tolist() == [-1.5, 0.0]
    server.offer(push(1, [4.0, 0.0]), 9.0)
    assert server.merge(9.0) == [(0, 0), (1, 0)]
    assert server.max_staleness == 3


def test_restarted_server_keeps_push_counts() -> None:
    """Otherwise the slow cluster would wait for a fast one that is waiting for it at an evaluation."""
    policy = Policy(AVERAGE, grace=0.0, merge="average", staleness=2)
    server = Syncer(at_zero(2, 2), [[("w", 0, 2)]], policy, {0: 7, 1: 3})
    for number in range(4):
        server.offer(push(1, [1.0, 0.0]), float(number))
        assert server.merge(float(number)) == [(1, 0)]
    server = Syncer(server.served(), [[("w", 0, 2)]], policy, {0: 7, 1: 3})
    server.offer(push(0, [1.0, 0.0]), 9.0)
    assert server.merge(9.0) == []


def test_rda_by_tensor_and_embeddings_averaged() -> None:
    policy = Policy(AVERAGE, quorum=2, merge="rda")
    pieces = [[("embed_tokens.weight", 0, 2), ("layers.0.w", 2, 2)]]
    server = Syncer(at_zero(4, 2), pieces, policy, {0: 0, 1: 0})
    server.offer(push(0, [3.0, 0.0, 3.0, 0.0]), 0.0)
    server.offer(push(1, [0.0, 4.0, 0.0, 4.0]), 0.0)
    server.merge(0.0)
    assert (-server.weights[0]).tolist() == pytest.approx([1.5, 2.0, 2.4749, 2.4749], abs=1e-4)


def test_push_without_tokens_is_ignored() -> None:
    server = syncer(clusters=1)
    server.offer(push(0, [5.0, 5.0], tokens=0.0), 0.0)
    assert server.merge(0.0) == [(0, 0)]
    assert server.weights[0].tolist() == [0.0, 0.0]
    assert server.versions == [0]
