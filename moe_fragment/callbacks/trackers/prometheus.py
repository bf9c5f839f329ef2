"""A cluster's newest scalars on a page that Prometheus reads: http://HOST:PORT/metrics."""

from __future__ import annotations

import time
from collections.abc import Mapping

from moe_fragment.callbacks.trackers.tensorboard import sent_bytes
from moe_fragment.callbacks.trackers.tracker import TrackerContext
from moe_fragment.observe.writer import WanBytes


class Exporter:
    """Serves from when it is made; clusters of one machine take ports one after another.

    Args:
        story: the run.
    """

    def __init__(self, story: TrackerContext) -> None:
        from prometheus_client import CollectorRegistry, Counter, Gauge, start_http_server

        host, _, port = str(story.config.train.trackers.prometheus).rpartition(":")
        self._registry = CollectorRegistry()
        self._labels = {"run": story.config.name, "cluster": story.cluster}
        self._gauge, self._gauges = Gauge, dict[str, Gauge]()
        self._sent = Counter(
            "moe_fragment_sent_bytes",
            "Payload bytes sent to other clusters",
            [*self._labels, "channel"],
            registry=self._registry,
        )
        at = story.config.fleet().index(story.cluster)
        self._server, self._thread = start_http_server(int(port) + at, host or "localhost", self._registry)

    def step(self, step: int, scalars: Mapping[str, float], wan_bytes: WanBytes) -> None:
        """See `Tracker`."""
        for name, value in {"step": step, "last_step_time": time.time(), **scalars}.items():
            self._set(name, value)
        for name, size in sent_bytes(wan_bytes).items():
            channel = name.removeprefix("wan/").removesuffix("_sent_bytes")
            self._sent.labels(**self._labels, channel=channel).inc(size)

    def evaluation(self, step: int, loss: float) -> None:
        """See `Tracker`."""
        self._set("evaluation_loss", loss)

    def _set(self, name: str, value: float) -> None:
        if name not in self._gauges:
            full = f"moe_fragment_{name.removesuffix('_s')}{'_seconds' if name.endswith('_s') else ''}"
            self._gauges[name] = self._gauge(
                full, f"{name} of the run log", [*self._labels], registry=self._registry
            )
        self._gauges[name].labels(**self._labels).set(value)

    def close(self) -> None:
        """See `Tracker`."""
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()
