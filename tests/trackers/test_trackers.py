"""Weights & Biases and Prometheus receive the run log's scalars, and their failures never stop a run."""

from __future__ import annotations

import hashlib
import json
import shutil
import socket
import threading
import urllib.request
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import Recipe
from moe_fragment.trackers import TrackerContext, Trackers
from tests.train.runs import load, recipe_for

WAN = {
    "bob": {"dispatch": {"sent": 5, "received": 7}, "trunk": {"sent": 0, "received": 0}},
    "cyd": {"dispatch": {"sent": 6, "received": 8}, "trunk": {"sent": 1, "received": 0}},
}


def trackers(
    home: Path, cluster: str = "ada", resumed: int | None = None, **trackers: Any
) -> tuple[Trackers, list[str]]:
    warnings: list[str] = []
    recipe = load(recipe_for(home, name="told", trackers=trackers))
    return Trackers(TrackerContext(recipe, cluster, home / cluster, resumed), warnings.append), warnings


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


class StalledWandb(BaseHTTPRequestHandler):
    """A W&B server that creates runs, but is unavailable for their metrics."""

    def do_POST(self) -> None:
        query = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        data: dict[str, Any] = {"viewer": {"id": "1", "entity": "nobody"}}
        if b"upsertBucket" in query:
            name = json.loads(query)["variables"].get("name")
            project = {"name": "fragments", "entity": {"name": "nobody"}}
            data = {"upsertBucket": {"bucket": {"id": "1", "name": name, "project": project}}}
        is_upload = "file_stream" in self.path or b"createRunFiles" in query
        self.send_response(503 if is_upload else 200 if self.path == "/graphql" else 404)
        self.end_headers()
        self.wfile.write(json.dumps({"data": data}).encode())


@pytest.fixture
def wandb_settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """Yield W&B's global settings: offline, without usage reports, and with all URLs on loopback."""
    with ThreadingHTTPServer(("127.0.0.1", 0), StalledWandb) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        variables = {"MODE": "offline", "ERROR_REPORTING": "false", "BASE_URL": url, "API_KEY": "0" * 40}
        variables |= dict.fromkeys(("CONFIG_DIR", "CACHE_DIR", "DATA_DIR"), str(tmp_path))
        for name, value in variables.items():
            monkeypatch.setenv(f"WANDB_{name}", value)
        import wandb

        settings = wandb.Settings(
            x_disable_stats=True,
            x_disable_meta=True,
            x_disable_machine_info=True,
            x_stats_coreweave_metadata_base_url=url,
        )
        yield wandb.setup(settings).settings
        wandb.teardown()
        server.shutdown()


@pytest.mark.slow
def test_wandb_gives_up_on_a_stalled_upload(
    tmp_path: Path, wandb_settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("moe_fragment.trackers.wandb._FINISH_TIMEOUT_S", 1.0)
    wandb_settings.mode = "online"
    tracker, warnings = trackers(tmp_path, wandb="fragments")
    tracker.step(1, {"loss": 1.0}, WAN)
    assert not warnings
    tracker.close()
    (warning,), (files,) = warnings, (tmp_path / "ada").glob("wandb/run-*")
    assert warning.endswith(f"within 1 s (WANDB_FINISH_TIMEOUT); complete it with `wandb sync {files}`")


@pytest.mark.slow
@pytest.mark.usefixtures("wandb_settings")
def test_only_a_resume_continues_a_wandb_run(tmp_path: Path) -> None:
    import wandb

    def start(resumed: int | None) -> str:
        tracker, warnings = trackers(tmp_path, resumed=resumed, wandb="fragments")
        assert wandb.run is not None, warnings
        run_id = wandb.run.id
        tracker.close()
        return run_id

    directory = tmp_path / "ada"
    released = hashlib.blake2b(str(directory).encode(), digest_size=8).hexdigest()
    (directory / "wandb" / f"run-20260101_000000-{released}").mkdir(parents=True)
    assert start(5) == released
    first, second = start(None), start(None)
    assert start(5) == second
    shutil.rmtree(directory)
    late_joiner = start(5)
    assert len({released, first, second, late_joiner}) == 4


@pytest.mark.usefixtures("wandb_settings")
def test_weights_and_biases_gets_a_run_of_each_cluster(tmp_path: Path) -> None:
    """W&B runs in offline mode, as on a machine without internet access."""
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
