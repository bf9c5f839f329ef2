"""Tests for fleet startup and its error messages."""

from __future__ import annotations

import time
from typing import Any

import pytest

from moe_fragment.coordination import Coordinator, FleetError
from moe_fragment.fabric import FabricConfig
from moe_fragment.fabric.membership import join_fleet
from moe_fragment.launch.processes import free_port
from moe_fragment.schema import ConfigError
from tests.coordination.gateways import at_once, member
from tests.patience import scale_timeout


def join_all(facts_of: dict[str, dict[str, Any]]) -> list[Any]:
    """Join all clusters concurrently, and return each one's error or None."""
    coordinator = Coordinator(len(facts_of))
    members = {name: member(coordinator, name) for name in facts_of}

    def join(name: str) -> None:
        join_fleet(members[name], name, tuple(facts_of), facts_of[name], scale_timeout(10.0))  # type: ignore[arg-type]

    errors = at_once(*(lambda name=name: join(name) for name in facts_of))  # type: ignore[misc]
    for client in members.values():
        client.leave()
    coordinator.close()
    return errors


def test_clusters_that_agree_start() -> None:
    assert join_all({"ada": {"recipe": ("x", 1)}, "bob": {"recipe": ("x", 1)}}) == [None, None]


def test_config_mismatch_reports_both_values() -> None:
    errors = join_all({"ada": {"recipe": "x", "torch": "2.13"}, "bob": {"recipe": "x", "torch": "2.12"}})
    assert list(map(str, errors)) == [
        "clusters ada and bob differ in torch: '2.13' on ada, '2.12' on bob",
        "clusters bob and ada differ in torch: '2.12' on bob, '2.13' on ada",
    ]


def test_a_missing_cluster_is_named_within_the_timeout() -> None:
    coordinator = Coordinator(3)
    ada = member(coordinator, "ada", names=("ada", "bob", "cyd"))
    began = time.monotonic()
    with pytest.raises(FleetError, match="cluster bob and cyd did not join within 0.5 s.*1 of 3 clusters"):
        join_fleet(ada, "ada", ("ada", "bob", "cyd"), {}, 0.5)  # type: ignore[arg-type]
    assert time.monotonic() - began < scale_timeout(5.0)
    ada.leave()
    coordinator.close()


def test_duplicate_cluster_is_rejected_until_the_first_one_leaves() -> None:
    coordinator = Coordinator(2)
    first = member(coordinator, "ada", life="1", heartbeat_timeout_s=0.5)
    with pytest.raises(FleetError, match="cluster ada has joined this fleet already: another launcher"):
        member(coordinator, "ada", life="2")
    first.leave()
    member(coordinator, "ada", life="2").leave()
    coordinator.close()


def test_port_in_use_is_reported() -> None:
    """The error must include the port number (pytorch#126510)."""
    first = Coordinator(1)
    port = int(first.address.rpartition(":")[2])
    with pytest.raises(FleetError, match=f"cannot listen on port {port}"):
        Coordinator(1, port=port)
    first.close()


@pytest.mark.slow
def test_missing_coordinator_is_reported_within_the_timeout() -> None:
    port = free_port()
    began = time.monotonic()
    with pytest.raises(FleetError, match=f"no coordinator answers at localhost:{port} within 1 s"):
        member(f"localhost:{port}", "ada", patience_s=1.0)
    assert time.monotonic() - began < scale_timeout(10.0)


@pytest.mark.parametrize(
    ("section", "field"),
    [
        ({"exchange_timeout": "3 s"}, "heartbeat_timeout"),
        ({"quorum_timeout": "60 s"}, "exchange_timeout"),
        ({"join_timeout": "2 minutes"}, "quorum_timeout"),
    ],
)
def test_timeouts_must_be_ordered(section: dict[str, str], field: str) -> None:
    with pytest.raises((ConfigError, ValueError), match=f"{field}.*heartbeat < exchange < quorum < join"):
        FabricConfig(**section)  # type: ignore[arg-type]


def test_default_timeouts_are_ordered() -> None:
    config = FabricConfig()
    assert (
        config.heartbeat_timeout_s
        < config.exchange_timeout_s
        < config.quorum_timeout_s
        < config.join_timeout_s
    )
