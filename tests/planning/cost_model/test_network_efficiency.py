"""Tests the achievable fractions of nominal bandwidth."""

from __future__ import annotations

import pytest

from moe_fragment.planning.cost_model import network_efficiency


def test_the_published_ratios() -> None:
    assert network_efficiency.node_rate(900e9) == pytest.approx(
        846e9, rel=0.01
    )  # NCCL's bus bandwidth, 8 B200
    assert network_efficiency.site_rate(50e9, "distance_aware") / network_efficiency.site_rate(
        50e9, "ethernet"
    ) == pytest.approx(
        1.6,
        rel=0.02,  # NVIDIA on Spectrum-X
    )
    assert network_efficiency.across_rate(1e9, "distance_aware") / network_efficiency.across_rate(
        1e9, "ethernet"
    ) == pytest.approx(1.9)


def test_nothing_is_faster_than_its_nominal_rate() -> None:
    assert network_efficiency.node_rate(1.0) < 1
    for network in network_efficiency.SITE_SHARES:
        assert (
            0 < network_efficiency.across_rate(1.0, network) <= network_efficiency.site_rate(1.0, network) < 1
        )
