"""Tests for the topologies that the planner view builds."""

from __future__ import annotations

import math

import pytest

from moe_fragment.schema import FieldError
from moe_fragment.viz.data.fleets import even_fleet, longest_rtt_s, scale_links, slowest_bytes_per_s
from tests.viz.recorded import topology


def test_even_fleet_has_placeholder_hosts() -> None:
    """A node has up to eight accelerators."""
    fleet = even_fleet(clusters=3, size=24, accelerator="h100")
    assert fleet.names == ("lab-1", "lab-2", "lab-3")
    assert [host.host for host in fleet.clusters[1].hosts] == [f"lab-2-node-{node}" for node in (1, 2, 3)]
    assert even_fleet(clusters=2, size=2, accelerator="h100").sizes == (2, 2)
    with pytest.raises(
        FieldError, match="size: expected 1 to 8 accelerators per cluster or a multiple of 8, got 12"
    ):
        even_fleet(clusters=2, size=12, accelerator="h100")


def test_links_change_in_proportion() -> None:
    """Scaling to the current bandwidth and latency returns the same topology."""
    given = topology(3)
    found = scale_links(given, bytes_per_s=1e6, rtt_s=0.1)
    assert slowest_bytes_per_s(found) == pytest.approx(1e6)
    assert longest_rtt_s(found) == pytest.approx(0.1)
    rates = [link.bandwidth_bytes_per_s / 1e6 for link in found.links]
    before = [link.bandwidth_bytes_per_s / slowest_bytes_per_s(given) for link in given.links]
    assert rates == pytest.approx(before)
    assert scale_links(given, bytes_per_s=slowest_bytes_per_s(given), rtt_s=longest_rtt_s(given)) is given


def test_links_without_a_limit_or_a_delay_get_one() -> None:
    """Infinite bandwidth and zero latency cannot be scaled, so they are replaced."""
    even = even_fleet(clusters=2, size=8, accelerator="h100")
    unlimited = even.model_copy(
        update={
            "links": tuple(link.model_copy(update={"bandwidth_bytes_per_s": math.inf}) for link in even.links)
        }
    )
    found = scale_links(unlimited, bytes_per_s=1e9, rtt_s=0.02)
    assert {link.bandwidth_bytes_per_s for link in found.links} == {1e9}
    assert {link.one_way_s for link in found.links} == {0.01}
