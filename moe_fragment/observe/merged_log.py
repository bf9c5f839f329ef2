"""The combined logs of all clusters of a run, as pandas DataFrames and numpy arrays.

The first axis of an array covers the steps that any cluster recorded (`step_numbers`). The other axes are named C for
clusters, L for MoE layers, E for experts and K for categories of WAN traffic. Clusters are ordered as in the topology
file.

If a cluster missed a step, its entries are zero in arrays and omitted from DataFrames. This holds even if the cluster
logged the step just before failing.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import pandas as pd

from moe_fragment.observe.layout import CLUSTER_AXES, LOSS_METRIC, METRICS_FILE, SCHEMA_FILE, RunLogError
from moe_fragment.observe.reader import ClusterLog

StepSelection = slice | Sequence[int] | npt.NDArray[np.int64] | None


class MergedLog:
    """The metrics and events of a run, merged over its clusters. `RunLog` adds their summary."""

    def __init__(self, path: str | Path | Sequence[str | Path]) -> None:
        paths = [path] if isinstance(path, (str, Path)) else list(path)
        if not paths:
            raise RunLogError("no run directory was given")
        self.paths = [Path(item) for item in paths]
        self._logs: dict[str, ClusterLog] = {}
        self._cache: dict[str, Any] = {}
        self._discover()

    @property
    def name(self) -> str:
        """The name of the run, taken from its directory."""
        first = self.paths[0].resolve()
        return first.parent.name if (first / SCHEMA_FILE).exists() else first.name

    @property
    def clusters(self) -> tuple[str, ...]:
        """The names of all clusters, in the order of the cluster axis of this log's arrays.

        Current clusters come first, ordered as in the topology file. Clusters that were removed from the run follow.
        """
        return self._cached("clusters", self._all_clusters)

    @property
    def members(self) -> tuple[str, ...]:
        """The clusters of the current topology, in its order."""
        return self.cluster_lists[-1][1]

    @property
    def cluster_lists(self) -> list[tuple[int, tuple[str, ...]]]:
        """The history of the fleet's membership, as (step, cluster names) pairs, oldest first.

        Each pair names the clusters that made up the fleet after that step.
        """
        return self._cached("cluster_lists", self._merge_cluster_lists)

    @property
    def present(self) -> tuple[str, ...]:
        """The clusters whose logs were found."""
        return tuple(name for name in self.clusters if name in self._logs)

    @property
    def directories(self) -> tuple[Path, ...]:
        """Directories of the clusters whose logs were found, in topology order."""
        return tuple(self._logs[name].directory for name in self.present)

    @property
    def layers(self) -> int:
        """Number of MoE layers, L."""
        return self._schema.layers

    @property
    def experts(self) -> int:
        """The number of experts in each MoE layer."""
        return self._schema.experts

    @property
    def channels(self) -> tuple[str, ...]:
        """The traffic categories under which WAN bytes are counted, such as `dispatch`, in array order."""
        return self._schema.channels

    @property
    def emulated(self) -> bool:
        """Whether any cluster ran over emulated links."""
        return any(log.schema.emulated for log in self._logs.values())

    @property
    def steps(self) -> pd.DataFrame:
        """A DataFrame of training metrics with one row per step and cluster, sorted by step.

        The columns are `step`, `cluster`, `time` and all logged scalar metrics, such as the loss.
        """
        return self._cached(
            "steps", lambda: self._concat({name: self._participated(name) for name in self._logs})
        )

    @property
    def absent(self) -> pd.DataFrame:
        """One row (`step`, `cluster`) for each step that a cluster missed, in step order."""
        return self._cached("absent", self._absent_frame)

    @property
    def last_complete_step(self) -> int:
        """The latest step that the logs of all clusters have reached, or 0 if there is none.

        A step that a cluster is known to have missed counts as reached. Clusters that were removed from the fleet or
        have no log are ignored.
        """
        reported = pd.concat([self.steps[["step", "cluster"]], self.absent])
        lasts = reported.groupby("cluster", observed=False)["step"].max().reindex(self.present)
        current = [name for name in self.present if name in self.members] or [*self.present]
        changed_at = self.cluster_lists[-1][0] if len(self.cluster_lists) > 1 else 0
        return int(lasts[current].fillna(0).clip(lower=changed_at).min())

    @property
    def evaluations(self) -> pd.DataFrame:
        """One row per evaluated step and cluster: `step`, `cluster`, `loss`, `tokens`, `time`, any `metric_NAME`."""
        frames = {
            name: log.evaluations[self._is_member(name, log.evaluations["step"].to_numpy())]
            for name, log in self._logs.items()
        }
        metrics = sorted(
            {name for frame in frames.values() for name in frame.columns if name.startswith(LOSS_METRIC)}
        )
        return self._cached(
            "evaluations",
            lambda: self._concat(frames).reindex(
                columns=["step", "cluster", "loss", "tokens", "time", *metrics]
            ),
        )

    @property
    def events(self) -> pd.DataFrame:
        """All events in time order, with columns `time`, `step`, `cluster`, `kind`, `message` and `fields` (a dict)."""

        def build() -> pd.DataFrame:
            rows = [{**row, "cluster": name} for name in self.present for row in self._logs[name].events]
            frame = pd.DataFrame(rows, columns=["time", "step", "cluster", "kind", "message", "fields"])
            return frame.sort_values("time", kind="stable", ignore_index=True)

        return self._cached("events", build)

    @property
    def wan(self) -> pd.DataFrame:
        """WAN traffic in long format: `step`, `cluster`, `peer`, `channel`, `sent_bytes`, `received_bytes`.

        One row per recorded step, cluster, peer and channel (traffic category), for the channels that carried anything.
        """
        return self._cached("wan", self._wan_frame)

    @property
    def step_numbers(self) -> npt.NDArray[np.int64]:
        """The steps that any cluster recorded, ascending: the first axis of every array."""
        return self._cached("step_numbers", lambda: np.unique(self.steps["step"].to_numpy()))

    def traffic(self, layer: int | None = None, steps: StepSelection = None) -> npt.NDArray[np.int64]:
        """Return dispatched token counts as [steps, MoE layers, source clusters, target clusters].

        Args:
            layer: selects one MoE layer and drops that axis.
            steps: step numbers, a slice of `step_numbers`, or None for all steps.
        """
        by_source = self._array("traffic.bin", steps, np.int64, self._layer(layer))
        return np.moveaxis(by_source, 1, -2)

    def load(self, layer: int | None = None, steps: StepSelection = None) -> npt.NDArray[np.int32]:
        """Return how many of each cluster's tokens were routed to each expert.

        The shape is [steps, clusters, MoE layers, experts], without the layer axis if `layer` is given.
        """
        return self._array("load.bin", steps, np.int32, self._layer(layer))

    def chosen(self, layer: int, steps: StepSelection = None) -> npt.NDArray[np.int64]:
        """Return the ids of the experts that the router of `layer` chose for each logged token.

        Only a sample of each step's tokens is logged. The shape is [steps, clusters, tokens, top-k], and unused entries
        are -1. The last two axes have size 0 if expert choices were not logged.
        """
        if not any(log.schema.top_k for log in self._logs.values()):
            return np.zeros((len(self._select_steps(steps)), len(self.clusters), 0, 0), dtype=np.int64)
        return self._array("chosen.bin", steps, np.int64, self._layer(layer)) - 1

    def wan_bytes(self, steps: StepSelection = None) -> npt.NDArray[np.int64]:
        """Return WAN payload bytes as [steps, clusters, peer clusters, traffic categories, (sent, received)]."""
        return self._array("wan.bin", steps, np.int64, ...)

    def refresh(self) -> bool:
        """Read newly appended log data and return whether there was any."""
        discovered = self._discover()
        changed = [log.refresh() for log in self._logs.values()]
        if updated := discovered or any(changed):
            self._cache.clear()
        return updated

    @property
    def attempts(self) -> int:
        """The number of attempts (starts and resumes) seen so far, summed over clusters.

        An increase after `refresh` means that the run resumed, so previously read steps may have been rolled back.
        """
        return sum(log.attempts for log in self._logs.values())

    whole, lives = last_complete_step, attempts  # backward-compatible aliases

    def forget(self, before: int) -> None:
        """Release the metrics of steps earlier than `before`, so that a long run can be followed in bounded memory.

        DataFrames and arrays then start at that step. Evaluations and events are kept.
        """
        for log in self._logs.values():
            log.forget(before)
        self._cache.clear()

    def _discover(self) -> bool:
        """Open cluster directories that have appeared since the last call, and return whether there were any."""
        discovered = False
        opened = {log.directory for log in self._logs.values()}
        for path in self.paths:
            for directory in _cluster_directories(path):
                if directory not in opened:
                    self._add(ClusterLog(directory))
                    discovered = True
        return discovered

    def _add(self, log: ClusterLog) -> None:
        name = log.schema.cluster
        if name not in log.schema.clusters:
            raise RunLogError(
                f"{log.directory / SCHEMA_FILE}: cluster {name!r} is not in the file's cluster list"
            )
        if name in self._logs:
            raise RunLogError(
                f"{log.directory}: cluster {name!r} was already read from {self._logs[name].directory}; "
                "pass only one log directory per cluster"
            )
        for other in self._logs.values():
            has_changed = any(schema.after_step or schema.earlier for schema in (log.schema, other.schema))
            for field in (*(() if has_changed else ("clusters",)), "layers", "experts", "channels"):
                ours, theirs = getattr(log.schema, field), getattr(other.schema, field)
                if ours != theirs:
                    raise RunLogError(
                        f"{log.directory}: this log has {field}={ours}, but the log in {other.directory} has "
                        f"{field}={theirs}; pass directories of the same run"
                    )
        self._logs[name] = log

    def _merge_cluster_lists(self) -> list[tuple[int, tuple[str, ...]]]:
        # A change counts once a previous member has logged it. A new cluster's log may stem from an aborted change.
        schemas = sorted(
            (log.schema for log in self._logs.values()), key=lambda one: (one.after_step, len(one.earlier))
        )
        known = [segment for schema in schemas for segment in schema.segments() if segment.clusters]
        first = min(known, key=lambda segment: segment.after_step)
        lists = [(first.after_step, first.clusters)]
        for segment in (segment for segment in known if segment.earlier):
            lists = [entry for entry in lists if entry[0] < segment.after_step]
            if not lists or lists[-1][1] != segment.clusters:
                lists.append((segment.after_step, segment.clusters))
        return lists

    def _all_clusters(self) -> tuple[str, ...]:
        segments = [segment for log in self._logs.values() for segment in log.schema.segments()]
        return tuple(
            dict.fromkeys([*self.members, *(name for segment in segments for name in segment.clusters)])
        )

    def _is_member(self, cluster: str, steps: npt.NDArray[np.int64]) -> npt.NDArray[np.bool_]:
        """Return whether `cluster` belonged to the fleet at each of `steps`.

        The cluster's own log cannot answer this. A run may resume from an earlier checkpoint without the cluster, whose
        log then still contains the discarded steps.
        """
        mask = np.ones(len(steps), dtype=bool)
        for after_step, clusters in self.cluster_lists[1:]:
            mask[steps > after_step] = cluster in clusters
        return mask

    @property
    def _schema(self) -> Any:
        return next(iter(self._logs.values())).schema

    def _cached(self, key: str, build: Any) -> Any:
        if key not in self._cache:
            self._cache[key] = build()
        return self._cache[key]

    def _concat(self, frames: dict[str, pd.DataFrame]) -> pd.DataFrame:
        parts = []
        for name in self.present:
            part = frames[name]
            code = np.full(len(part), self.clusters.index(name), dtype=np.int8)
            part = part.assign(cluster=pd.Categorical.from_codes(code, categories=list(self.clusters)))
            parts.append(part)
        filled = [part for part in parts if len(part)] or parts[:1]
        frame = pd.concat(filled, ignore_index=True).sort_values("step", kind="stable", ignore_index=True)
        rest = [name for name in frame.columns if name not in ("step", "cluster")]
        return frame[["step", "cluster", *rest]]

    def _array(self, name: str, steps: StepSelection, dtype: Any, index: Any) -> npt.NDArray[Any]:
        wanted = self._select_steps(steps)
        written = {cluster: log.schema.records().get(name) for cluster, log in self._logs.items()}
        record = next(candidate for candidate in written.values() if candidate is not None)
        shape = [*record["values"].shape]
        if name in CLUSTER_AXES:
            shape[CLUSTER_AXES[name]] = len(self.clusters)
        if index is not ...:
            shape = shape[1:]
        array = np.zeros((len(wanted), len(self.clusters), *shape), dtype=dtype)
        for cluster, log in self._logs.items():
            if name not in CLUSTER_AXES and written[cluster] != record:  # an older version lacks this file
                continue
            target = array[:, self.clusters.index(cluster)]
            log.values(name, wanted, target, index, self.clusters)
            target[~self._is_member(cluster, wanted)] = 0
            if cluster in self._missed:
                target[np.isin(wanted, self._missed[cluster])] = 0
        return array

    @property
    def _missed(self) -> dict[str, npt.NDArray[np.int64]]:
        """The steps that each cluster missed, for clusters that missed any."""
        return self._cached(
            "missed",
            lambda: {
                str(name): part["step"].to_numpy()
                for name, part in self.absent.groupby("cluster", observed=True)
            },
        )

    def _participated(self, cluster: str) -> pd.DataFrame:
        """Return a cluster's metrics for the steps in which it took part.

        A cluster can log a step just before failing. Such a step is excluded if the others reported the cluster absent.
        """
        steps, missed = self._logs[cluster].steps_among(self.clusters), self._missed.get(cluster)
        if len(self.cluster_lists) > 1:
            steps = steps[self._is_member(cluster, steps["step"].to_numpy())]
        return steps if missed is None else steps[~np.isin(steps["step"], missed)]

    def _absent_frame(self) -> pd.DataFrame:
        count = len(self.clusters)
        named, reporters = [], []
        for reporter, log in self._logs.items():
            steps, names = log.absent
            for index, name in enumerate(self.clusters):
                keys = steps[(names == name) & self._is_member(reporter, steps)] * count
                named.append(keys + index)
                reporters.append(keys + self.clusters.index(reporter))
        # Ignore reports by a cluster that was itself reported absent: it failed, and its peers retried the step.
        reported = np.concatenate(named)
        confirmed = np.unique(reported[~np.isin(np.concatenate(reporters), reported)])
        absent = pd.Categorical.from_codes(
            (confirmed % count).astype(np.int8), categories=list(self.clusters)
        )
        return pd.DataFrame({"step": confirmed // count, "cluster": absent})

    def _select_steps(self, steps: StepSelection) -> npt.NDArray[np.int64]:
        if steps is None:
            return self.step_numbers
        if isinstance(steps, slice):
            return self.step_numbers[steps]
        return np.asarray(steps, dtype=np.int64).reshape(-1)

    def _layer(self, layer: int | None) -> Any:
        if layer is None:
            return ...
        if not 0 <= layer < self.layers:
            raise ValueError(
                f"layer: expected an MoE layer index between 0 and {self.layers - 1}, got {layer}"
            )
        return layer

    def _wan_frame(self) -> pd.DataFrame:
        carried: list[tuple[str, npt.NDArray[np.int64], npt.NDArray[np.int64]]] = []
        for cluster in self.present:
            steps = self._participated(cluster)["step"].to_numpy()
            values = np.zeros((len(steps), len(self.clusters), len(self.channels), 2), dtype=np.int64)
            self._logs[cluster].values("wan.bin", steps, values, clusters=self.clusters)
            carried.append((cluster, steps, values))
        used = np.flatnonzero(sum(values.sum(axis=(0, 1, 3)) for _, _, values in carried))
        columns: dict[str, list[npt.NDArray[Any]]] = {
            n: [] for n in ("step", "cluster", "peer", "channel", "sent", "got")
        }
        for cluster, steps, values in carried:
            index = self.clusters.index(cluster)
            peers = np.delete(np.arange(len(self.clusters)), index)
            part = values[:, peers][:, :, used].reshape(-1, 2)
            rows_per_step = len(peers) * len(used)
            columns["step"].append(np.repeat(steps, rows_per_step))
            columns["cluster"].append(np.full(len(part), index, dtype=np.int8))
            columns["peer"].append(np.tile(np.repeat(peers, len(used)), len(steps)).astype(np.int8))
            columns["channel"].append(np.tile(used, len(steps) * len(peers)).astype(np.int8))
            columns["sent"].append(part[:, 0])
            columns["got"].append(part[:, 1])
        joined = {name: np.concatenate(parts) for name, parts in columns.items()}
        return pd.DataFrame(
            {
                "step": joined["step"],
                "cluster": pd.Categorical.from_codes(joined["cluster"], categories=list(self.clusters)),
                "peer": pd.Categorical.from_codes(joined["peer"], categories=list(self.clusters)),
                "channel": pd.Categorical.from_codes(joined["channel"], categories=list(self.channels)),
                "sent_bytes": joined["sent"],
                "received_bytes": joined["got"],
            }
        )


def _cluster_directories(path: Path) -> list[Path]:
    if not path.exists():
        raise RunLogError(f"{path}: no such run directory")
    if not path.is_dir():
        raise RunLogError(f"{path}: expected a run directory, but this is a file")
    if (path / SCHEMA_FILE).exists():
        return [path]
    directories = sorted(child for child in path.iterdir() if (child / SCHEMA_FILE).exists())
    if not directories:
        if (path / METRICS_FILE).exists():
            raise RunLogError(f"{path}: {SCHEMA_FILE} is missing; copy the complete cluster directory")
        raise RunLogError(f"{path}: holds no run log (expected {SCHEMA_FILE} in it or one level below)")
    return directories
