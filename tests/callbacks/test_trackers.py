"""Weights & Biases and Prometheus are told what the run log says, and cannot harm a run."""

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
    complaints: list[str] = []
    recipe = load(recipe_for(home, name="told", trackers=trackers))
    return Trackers(TrackerContext(recipe, cluster, home / cluster, None), complaints.append), complaints


def free_ports() -> int:
    """The first of two."""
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
    for told, _ in both:
        for step, loss in ((1, 3.5), (2, 2.5)):
            told.step(step, {"loss": loss, "step_s": 0.5, "codec_error": float("nan")}, WAN)
        told.evaluation(2, 2.25)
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
    for told, complaints in both:
        told.close()
        assert not complaints
    with socket.create_server(("localhost", port)):
        pass


def test_a_tracker_that_fails_is_left_out(tmp_path: Path) -> None:
    with socket.create_server(("localhost", 0)) as taken:
        told, complaints = trackers(tmp_path, prometheus=taken.getsockname()[1])
    told.step(1, {"loss": 1.0}, WAN)
    told.close()
    (complaint,) = complaints
    assert complaint.startswith("Prometheus is not told any more: ")
    assert "in use" in complaint


def test_weights_and_biases_gets_a_run_of_each_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Offline, as it is on machines without internet; its own tool sends it on later."""
    monkeypatch.setenv("WANDB_MODE", "offline")
    told, complaints = trackers(tmp_path, wandb="fragments")
    told.step(1, {"loss": 1.0, "step_s": 0.5}, WAN)
    told.evaluation(1, 0.5)
    told.close()
    assert not complaints
    (written,) = (tmp_path / "ada").glob("wandb/offline-run-*/*.wandb")
    data = written.read_bytes()
    for word in (b"fragments", b"told ada", b"time/step_s", b"eval/loss", b"wan/dispatch_sent_bytes"):
        assert word in data


@pytest.mark.parametrize("port", [0, 70000, "nowhere", "localhost:"])
def test_a_port_that_is_none(tmp_path: Path, port: object) -> None:
    with pytest.raises(ConfigError, match=r"train.trackers.prometheus: .*expected a port such as 9464"):
        Recipe.from_dict(recipe_for(tmp_path, trackers={"prometheus": port}))
