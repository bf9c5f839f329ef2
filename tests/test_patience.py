"""Deadlines grow with the machine's slowdown up to a bound, and waits grow only on request."""

from __future__ import annotations

import os
import runpy
from types import SimpleNamespace

import pytest

from moe_fragment.fabric import FabricConfig
from tests import patience


def load_patience(
    monkeypatch: pytest.MonkeyPatch, *, measured: float, load: float = 0.0, requested: str = ""
) -> SimpleNamespace:
    """Import a copy of the module on a two-core machine with this slowdown and load average."""
    monkeypatch.setenv("TESTS_MEASURED_SLOWDOWN", str(measured))
    monkeypatch.setenv("TEST_PATIENCE", requested)
    monkeypatch.setattr(os, "getloadavg", lambda: (load, load, load))
    monkeypatch.setattr(os, "cpu_count", lambda: 2)
    return SimpleNamespace(**runpy.run_path(patience.__file__))


@pytest.mark.parametrize(
    ("measured", "load", "deadline_s"), [(1, 0, 60), (3, 0, 180), (1, 12, 120), (17, 0, 480), (1, 600, 480)]
)
def test_only_deadlines_follow_the_measurements(
    monkeypatch: pytest.MonkeyPatch, measured: float, load: float, deadline_s: float
) -> None:
    module = load_patience(monkeypatch, measured=measured, load=load)
    assert module.scale_timeout(60) == deadline_s
    assert [module.scale_wait(timeout_s) for timeout_s in (0.5, 2, 15)] == [1, 4, 17]
    assert module.limits(heartbeat=15) == {"heartbeat_timeout": "17 s"}
    assert module.limits(exchange=6, join=60) == {
        "exchange_timeout": "8 s",
        "join_timeout": f"{max(62, deadline_s)} s",
    }


def test_requested_factor_applies_to_both_kinds(monkeypatch: pytest.MonkeyPatch) -> None:
    module = load_patience(monkeypatch, measured=2, requested="20")
    assert module.scale_timeout(60) == 1200
    assert module.scale_wait(3) == 60


@pytest.mark.parametrize("measured", [1, 17])
def test_timeouts_of_a_recipe_keep_their_order(monkeypatch: pytest.MonkeyPatch, measured: float) -> None:
    module = load_patience(monkeypatch, measured=measured)
    config = FabricConfig(**module.limits(heartbeat=8, exchange=9, quorum=10, join=11))
    assert config.heartbeat_timeout_s < config.exchange_timeout_s < config.quorum_timeout_s
    assert config.quorum_timeout_s < config.join_timeout_s
