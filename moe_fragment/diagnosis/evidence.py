"""A run's log as tables of steps by clusters, and the few statistics that tell the unusual from noise.

What a log does not have, because an older version wrote it or a line is damaged, is NaN or left out, never an error.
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
from moe_fragment.schema import ConfigError
from moe_fragment.topology import Topology


@dataclass(frozen=True)
class Event:
    """One of a cluster's events."""

    step: int
    cluster: str
    kind: str
    message: str
    fields: dict[str, Any]


class Evidence:
    """What a run has recorded.

    Raises:
        RunLogError: it has not finished a step.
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

    def has(self, scalar: str) -> bool:
        """Whether any step has it."""
        return scalar in self._rows and bool(self._rows[scalar].notna().any())

    def table(self, scalar: str) -> pd.DataFrame:
        """A scalar by step and cluster."""
        if scalar not in self._tables:
            values_SC = np.full((len(self.steps), len(self.clusters)), np.nan)
            if scalar in self._rows:
                values_SC[self._cells] = self._rows[scalar]
            values_SC[np.isinf(values_SC)] = np.nan
            self._tables[scalar] = pd.DataFrame(values_SC, self.steps, self._columns)
        return self._tables[scalar]

    def events(self, *kinds: str) -> list[Event]:
        """Those of some kinds by step, without those of steps that a later life has taken again."""
        return [event for event in self._standing if event.kind in kinds]

    @cached_property
    def _standing(self) -> list[Event]:
        standing, kept = [], dict.fromkeys(self.clusters, math.inf)
        for row in self.log.events[::-1].itertuples():
            if row.step <= kept[row.cluster]:
                standing.append(Event(int(row.step), row.cluster, row.kind, row.message, row.fields))
            if row.kind == "resumed":
                kept[row.cluster] = min(kept[row.cluster], row.step)
        standing.reverse()
        return sorted(standing, key=lambda event: event.step)

    @cached_property
    def topology(self) -> Topology | None:
        """The fleet; None where no cluster's file of it can be read."""
        for directory in self.log.directories:
            try:
                found = Topology.load(directory / "topology.yaml")
            except ConfigError:
                continue
            if found.names == self.log.clusters:
                return found
        return None

    def rank(self, cluster: str, rank: int) -> str:
        """A rank in words, with its host if the topology has one."""
        hosts = self.topology.clusters[self.topology.index(cluster)].hosts if self.topology else ()
        ends = np.cumsum([host.slots for host in hosts])
        on = [f" (host {host.host})" for host, end in zip(hosts, ends, strict=True) if rank < end]
        return f"rank {rank} of cluster {cluster}{on[0] if on else ''}"


def number(value: Any) -> float:
    """A field of an event as a number; NaN for anything else."""
    return float(value) if type(value) in (int, float) and abs(value) < 1e300 else math.nan


def noise(values: pd.Series) -> pd.Series:
    """Standard deviation of a series from step to step, around each; robust, so that spikes and trends do not count."""
    jumps = values.diff().abs().rolling(101, center=True, min_periods=8).median()
    return jumps * 1.4826 / math.sqrt(2)


def before(values: pd.Series, count: int = 15) -> pd.Series:
    """Median of the values before each; NaN for the first few."""
    return values.rolling(count, min_periods=5).median().shift()


def episodes(steps: Iterable[int], gap: int = 3) -> list[tuple[int, int]]:
    """First and last of each series of steps that are at most `gap` apart."""
    found: list[tuple[int, int]] = []
    for step in sorted(map(int, steps)):
        if found and step - found[-1][1] <= gap:
            found[-1] = (found[-1][0], step)
        else:
            found.append((step, step))
    return found


def where(chosen: pd.Series) -> list[int]:
    """The steps at which a series is true."""
    return [int(step) for step in chosen.index[chosen.to_numpy(dtype=bool)]]


def span(first: int, last: int) -> str:
    """Steps in words."""
    return f"step {first}" if first == last else f"steps {first} to {last}"


def listed(names: Iterable[str]) -> str:
    """`a, b and c`."""
    *first, last = [*names] or [""]
    return f"{', '.join(first)} and {last}" if first else last
