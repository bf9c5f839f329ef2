"""Counts dead and overloaded experts, for the progress line, `status`, the report and the live view."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path

from moe_fragment.observe.layout import SCHEMA_FILE
from moe_fragment.observe.recent_records import recent_records

BALANCE_STEPS = 20
"""The number of recent steps whose tokens are counted."""
_DEAD_SHARE = 0.01
_OVERLOADED_SHARE = 4.0
"""Both are relative to an even share of a layer's tokens."""
_MIN_EVEN_TOKENS = 100
"""With fewer tokens per expert, one may get none by chance."""


@dataclass(frozen=True)
class ExpertBalance:
    """Numbers of experts, summed over the MoE layers."""

    total: int
    dead: int
    overloaded: int


def expert_balance(last_steps: Mapping[Path, int]) -> ExpertBalance | None:
    """Classify the experts by the tokens that some clusters have recently routed to them.

    `last_steps` maps the directories of these clusters to their latest steps. The experts of another cluster are left
    out if none of them has received a token, because they are then masked rather than dead.

    Return None if the logs cannot be read, or have too few tokens to tell.
    """
    records = {path: recent_records(path, "load", step, BALANCE_STEPS) for path, step in last_steps.items()}
    directories = [path for path, found in records.items() if found]
    if not directories:
        return None
    try:
        loads = [*map(sum, zip(*(record for found in records.values() for record in found), strict=True))]
        layers = _reachable_loads(loads, directories)
    except OSError, ValueError, LookupError, TypeError, AttributeError, RecursionError:
        return None
    shares = []
    for layer in layers:
        tokens = sum(layer)
        if tokens >= _MIN_EVEN_TOKENS * len(layer) > 0:
            shares += [load * len(layer) / tokens for load in layer]
    if not shares:
        return None
    return ExpertBalance(
        total=len(shares),
        dead=sum(share < _DEAD_SHARE for share in shares),
        overloaded=sum(share > _OVERLOADED_SHARE for share in shares),
    )


def _reachable_loads(loads: list[int], directories: list[Path]) -> list[list[int]]:
    """Split `loads` by layer, and leave out the experts that the clusters in `directories` could not select."""
    schema = json.loads((directories[0] / SCHEMA_FILE).read_text(encoding="utf-8"))
    experts = schema["experts"]
    layers = [loads[start : start + experts] for start in range(0, len(loads), experts)]
    names = {directory.name for directory in directories}
    path = directories[0] / "placement.json"
    if names.issuperset(schema["clusters"]) or not path.exists():
        return layers
    placement = json.loads(path.read_text(encoding="utf-8"))
    return [
        _without_masked(layer, dict(zip(placement["clusters"], held, strict=True)), names)
        for layer, held in zip(layers, placement["layers"].values(), strict=True)
    ]


def _without_masked(loads: list[int], held: Mapping[str, list[int]], logged: Collection[str]) -> list[int]:
    """Return a layer's loads without masked experts. `held` maps each cluster to its experts."""
    reachable = {expert for name in logged for expert in held[name]}
    foreign = [set(experts) - reachable for experts in held.values()]
    for experts in foreign:
        if any(loads[expert] for expert in experts):
            reachable |= experts
    return [loads[expert] for expert in reachable]
