"""Tests max-min fair bandwidth sharing and the jitter model."""

from __future__ import annotations

import math
import random
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from moe_fragment.planning.cost_model.contention import fair_shares, jitter_at_barrier
from moe_fragment.planning.simulator.links import Links
from tests.planning.search.fleets import fleet, site

PAIRS = [(i, j) for i in range(3) for j in range(3) if i != j]
RATES = st.floats(1e3, 1e12)


def test_flows_of_one_link_share_it_evenly() -> None:
    links = {(0, 1): 6e6, (1, 0): 1e6}
    assert fair_shares([(0, 1)] * 3 + [(1, 0)], links) == (2e6, 2e6, 2e6, 1e6)
    assert fair_shares([], links) == ()


def test_unused_egress_goes_to_other_flows() -> None:
    links = {(0, 1): 1e6, (0, 2): 100e6, (1, 2): 5e6}
    shares = fair_shares([(0, 1), (0, 2), (0, 2), (1, 2)], links, {0: 9e6})
    assert shares == (1e6, 4e6, 4e6, 5e6)


def test_unlimited_links() -> None:
    assert fair_shares([(0, 1), (0, 1)], {(0, 1): math.inf}) == (math.inf, math.inf)
    assert fair_shares([(0, 1), (0, 2)], {(0, 1): math.inf, (0, 2): 1e6}, {0: 5e6}) == (4e6, 1e6)
    assert fair_shares([(0, 1), (1, 2)], {(0, 1): math.inf, (1, 2): 3.0}) == (math.inf, 3.0)


@given(
    flows=st.lists(st.sampled_from(PAIRS), max_size=8),
    rates=st.lists(RATES, min_size=6, max_size=6),
    egress=st.dictionaries(st.integers(0, 2), RATES),
)
def test_shares_are_max_min_fair(
    flows: list[tuple[int, int]], rates: list[float], egress: dict[int, float]
) -> None:
    links = dict(zip(PAIRS, rates, strict=True))
    shares = fair_shares(flows, links, egress)
    limits = [
        *((rate, [i for i, flow in enumerate(flows) if flow == link]) for link, rate in links.items()),
        *((rate, [i for i, flow in enumerate(flows) if flow[0] == site]) for site, rate in egress.items()),
    ]
    for rate, users in limits:
        assert sum(shares[user] for user in users) <= rate * (1 + 1e-9)
    for index, share in enumerate(shares):
        assert share > 0
        assert any(
            index in users
            and sum(shares[user] for user in users) >= rate * (1 - 1e-9)
            and share >= max(shares[user] for user in users) * (1 - 1e-9)
            for rate, users in limits
        )


@given(flows=st.lists(st.sampled_from(PAIRS), min_size=1, max_size=6), seed=st.randoms())
def test_the_order_of_the_flows_does_not_matter(flows: list[tuple[int, int]], seed: random.Random) -> None:
    links = dict(zip(PAIRS, (1e6, 2e6, 3e6, 4e6, 5e6, 6e6), strict=True))
    order = list(range(len(flows)))
    seed.shuffle(order)
    shares = fair_shares(flows, links, {0: 2.5e6})
    assert fair_shares([flows[i] for i in order], links, {0: 2.5e6}) == pytest.approx(
        [shares[i] for i in order]
    )


def test_bad_flows_and_rates() -> None:
    with pytest.raises(ValueError, match=r"link_bytes_per_s: no bandwidth is given for the link"):
        fair_shares([(0, 2)], {(0, 1): 1.0})
    for rate in (0.0, -1.0, math.nan):
        with pytest.raises(ValueError, match="expected rates above zero"):
            fair_shares([(0, 1)], {(0, 1): rate})
        with pytest.raises(ValueError, match="expected rates above zero"):
            fair_shares([(0, 1)], {(0, 1): 1.0}, {0: rate})


@pytest.mark.parametrize("messages", [1, 2, 7])
def test_jitter_is_the_mean_of_the_slowest(messages: int) -> None:
    draw = random.Random(0)
    slowest = [max(draw.uniform(0, 0.02) for _ in range(messages)) for _ in range(20_000)]
    assert jitter_at_barrier(0.02, messages) == pytest.approx(sum(slowest) / len(slowest), rel=0.01)


@given(jitter=st.floats(0, 1e3), messages=st.integers(0, 10_000))
def test_more_messages_are_later_but_never_beyond_the_jitter(jitter: float, messages: int) -> None:
    assert 0 <= jitter_at_barrier(jitter, messages) <= jitter_at_barrier(jitter, messages + 1) <= jitter
    assert jitter_at_barrier(jitter, 0) == 0


def test_bad_jitter() -> None:
    for jitter in (-1.0, math.nan, math.inf):
        with pytest.raises(ValueError, match="jitter_s: expected a finite duration"):
            jitter_at_barrier(jitter, 1)
    with pytest.raises(ValueError, match="messages: expected zero or more, got -1"):
        jitter_at_barrier(0.1, -1)


def test_simulator_redistributes_unused_egress() -> None:
    sites = [site("a", egress_bytes_per_s=1e9), site("b"), site("c")]
    whole = fleet(*sites, bytes_per_s=1e10, one_way_s=0.0)
    paths = {**whole.paths, (0, 2): replace(whole.paths[0, 2], bytes_per_s=1e8)}
    links = Links(replace(whole, paths=paths))
    assert links.send(0.0, (0, 1), 9e8, "one", side=True, concurrent=(2,)) == pytest.approx(1, rel=1e-3)
    assert links.send(0.0, (0, 2), 1e8, "other", side=True, concurrent=(1,)) == pytest.approx(1, rel=1e-3)
