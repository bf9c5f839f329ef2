"""Serves a cluster's latest scalars to Prometheus at http://HOST:PORT/metrics."""

from __future__ import annotations

import time
from collections.abc import Mapping

from moe_fragment.observe.writer import WanBytes
from moe_fragment.trackers.tensorboard import sent_bytes
from moe_fragment.trackers.tracker import TrackerContext


class PrometheusTracker:
    """Serves metrics on the configured port plus the cluster's index, so that clusters can share a machine."""

    def __init__(self, context: TrackerContext) -> None:
        from prometheus_client import CollectorRegistry, Counter, Gauge, start_http_server

        host, _, port = str(context.config.train.trackers.prometheus).rpartition(":")
        self._registry = CollectorRegistry()
        self._labels = {"run": context.config.name, "cluster": context.cluster}
        self._gauge, self._gauges = Gauge, dict[str, Gauge]()
        self._sent = Counter(
            "moe_fragment_sent_bytes",
            "Payload bytes sent to other clusters",
            [*self._labels, "channel"],
            registry=self._registry,
        )
        index = context.config.fleet().index(context.cluster)
        self._server, self._thread = start_http_server(int(port) + index, host or "localhost", self._registry)

    def step(self, step: int, scalars: Mapping[str, float], wan_bytes: WanBytes) -> None:
        """Update the gauges and the byte counters with a step's metrics."""
        for name, value in {"step": step, "last_step_time": time.time(), **scalars}.items():
            self._set(name, value)
        for name, size in sent_bytes(wan_bytes).items():
            channel = name.removeprefix("wan/").removesuffix("_sent_bytes")
            self._sent.labels(**self._labels, channel=channel).inc(size)

    def evaluation(self, step: int, value: float, name: str = "loss") -> None:
        """Update the gauge of a held-out loss or metric."""
        self._set(f"evaluation_{name}", value)

    def _set(self, name: str, value: float) -> None:
        if name not in self._gauges:
            full = f"moe_fragment_{name.removesuffix('_s')}{'_seconds' if name.endswith('_s') else ''}"
            self._gauges[name] = self._gauge(
                full, f"Latest {name} in the run log", [*self._labels], registry=self._registry
            )
        self._gauges[name].labels(**self._labels).set(value)

    def close(self) -> None:
        """Stop the HTTP server."""
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()
