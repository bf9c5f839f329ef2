"""Policies that assign experts to clusters: `even`, `capacity`, `replicated` and `manual`.

`even` and `capacity` give each cluster a non-empty, contiguous range of expert ids. The range is the same in every
layer. `replicated` puts all experts on every cluster.

`manual` follows a table from the user. Only this policy can leave a cluster without experts, assign non-contiguous ids,
differ between layers or replicate just some experts. To search for a good placement, use the `planning` package.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from fractions import Fraction
from typing import Any, Literal, get_args

from moe_fragment.placement.placement import (
    Placement,
    PlacementError,
    check_clusters,
    check_layer,
    check_num_experts,
)
from moe_fragment.topology import Topology

PolicyName = Literal["even", "capacity", "replicated", "manual"]


def place_experts(
    clusters: Topology | Sequence[str],
    *,
    num_experts: int,
    layers: int | Iterable[int],
    policy: PolicyName = "even",
    capacities: Mapping[str, float] | Sequence[float] | None = None,
    table: Mapping[Any, Any] | None = None,
) -> Placement:
    """Assign the experts of each MoE layer to clusters.

    Args:
        clusters: the topology, or its cluster names in order.
        num_experts: the total number of experts per MoE layer.
        layers: the indices of the MoE layers. An integer n means layers 0 to n - 1.
        policy: `even` (the first clusters get the remainder), `capacity` (proportional to `capacities`, at least one
            each), `replicated` (all experts on every cluster) or `manual` (from `table`).
        capacities: a positive weight per cluster, in order or by name. Defaults to the topology's rank counts.
        table: `{cluster: ids}` for all layers, or `{layer: {cluster: ids}}`. Ids are integers, ranges such as
            `"0-3"` or lists of them. A cluster stores its experts in the listed order. A cluster that is not in the
            table holds no experts.

    Raises:
        PlacementError: an argument is invalid.
    """
    names = clusters.names if isinstance(clusters, Topology) else tuple(clusters)
    indices = tuple(range(layers)) if isinstance(layers, int) else tuple(layers)
    check_clusters(names)
    check_num_experts(num_experts)
    if policy not in get_args(PolicyName):
        raise PlacementError(f"policy: expected one of {', '.join(get_args(PolicyName))}, got {policy!r}")
    if capacities is not None and policy != "capacity":
        raise PlacementError(
            f"capacities: expected only with policy 'capacity', but the policy is '{policy}'; remove `capacities` or "
            "change the policy"
        )
    if table is not None and policy != "manual":
        raise PlacementError(
            f"table: expected only with policy 'manual', but the policy is '{policy}'; remove `table` or change the "
            "policy"
        )

    if policy == "replicated":
        everything = tuple(range(num_experts))
        held: dict[int, Any] = dict.fromkeys(indices, (everything,) * len(names))
    elif policy == "manual":
        held = _read_table(table, names, num_experts, indices)
    else:
        if num_experts < len(names):
            raise PlacementError(
                f"policy: {num_experts} experts cannot be spread over {len(names)} clusters by policy "
                f"'{policy}'. This policy needs at least one expert per cluster. Use more experts, fewer clusters, "
                "or policy 'manual'."
            )
        sizes = clusters.sizes if isinstance(clusters, Topology) else None
        weights = (
            [Fraction(1)] * len(names) if policy == "even" else _read_capacities(capacities, sizes, names)
        )
        counts = apportion(num_experts, weights)
        starts = [sum(counts[:index]) for index in range(len(counts))]
        contiguous = tuple(
            tuple(range(start, start + count)) for start, count in zip(starts, counts, strict=True)
        )
        held = dict.fromkeys(indices, contiguous)
    return Placement(clusters=names, num_experts=num_experts, layers=held)


def fail_over(placement: Placement, clusters: Collection[str]) -> Placement:
    """Return a placement in which the remaining clusters take over the experts of the failed `clusters`.

    Each expert without a surviving copy is added to the remaining cluster that has the fewest experts in that layer.
    The failed clusters keep their entries in the placement.

    Raises:
        PlacementError: a cluster is unknown, or no other cluster remains.
    """
    names = placement.clusters
    for name in clusters:
        if name not in names:
            raise PlacementError(f"failed_over: unknown cluster '{name}', expected one of {', '.join(names)}")
    others = [index for index, name in enumerate(names) if name not in clusters]
    if not others:
        raise PlacementError("failed_over: lists every cluster, but one must remain to take over the experts")
    layers = {}
    for layer, held in placement.layers.items():
        assigned = [list(experts) for experts in held]
        for expert in range(placement.num_experts):
            if not set(placement.holders(layer, expert)) & set(others):
                assigned[min(others, key=lambda index: len(assigned[index]))].append(expert)
        layers[layer] = tuple(map(tuple, assigned))
    return replace(placement, layers=layers)


def apportion(total: int, weights: Sequence[Fraction]) -> list[int]:
    """Split `total` in proportion to `weights` by the largest-remainder method. Ties go to the earlier entry.

    If `total` is at least `len(weights)`, no share is zero: an empty share gets one unit from the largest share.
    """
    quotas = [total * weight / sum(weights) for weight in weights]
    shares = [math.floor(quota) for quota in quotas]
    by_remainder = sorted(range(len(quotas)), key=lambda index: shares[index] - quotas[index])
    for index in by_remainder[: total - sum(shares)]:
        shares[index] += 1
    while total >= len(shares) and 0 in shares:
        shares[shares.index(0)] = 1
        shares[shares.index(max(shares))] -= 1
    return shares


def _read_capacities(
    capacities: Mapping[str, float] | Sequence[float] | None,
    sizes: Sequence[int] | None,
    names: Sequence[str],
) -> list[Fraction]:
    if capacities is None:
        if sizes is None:
            raise PlacementError(
                "capacities: required when `clusters` is a list of names instead of a topology; give each cluster a "
                "weight for its share of the experts"
            )
        capacities = sizes
    if isinstance(capacities, Mapping):
        for name in (*capacities, *names):
            if name not in names:
                raise PlacementError(
                    f"capacities: unknown cluster '{name}', expected one of {', '.join(names)}"
                )
            if name not in capacities:
                raise PlacementError(
                    f"capacities.{name}: required, but not given (every cluster needs a weight for its share of the "
                    "experts)"
                )
        capacities = [capacities[name] for name in names]
    if len(capacities) != len(names):
        raise PlacementError(
            f"capacities: expected one number for each of {len(names)} clusters, got {len(capacities)}"
        )
    for name, capacity in zip(names, capacities, strict=True):
        number = isinstance(capacity, (int, float)) and not isinstance(capacity, bool)
        if not number or not 0 < capacity < math.inf:
            raise PlacementError(
                f"capacities.{name}: expected a number above zero (the cluster's relative share of the experts), got "
                f"{capacity!r}"
            )
    return [Fraction(capacity) for capacity in capacities]


def _read_table(
    table: Mapping[Any, Any] | None, names: Sequence[str], num_experts: int, layers: Sequence[int]
) -> dict[int, tuple[tuple[int, ...], ...]]:
    if table is None:
        raise PlacementError("table: required with policy 'manual', but not given")
    if not isinstance(table, Mapping) or not table:
        raise PlacementError(
            "table: expected a non-empty mapping, either {cluster name: expert ids} or "
            "{layer index: {cluster name: expert ids}}, "
            f"got {table!r}"
        )
    if not any(isinstance(entry, Mapping) for entry in table.values()):
        return dict.fromkeys(layers, _read_row(table, names, num_experts, "table"))
    rows = {}
    for key, row in table.items():
        layer = int(key) if isinstance(key, str) and key.isascii() and key.isdigit() else key
        if layer not in layers:
            known = ", ".join(map(str, layers))
            raise PlacementError(f"table: {key!r} is not one of the model's MoE layers, which are {known}")
        if layer in rows:
            raise PlacementError(f"table: layer {layer} is given twice; list each layer's experts once")
        rows[layer] = _read_row(row, names, num_experts, f"table[{layer}]")
    for layer in layers:
        if layer not in rows:
            raise PlacementError(
                f"table[{layer}]: required, but not given (every MoE layer needs an entry with each cluster's expert "
                "ids)"
            )
    return rows


def _read_row(row: Any, names: Sequence[str], num_experts: int, where: str) -> tuple[tuple[int, ...], ...]:
    if not isinstance(row, Mapping):
        raise PlacementError(f"{where}: expected a mapping from cluster name to expert ids, got {row!r}")
    for name in row:
        if name not in names:
            raise PlacementError(f"{where}: unknown cluster {name!r}, expected one of {', '.join(names)}")
    held = [_read_ids(row.get(name, ()), f"{where}.{name}") for name in names]
    return check_layer(held, names, num_experts, where)


def _read_ids(ids: Any, where: str) -> list[int]:
    if isinstance(ids, int) and not isinstance(ids, bool):
        return [ids]
    if isinstance(ids, str):
        parsed: list[int] = []
        for part in ids.split(","):
            match = re.fullmatch(r"\s*(\d{1,6})(?:\s*-\s*(\d{1,6}))?\s*", part)
            if match is None or int(match[2] or match[1]) < int(match[1]):
                raise PlacementError(f"{where}: expected expert ids such as 5 or '0-3', got {part.strip()!r}")
            parsed += range(int(match[1]), int(match[2] or match[1]) + 1)
        return parsed
    if isinstance(ids, (list, tuple)):
        return [expert for entry in ids for expert in _read_ids(entry, where)]
    raise PlacementError(f"{where}: expected expert ids such as 5 or '0-3', got {ids!r}")
