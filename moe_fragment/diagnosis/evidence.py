"""The run log as step-by-cluster tables, with robust statistics for separating outliers from noise.

Values that are missing from an old or corrupt log become NaN or are skipped; they never raise an error.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np
import pandas as pd

from moe_fragment.observe import RunLog, RunLogError
from moe_fragment.observe.absences import Absence, find_absences
from moe_fragment.schema import ConfigError
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.recipe import load_config
from moe_fragment.topology import Topology


@dataclass(frozen=True)
class Event:
    """An entry of one cluster's event log."""

    step: int
    cluster: str
    kind: str
    message: str
    fields: dict[str, Any]


class Evidence:
    """Cached access to the metrics and events of a run, for use by the detectors.

    Raises:
        RunLogError: if the run has not completed a step.
    """

    def __init__(self, log: RunLog) -> None:
        if log.steps.empty:
            raise RunLogError(f"{log.paths[0]}: no step has been recorded yet")
        self.log = log
        self.clusters = log.present
        self.steps = pd.Index(log.step_numbers, name="step")
        self.last = int(self.steps[-1])
        self._rows = rows = log.steps
        self._columns = pd.Index(self.clusters)
        self._cells = (
            self.steps.get_indexer(rows["step"]),
            self._columns.get_indexer(rows["cluster"].astype(str)),
        )
        self._tables: dict[str, pd.DataFrame] = {}
        self._configs: dict[tuple[str, ...], FleetConfig | None] = {}

    def has(self, scalar: str) -> bool:
        """Return whether the metric was recorded in any step."""
        return scalar in self._rows and bool(self._rows[scalar].notna().any())

    def table(self, scalar: str) -> pd.DataFrame:
        """Return a metric as a table of steps by clusters, with NaN for missing and infinite values."""
        if scalar not in self._tables:
            values_SC = np.full((len(self.steps), len(self.clusters)), np.nan)
            if scalar in self._rows:
                values_SC[self._cells] = self._rows[scalar]
            values_SC[np.isinf(values_SC)] = np.nan
            self._tables[scalar] = pd.DataFrame(values_SC, self.steps, self._columns)
        return self._tables[scalar]

    def events(self, *kinds: str) -> list[Event]:
        """Return events of the given kinds in step order, excluding steps that were rolled back by a resume."""
        return [event for event in self._valid_events if event.kind in kinds]

    @cached_property
    def _valid_events(self) -> list[Event]:
        valid, kept = [], dict.fromkeys(self.clusters, math.inf)
        for row in self.log.events[::-1].itertuples():
            if row.step <= kept[row.cluster]:
                valid.append(Event(int(row.step), row.cluster, row.kind, row.message, row.fields))
            if row.kind == "resumed":
                kept[row.cluster] = min(kept[row.cluster], row.step)
        valid.reverse()
        return sorted(valid, key=lambda event: event.step)

    @cached_property
    def absences(self) -> list[Absence]:
        """The cluster outages, with the same steps as in the run's report and charts."""
        return find_absences(self.log)

    @cached_property
    def topology(self) -> Topology | None:
        """The run's topology, or None if no cluster has a readable `topology.yaml`."""
        for directory in self.log.directories:
            try:
                topology = Topology.load(directory / "topology.yaml")
            except ConfigError:
                continue
            if topology.names == self.log.members:
                return topology
        return None

    def config(self, *overrides: str) -> FleetConfig | None:
        """Return the run's settings with the given overrides, or None if they are missing or invalid."""
        if overrides not in self._configs:
            try:
                self._configs[overrides] = load_config(self.log.directories[0] / "recipe.yaml", overrides)
            except ConfigError:
                self._configs[overrides] = None
        return self._configs[overrides]

    def rank(self, cluster: str, rank: int) -> str:
        """Format a rank for display, including its host if the topology lists one."""
        hosts = (
            self.topology.clusters[self.topology.index(cluster)].hosts
            if self.topology and cluster in self.topology.names
            else ()
        )
        ends = np.cumsum([host.slots for host in hosts])
        on = [f" (host {host.host})" for host, end in zip(hosts, ends, strict=True) if rank < end]
        return f"rank {rank} of cluster {cluster}{on[0] if on else ''}"


def as_float(value: Any) -> float:
    """Convert an event field to a float, or to NaN if it is not a finite number."""
    return float(value) if type(value) in (int, float) and abs(value) < 1e300 else math.nan


def local_std(values: pd.Series) -> pd.Series:
    """Estimate the local standard deviation from median step-to-step differences, which ignore spikes and trends."""
    jumps = values.diff().abs().rolling(101, center=True, min_periods=8).median()
    return jumps * 1.4826 / math.sqrt(2)


def trailing_median(values: pd.Series, count: int = 15) -> pd.Series:
    """Return the median of the `count` values preceding each value, or NaN where fewer than five precede it."""
    return values.rolling(count, min_periods=5).median().shift()


def step_ranges(steps: Iterable[int], gap: int = 3) -> list[tuple[int, int]]:
    """Group steps that are at most `gap` apart into inclusive (first, last) ranges."""
    ranges: list[tuple[int, int]] = []
    for step in sorted(map(int, steps)):
        if ranges and step - ranges[-1][1] <= gap:
            ranges[-1] = (ranges[-1][0], step)
        else:
            ranges.append((step, step))
    return ranges


def true_steps(mask: pd.Series) -> list[int]:
    """Return the steps at which a boolean series is true."""
    return [int(step) for step in mask.index[mask.to_numpy(dtype=bool)]]


def format_steps(first: int, last: int) -> str:
    """Format an inclusive range as `step 3` or `steps 3 to 7`."""
    return f"step {first}" if first == last else f"steps {first} to {last}"
