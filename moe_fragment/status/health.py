"""The signs of a run's health besides its loss: the experts' load, the loss per source, MFU and backups."""

from __future__ import annotations

import contextlib
import math
import os
from collections.abc import Iterator, Mapping, Sequence
from statistics import fmean
from typing import TYPE_CHECKING, Any

from moe_fragment.catalog.pieces import Catalog, Kind
from moe_fragment.observe.layout import LOSS_METRIC, Schema
from moe_fragment.status.cluster import ClusterTail
from moe_fragment.units import format_duration

if TYPE_CHECKING:
    import numpy as np

_LOAD_FILE = "load.bin"
_LOAD_STEPS = 20
_DEAD_SHARE = 0.01
_OVERLOADED_SHARE = 4.0
"""Both are relative to an even share of a layer's tokens."""
_MIN_EVEN_TOKENS = 100
"""With fewer tokens per expert, one may get none by chance."""


def describe_health(
    logs: Sequence[ClusterTail], schema: Schema, evaluation: Mapping[str, Any], catalog: Catalog, now: float
) -> dict[str, Any]:
    """Return the keys `experts`, `sources`, `mfu` and `backups` of `fleet_status`. `logs` are the present clusters'."""
    utilizations = [row["mfu"] for log in logs for row in log.rows.values() if _is_number(row.get("mfu"))]
    return {
        "experts": _count_unbalanced(logs, schema),
        "sources": {
            key.removeprefix(LOSS_METRIC).removesuffix("/loss"): value
            for key, value in evaluation.items()
            if key.startswith(LOSS_METRIC) and key.endswith("/loss") and _is_number(value)
        },
        "mfu": fmean(utilizations) if utilizations else None,
        "backups": _describe_backups(catalog, schema.clusters, now),
    }


def render_health(status: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the label and the text of each line about the result of `describe_health`."""
    if len(sources := status.get("sources") or {}) > 1:
        yield "by source", ", ".join(f"{name} {loss:.4f}" for name, loss in sources.items())
    if (experts := status.get("experts")) and (experts["dead"] or experts["overloaded"]):
        yield (
            "experts",
            f"{experts['dead']:,} of {experts['total']:,} dead, {experts['overloaded']:,} overloaded",
        )
    if status.get("mfu"):
        yield "MFU", f"{100 * status['mfu']:.1f} %"
    for number, (name, backup) in enumerate((status.get("backups") or {}).items()):
        text = "none"
        if backup is not None:
            age = format_duration(round(backup["age_s"]))
            text = f"step {backup['step']:,} on {backup['holder']}, received {age} ago"
        yield "" if number else "expert backups", f"{name}: {text}"


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and abs(value) < math.inf


def _count_unbalanced(logs: Sequence[ClusterTail], schema: Schema) -> dict[str, int] | None:
    loads = []
    for log in logs:
        with contextlib.suppress(OSError, ValueError):
            loads.append(_recent_load(log, schema))
    if not loads:
        return None
    load_LE = sum(loads[1:], loads[0])
    load_LE = load_LE[load_LE.sum(axis=1) >= _MIN_EVEN_TOKENS * max(1, schema.experts)]
    if not load_LE.size:
        return None
    shares_LE = load_LE / load_LE.mean(axis=1, keepdims=True)
    return {
        "total": shares_LE.size,
        "dead": int((shares_LE < _DEAD_SHARE).sum()),
        "overloaded": int((shares_LE > _OVERLOADED_SHARE).sum()),
    }


def _recent_load(log: ClusterTail, schema: Schema) -> np.ndarray:
    """Return the tokens that a cluster has routed to each expert in its last steps, as [layers, experts]."""
    import numpy as np

    record = schema.records()[_LOAD_FILE]
    with (log.directory / _LOAD_FILE).open("rb") as file:
        count = file.seek(0, os.SEEK_END) // record.itemsize
        first = max(0, count - _LOAD_STEPS)
        file.seek(first * record.itemsize)
        records = np.frombuffer(file.read((count - first) * record.itemsize), record)
    return np.asarray(records["values"][records["step"] <= log.step].sum(axis=0, dtype=np.int64))


def _describe_backups(catalog: Catalog, clusters: Sequence[str], now: float) -> dict[str, Any]:
    """Return each cluster's newest backup on the current history. The result is empty if no cluster has one."""
    pieces = [
        piece
        for piece in catalog.pieces
        if piece.kind is Kind.BACKUP and catalog.latest.includes(piece.identity, piece.step)
    ]
    newest = {
        piece.cluster: {"step": piece.step, "holder": piece.host, "age_s": max(0.0, now - piece.saved_at)}
        for piece in sorted(pieces, key=lambda piece: piece.step)
    }
    return {name: newest.get(name) for name in clusters} if newest else {}
