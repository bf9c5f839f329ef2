"""Reads what a run has stored, without the package's own readers.

A result maps the name of each number, tensor and manifest entry to a string that changes with any of its bits.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from safetensors import deserialize

from benchmarks.unchanged_versions import RunError

Result = dict[str, str]

_LOGGED = {
    "metrics.jsonl": (
        "loss",
        "balance_loss",
        "tokens",
        "grad_norm",
        "learning_rate",
        "remote_pairs",
        "dropped_pairs",
        "trunk_distance",
        "codec_error",
        "error_feedback_norm",
    ),
    "evaluations.jsonl": ("loss", "tokens"),
}
_MANIFEST_FIELDS = ("sync", "steps", "consumed", "consumed_by", "merged_by", "data_state", "prices", "debts")


def read_log(run: Path, since_s: float = 0.0) -> Result:
    """Return the losses and other metrics that were logged after the Unix time `since_s`, in the order of steps."""
    values = [
        (row["step"], f"{cluster.name} {name.partition('.')[0]} step {row['step']} {column}", row[column])
        for cluster in _clusters(run)
        for name, columns in _LOGGED.items()
        for row in _rows(cluster / name, since_s)
        for column in columns
        if column in row
    ]
    if not values:
        raise RunError("no step was logged")
    return {key: repr(value) for _, key, value in sorted(values, key=lambda entry: entry[0])}


def read_checkpoint(run: Path, step: int) -> Result:
    """Return the tensors, the sync state and the data positions in all clusters' checkpoints of a step."""
    result = {}
    for cluster in _clusters(run):
        prefix = f"{cluster.name} checkpoint {step}"
        manifest = _manifest(cluster, step)
        result |= _flatten(
            prefix, {field: manifest[field] for field in _MANIFEST_FIELDS if field in manifest}
        )
        for file in manifest["files"]:
            tensors = deserialize((checkpoint_path(cluster, step) / file["name"]).read_bytes())
            for key, tensor in sorted(tensors):
                if "|" in key:
                    digest = hashlib.sha256(tensor["data"]).hexdigest()[:32]
                    result[f"{prefix} {file['name']} {key}"] = f"{tensor['dtype']} {tensor['shape']} {digest}"
    return result


def check_in_flight(run: Path, step: int) -> None:
    """Raise `RunError` unless every cluster's checkpoint holds an unfinished outer step or an unapplied reply."""
    for cluster in _clusters(run):
        sync = _manifest(cluster, step)["sync"]
        groups = [group.get("unfinished", group) for group in sync["rounds"]]
        if not any(group["in_flight"] for group in groups) and not (sync["pushed"] or {}).get("outstanding"):
            raise RunError(f"the checkpoint of step {step} on {cluster.name} has no outer step in flight")


def check_resumed(run: Path, step: int, since_s: float) -> None:
    """Raise `RunError` unless every cluster has resumed from `step`, exactly once since the Unix time `since_s`."""
    for cluster in _clusters(run):
        steps = [row["step"] for row in _rows(cluster / "events.jsonl", since_s) if row["kind"] == "resumed"]
        if steps != [step]:
            raise RunError(f"{cluster.name} has resumed from the steps {steps} instead of {step}")


def checkpoint_path(cluster: Path, step: int) -> Path:
    """Return the directory of a cluster's checkpoint."""
    return cluster / "checkpoints" / f"step-{step:08}"


def _clusters(run: Path) -> list[Path]:
    return sorted(path.parent for path in run.glob("*/metrics.jsonl"))


def _manifest(cluster: Path, step: int) -> dict[str, Any]:
    path = checkpoint_path(cluster, step) / "manifest.json"
    if not path.exists():
        raise RunError(f"{cluster.name} has no checkpoint of step {step}")
    return json.loads(path.read_text())


def _rows(path: Path, since_s: float) -> Iterator[dict[str, Any]]:
    lines = path.read_text().splitlines() if path.exists() else []
    return (row for row in map(json.loads, lines) if row["time"] >= since_s)


def _flatten(name: str, value: Any) -> Result:
    if isinstance(value, dict) and value:
        parts = [_flatten(f"{name}/{key}", part) for key, part in value.items()]
    elif isinstance(value, list) and any(isinstance(part, dict) for part in value):
        parts = [_flatten(f"{name}/{index}", part) for index, part in enumerate(value)]
    else:
        return {name: json.dumps(value)}
    return {key: text for part in parts for key, text in part.items()}
