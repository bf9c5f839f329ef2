"""Records which clusters hold each expert of each MoE layer.

This versioned record is called a placement. An expert is either pinned to one cluster or replicated on several. The
placement also fixes the order in which a cluster stores its experts, so it is needed to read a checkpoint.
`policies.py` creates placements.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any

from moe_fragment._attribute_alias import Alias

VERSION = 1
_MAX_LISTED = 8
"""The maximum number of expert ids listed in an error message."""


class PlacementError(ValueError):
    """Raised for an invalid expert placement. The message names the offending field."""


@dataclass(frozen=True, kw_only=True)
class Placement:
    """An immutable assignment of experts to clusters, validated on construction."""

    clusters: tuple[str, ...]
    """The cluster names in topology order. All cluster indices refer to this order."""
    num_experts: int
    """The total number of experts per MoE layer. Global expert ids run from 0 to `num_experts - 1`."""
    layers: Mapping[int, tuple[tuple[int, ...], ...]]
    """The global expert ids by MoE layer index and cluster index, in each cluster's storage order."""
    version: int = VERSION
    """The version of the serialized placement format."""

    def __post_init__(self) -> None:
        if self.version != VERSION or isinstance(self.version, bool):
            raise PlacementError(
                f"version: expected {VERSION}, got {self.version!r}; this version of the placement format is "
                "not supported"
            )
        check_clusters(self.clusters)
        object.__setattr__(self, "clusters", tuple(self.clusters))
        check_num_experts(self.num_experts)
        if not isinstance(self.layers, Mapping) or not self.layers:
            raise PlacementError(
                "layers: expected at least one layer. Map each MoE layer index to the expert ids of each "
                "cluster, such as {0: [[0, 1], [2, 3]]} for two clusters"
            )
        checked = {}
        for layer, held in self.layers.items():
            if not _is_count(layer):
                raise PlacementError(
                    f"layers: expected layer indices that are non-negative integers, got {layer!r}"
                )
            checked[layer] = check_layer(held, self.clusters, self.num_experts, f"layers[{layer}]")
        object.__setattr__(self, "layers", dict(sorted(checked.items())))

    def __hash__(self) -> int:
        return hash((self.clusters, self.num_experts, tuple(self.layers.items()), self.version))

    def experts_of(self, layer: int, cluster_index: int) -> tuple[int, ...]:
        """Return the global ids of the experts that a cluster holds in `layer`, in storage order."""
        held = self._layer(layer)
        if not 0 <= cluster_index < len(held):
            raise PlacementError(
                f"expected a cluster index from 0 to {len(self.clusters) - 1}, got {cluster_index}"
            )
        return held[cluster_index]

    def holders(self, layer: int, expert: int) -> tuple[int, ...]:
        """Return the indices of the clusters that hold `expert` in `layer`. There is always at least one."""
        if not 0 <= expert < self.num_experts:
            raise PlacementError(f"expected an expert id from 0 to {self.num_experts - 1}, got {expert}")
        return tuple(cluster for cluster, experts in enumerate(self._layer(layer)) if expert in experts)

    def serving(
        self, layer: int, cluster_index: int, near: Sequence[int] = (), present: Sequence[int] | None = None
    ) -> tuple[int, ...]:
        """Choose where cluster `cluster_index` sends its tokens for each expert of `layer`.

        The cluster uses its own copy of an expert if it has one. Otherwise it uses the nearest cluster with a copy.

        Args:
            near: cluster indices, nearest first. Defaults to index order.
            present: indices of the available clusters. Defaults to all clusters.

        Returns:
            One cluster index per expert, or -1 for an expert that no available cluster holds.
        """
        held = self._layer(layer)
        serving = [-1] * self.num_experts
        # Iterate from farthest to nearest, so that the nearest holder overwrites the others.
        for cluster in (*reversed(near or range(len(held))), cluster_index):
            if present is not None and cluster not in present:
                continue
            for expert in held[cluster]:
                serving[expert] = cluster
        return tuple(serving)

    def is_sole_holder(self, cluster_index: int) -> bool:
        """Return whether the cluster holds an expert that no other cluster has."""
        return any(
            self.holders(layer, expert) == (cluster_index,)
            for layer in self.layers
            for expert in self.experts_of(layer, cluster_index)
        )

    @property
    def is_pinned(self) -> bool:
        """Whether no expert is replicated: every expert of every layer is on exactly one cluster."""
        # Every expert has at least one holder, so equal totals imply exactly one each.
        return all(sum(map(len, held)) == self.num_experts for held in self.layers.values())

    @property
    def is_fully_replicated(self) -> bool:
        """Whether every cluster holds all experts, so that no token has to leave it."""
        return all(min(counts) == self.num_experts for counts in self.counts().values())

    def counts(self) -> dict[int, tuple[int, ...]]:
        """Return the number of experts per layer and cluster, including replicas."""
        return {layer: tuple(map(len, held)) for layer, held in self.layers.items()}

    def top_k_error(self, top_k: int) -> str | None:
        """Return an error message if a cluster holds fewer than `top_k` experts in some layer, and None otherwise."""
        for layer, counts in self.counts().items():
            if min(counts) < top_k:
                name = self.clusters[counts.index(min(counts))]
                return f"cluster {name} holds {min(counts)} experts of layer {layer}, but each token chooses {top_k}"
        return None

    def to_dict(self) -> dict[str, Any]:
        """Return a JSON-serializable dictionary that `from_dict` can load."""
        return {
            "version": self.version,
            "clusters": list(self.clusters),
            "num_experts": self.num_experts,
            "layers": {
                str(layer): [list(experts) for experts in held] for layer, held in self.layers.items()
            },
        }

    @classmethod
    def from_dict(cls, data: Mapping[str, Any]) -> Placement:
        """Load a placement from the output of `to_dict`. Raise PlacementError if a field is invalid."""
        if not isinstance(data, Mapping):
            raise PlacementError(
                "expected a mapping with the expert placement's version, clusters, num_experts and layers, got "
                f"{data!r}"
            )
        fields = ("version", "clusters", "num_experts", "layers")
        for field in fields:
            if field not in data:
                raise PlacementError(f"{field}: required, but missing from the expert placement")
        if data["version"] == VERSION:  # for a newer format, report the version rather than its new fields
            for field in data:
                if field not in fields:
                    raise PlacementError(
                        f"{field}: unknown field in the expert placement, expected one of {', '.join(fields)}"
                    )
        layers = data["layers"]
        if isinstance(layers, Mapping):
            layers = {_layer_index(key): held for key, held in layers.items()}
        return cls(
            version=data["version"], clusters=data["clusters"], num_experts=data["num_experts"], layers=layers
        )

    def _layer(self, layer: int) -> tuple[tuple[int, ...], ...]:
        if layer not in self.layers:
            raise PlacementError(
                f"layer {layer} is not in the placement, whose MoE layers are {', '.join(map(str, self.layers))}"
            )
        return self.layers[layer]

    is_everywhere = Alias("is_fully_replicated")
    is_needed = Alias("is_sole_holder")
    too_few = Alias("top_k_error")


def _is_count(value: object) -> bool:
    return isinstance(value, int) and not isinstance(value, bool) and value >= 0


def _layer_index(key: object) -> object:
    return int(key) if isinstance(key, str) and key.isascii() and key.isdigit() else key


def check_clusters(names: object) -> None:
    """Raise PlacementError unless `names` is a non-empty list of unique cluster names."""
    if not isinstance(names, (list, tuple)):
        raise PlacementError(f"clusters: expected a list of cluster names, got {names!r}")
    if not names:
        raise PlacementError("clusters: expected at least one cluster name, got none")
    for index, name in enumerate(names):
        if not isinstance(name, str) or not name:
            raise PlacementError(f"clusters[{index}]: expected a cluster name, got {name!r}")
        if name in names[:index]:
            raise PlacementError(f"clusters[{index}]: '{name}' is used twice; cluster names must be unique")


def check_num_experts(number: object) -> None:
    """Raise PlacementError unless `number` is a positive integer."""
    if not _is_count(number) or number == 0:
        raise PlacementError(f"num_experts: expected a whole number of at least 1, got {number!r}")


def check_layer(
    held: Any, clusters: Sequence[str], num_experts: int, where: str
) -> tuple[tuple[int, ...], ...]:
    """Validate the expert placement of one layer and return it as nested tuples.

    `held` must contain one list of expert ids per cluster. Every expert must be on at least one cluster, and no cluster
    may list an expert twice. `where` is the field name to show in error messages.
    """
    if not isinstance(held, (list, tuple)) or len(held) != len(clusters):
        found = f"a list of length {len(held)}" if isinstance(held, (list, tuple)) else repr(held)
        raise PlacementError(
            f"{where}: expected a list of expert ids for each of the {len(clusters)} clusters "
            f"{', '.join(clusters)}; got {found}"
        )
    placed: set[int] = set()
    for name, experts in zip(clusters, held, strict=True):
        if not isinstance(experts, (list, tuple)):
            raise PlacementError(f"{where}.{name}: expected a list of expert ids, got {experts!r}")
        seen: set[int] = set()
        for expert in experts:
            if not _is_count(expert) or expert >= num_experts:
                raise PlacementError(
                    f"{where}.{name}: expected expert ids from 0 to {num_experts - 1}, got {expert!r}"
                )
            if expert in seen:
                raise PlacementError(f"{where}.{name}: expert {expert} is listed twice")
            seen.add(expert)
        placed |= seen
    if missing := num_experts - len(placed):  # a corrupt file may claim a huge number of experts
        first = islice((expert for expert in range(num_experts) if expert not in placed), _MAX_LISTED)
        raise PlacementError(f"{where}: no cluster holds {_format_experts([*first], missing)}")
    return tuple(tuple(experts) for experts in held)


def _format_experts(first: list[int], count: int) -> str:
    if count == 1:
        return f"expert {first[0]}"
    more = count - len(first)
    return f"experts {', '.join(map(str, first))}" + (f" and {more} more" if more else "")


def splits_groups(experts: Collection[int], num_experts: int, groups: int) -> bool:
    """Return whether `experts` contains only part of some expert group. Group-limited routing divides the `num_experts`
    experts into `groups` equal, contiguous groups."""
    size = num_experts // groups
    counts = Counter(expert // size for expert in experts)
    return groups > 1 and any(count < size for count in counts.values())
