"""Three tiers, each slower than the one inside it; what a vendor says of two kinds of network."""

from __future__ import annotations

import pytest

from moe_fragment.planning.cost_model import network_efficiency as tiers


def test_the_published_ratios() -> None:
    assert tiers.node_rate(900e9) == pytest.approx(846e9, rel=0.01)  # NCCL's bus bandwidth, 8 B200
    assert tiers.site_rate(50e9, "distance_aware") / tiers.site_rate(50e9, "ethernet") == pytest.approx(
        1.6,
        rel=0.02,  # NVIDIA on Spectrum-X
    )
    assert tiers.across_rate(1e9, "distance_aware") / tiers.across_rate(1e9, "ethernet") == pytest.approx(1.9)


def test_nothing_is_faster_than_its_nominal_rate() -> None:
    assert tiers.node_rate(1.0) < 1
    for network in tiers.SITE_SHARES:
        assert 0 < tiers.across_rate(1.0, network) <= tiers.site_rate(1.0, network) < 1
