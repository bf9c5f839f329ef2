"""Weights & Biases and Prometheus receive the run log's scalars, and their failures never stop a run."""

from __future__ import annotations

import socket
import urllib.request
from pathlib import Path
from typing import Any

import pytest

from moe_fragment.callbacks.trackers import TrackerContext, Trackers
from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import Recipe
from tests.train.runs import load, recipe_for

WAN = {
    "bob": {"dispatch": {"sent": 5, "received": 7}, "trunk": {"sent": 0, "received": 0}},
    "cyd": {"dispatch": {"sent": 6, "received": 8}, "trunk": {"sent": 1, "received": 0}},
}


def trackers(home: Path, cluster: str = "ada", **trackers: Any) -> tuple[Trackers, list[str]]:
    warnings: list[str] = []
    recipe = load(recipe_for(home, name="told", trackers=trackers))
    return Trackers(TrackerContext(recipe, cluster, home / cluster, None), warnings.append), warnings


def free_ports() -> int:
    """Return the first of two consecutive free ports."""
    while True:
        with socket.create_server(("localhost", 0)) as one:
            port = one.getsockname()[1]
            try:
                with socket.create_server(("localhost", port + 1)):
                    return int(port)
            except OSError:
                continue


def test_prometheus_reads_each_cluster_at_its_port(tmp_path: Path) -> None:
    port = free_ports()
    both = [trackers(tmp_path, name, prometheus=port) for name in ("ada", "bob")]
    for tracker, _ in both:
        for step, loss in ((1, 3.5), (2, 2.5)):
            tracker.step(step, {"loss": loss, "step_s": 0.5, "codec_error": float("nan")}, WAN)
        tracker.evaluation(2, 2.25)
    for name, at in (("ada", port), ("bob", port + 1)):
        with urllib.request.urlopen(f"http://localhost:{at}/metrics") as page:
            lines = page.read().decode().splitlines()
        labels = f'cluster="{name}",run="told"'
        for line in (
            f"moe_fragment_loss{{{labels}}} 2.5",
            f"moe_fragment_step{{{labels}}} 2.0",
            f"moe_fragment_step_seconds{{{labels}}} 0.5",
            f"moe_fragment_evaluation_loss{{{labels}}} 2.25",
            f'moe_fragment_sent_bytes_total{{channel="dispatch",{labels}}} 22.0',
        ):
            assert line in lines
        assert not [line for line in lines if "codec_error" in line]
    for tracker, warnings in both:
        tracker.close()
        assert not warnings
    with socket.create_server(("localhost", port)):
        pass


def test_failing_tracker_is_disabled(tmp_path: Path) -> None:
    with socket.create_server(("localhost", 0)) as taken:
        tracker, warnings = trackers(tmp_path, prometheus=taken.getsockname()[1])
    tracker.step(1, {"loss": 1.0}, WAN)
    tracker.close()
    (warning,) = warnings
    assert warning.startswith("Prometheus failed and is disabled: ")
    assert "in use" in warning


def test_weights_and_biases_gets_a_run_of_each_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """W&B runs in offline mode, as on a machine without internet access."""
    monkeypatch.setenv("WANDB_MODE", "offline")
    tracker, warnings = trackers(tmp_path, wandb="fragments")
    tracker.step(1, {"loss": 1.0, "step_s": 0.5}, WAN)
    tracker.evaluation(1, 0.5)
    tracker.close()
    assert not warnings
    (written,) = (tmp_path / "ada").glob("wandb/offline-run-*/*.wandb")
    data = written.read_bytes()
    for word in (b"fragments", b"told ada", b"time/step_s", b"eval/loss", b"wan/dispatch_sent_bytes"):
        assert word in data


@pytest.mark.parametrize("port", [0, 70000, "nowhere", "localhost:"])
def test_invalid_port(tmp_path: Path, port: object) -> None:
    with pytest.raises(ConfigError, match=r"train.trackers.prometheus: .*expected a port such as 9464"):
        Recipe.from_dict(recipe_for(tmp_path, trackers={"prometheus": port}))
