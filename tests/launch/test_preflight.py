"""The launcher's coordinator subprocess: startup, restart and shutdown."""

from __future__ import annotations

import contextlib
import socket

import pytest

from moe_fragment.coordination import Member
from moe_fragment.launch.preflight import CoordinatorProcess, LaunchError
from moe_fragment.settings.fabric import FabricConfig
from tests.patience import scale_timeout


@pytest.mark.timeout(120)
def test_a_coordinator_serves_until_it_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    """A coordinator that dies is restarted, and the gateways reconnect."""
    with contextlib.closing(CoordinatorProcess(1, FabricConfig())) as coordinator:
        monkeypatch.setenv("MOE_FRAGMENT_SECRET", coordinator.secret)
        member = Member(
            coordinator.address,
            cluster="ada",
            names=("ada",),
            rail=0,
            rails=1,
            life="1",
            door="1",
            heartbeat_timeout_s=5.0,
            patience_s=scale_timeout(30.0),
            gone=lambda cluster, why: None,
        )
        assert member.hear("x", 7, scale_timeout(30.0), lacks="", setting="") == {"ada": 7}
        assert coordinator.check() == ""
        coordinator._process.kill()
        coordinator._process.wait()
        assert coordinator.check() == "the coordinator ended with code -9; restarting it"
        assert member.hear("y", 8, scale_timeout(30.0), lacks="", setting="") == {"ada": 8}
        assert coordinator.check() == ""
        member.leave()


@pytest.mark.timeout(120)
@pytest.mark.slow
def test_coordinator_startup_error_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("", 0)) as taken:
        port = taken.getsockname()[1]
        monkeypatch.setattr("moe_fragment.launch.preflight.free_port", lambda: port)
        why = f"the coordinator ended with code 1: .* cannot listen on port {port}"
        with contextlib.closing(CoordinatorProcess(2, FabricConfig())) as coordinator:
            for _ in range(3):
                coordinator._process.wait()
                assert "restarting it" in coordinator.check()
            coordinator._process.wait()
            with pytest.raises(LaunchError, match=why):
                coordinator.check()
