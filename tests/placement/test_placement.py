from __future__ import annotations

import copy
import json
import pickle
from typing import Any

import pytest

from moe_fragment.placement import Placement, PlacementError

SCATTERED = Placement(
    clusters=("alpha", "beta"),
    num_experts=5,
    layers={3: ((4, 0, 2), (1, 3)), 1: ((0, 1), (2, 3, 4))},
)
REPLICATED = Placement(
    clusters=("alpha", "beta", "gamma"),
    num_experts=3,
    layers={0: ((0, 1), (2, 1), ()), 1: ((0,), (1,), (2,))},
)


def test_expert_and_holder_lookups() -> None:
    assert SCATTERED.experts_of(3, 0) == (4, 0, 2)  # packed order, not sorted
    assert SCATTERED.experts_of(1, 1) == (2, 3, 4)
    assert SCATTERED.holders(3, 4) == (0,)
    assert [SCATTERED.holders(3, expert) for expert in range(5)] == [(0,), (1,), (0,), (1,), (0,)]
    assert SCATTERED.is_pinned
    assert SCATTERED.counts() == {1: (2, 3), 3: (3, 2)}
    assert list(SCATTERED.layers) == [1, 3]


def test_replicated_experts() -> None:
    assert REPLICATED.holders(0, 1) == (0, 1)
    assert REPLICATED.experts_of(0, 2) == ()
    assert REPLICATED.counts() == {0: (2, 2, 0), 1: (1, 1, 1)}
    assert not REPLICATED.is_pinned
    assert [REPLICATED.holders(1, expert) for expert in range(3)] == [(0,), (1,), (2,)]


def test_serving_prefers_the_local_then_the_nearest_replica() -> None:
    assert REPLICATED.serving(0, 0) == (0, 0, 1)
    assert REPLICATED.serving(0, 1) == (0, 1, 1)
    assert REPLICATED.serving(0, 2) == (0, 0, 1)
    assert REPLICATED.serving(0, 2, near=(2, 1, 0)) == (0, 1, 1)


@pytest.mark.parametrize("placement", [SCATTERED, REPLICATED])
def test_placement_survives_json_pickle_and_deepcopy(placement: Placement) -> None:
    again = Placement.from_dict(json.loads(json.dumps(placement.to_dict())))
    assert again == placement
    assert hash(again) == hash(placement)
    assert pickle.loads(pickle.dumps(placement)) == placement
    assert copy.deepcopy(placement) == placement


def test_order_and_names_are_part_of_equality() -> None:
    data = SCATTERED.to_dict()
    data["layers"]["3"] = [[0, 2, 4], [1, 3]]
    assert Placement.from_dict(data) != SCATTERED
    data = SCATTERED.to_dict() | {"clusters": ["beta", "alpha"]}
    assert Placement.from_dict(data) != SCATTERED


def test_out_of_range_lookups_are_rejected() -> None:
    with pytest.raises(PlacementError, match="layer 0 is not in the placement, whose MoE layers are 1, 3"):
        SCATTERED.holders(0, 0)
    with pytest.raises(PlacementError, match="expected an expert id from 0 to 4, got 5"):
        SCATTERED.holders(1, 5)
    with pytest.raises(PlacementError, match="expected a cluster index from 0 to 1, got -1"):
        SCATTERED.experts_of(1, -1)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (
            {"version": 2},
            "version: expected 1, got 2; this version of the placement format is not supported",
        ),
        ({"version": 2, "later": 1}, "version: expected 1"),
        ({"version": "1"}, "version: expected 1"),
        ({"version": True}, "version: expected 1"),
        (
            {"later": 1},
            "later: unknown field in the expert placement, expected one of version, clusters, num_experts, layers",
        ),
        ({"num_experts": 0}, "num_experts: expected a whole number of at least 1, got 0"),
        ({"num_experts": 2.0}, "num_experts: expected a whole number of at least 1, got 2.0"),
        ({"clusters": []}, "clusters: expected at least one cluster name, got none"),
        ({"clusters": "ab"}, "clusters: expected a list of cluster names, got 'ab'"),
        ({"clusters": ["a", "a"]}, "clusters[1]: 'a' is used twice"),
        ({"clusters": ["a", 5]}, "clusters[1]: expected a cluster name, got 5"),
        ({"layers": {}}, "layers: expected at least one layer"),
        ({"layers": []}, "layers: expected at least one layer"),
        (
            {"layers": {"first": [[0, 1], [2]]}},
            "layers: expected layer indices that are non-negative integers, got 'first'",
        ),
        (
            {"layers": {"-1": [[0, 1], [2]]}},
            "layers: expected layer indices that are non-negative integers, got '-1'",
        ),
        (
            {"layers": {"0": [[0, 1, 2]]}},
            "layers[0]: expected a list of expert ids for each of the 2 clusters a, b",
        ),
        ({"layers": {"0": [[0, 1], 2]}}, "layers[0].b: expected a list of expert ids, got 2"),
        ({"layers": {"0": [[0, 1], [1]]}}, "layers[0]: no cluster holds expert 2"),
        ({"layers": {"0": [[], [1]]}}, "layers[0]: no cluster holds experts 0, 2"),
        ({"layers": {"0": [[0, 1], [2, 2]]}}, "layers[0].b: expert 2 is listed twice"),
        ({"layers": {"0": [[0, 1], [2, 3]]}}, "layers[0].b: expected expert ids from 0 to 2, got 3"),
        ({"layers": {"0": [[0, 1], [2, -1]]}}, "layers[0].b: expected expert ids from 0 to 2, got -1"),
        ({"layers": {"0": [[0, 1], ["2"]]}}, "layers[0].b: expected expert ids from 0 to 2, got '2'"),
        ({"layers": {"0": [[0, 1], [2]], "1": [[0], [1]]}}, "layers[1]: no cluster holds expert 2"),
    ],
)
def test_invalid_placement_error_names_the_field(change: dict[str, Any], message: str) -> None:
    data = {"version": 1, "clusters": ["a", "b"], "num_experts": 3, "layers": {"0": [[0, 1], [2]]}}
    assert Placement.from_dict(data).is_pinned
    with pytest.raises(PlacementError) as caught:
        Placement.from_dict(data | change)
    assert str(caught.value).startswith(message)


@pytest.mark.parametrize("field", ["version", "clusters", "num_experts", "layers"])
def test_a_missing_field_is_named(field: str) -> None:
    data = SCATTERED.to_dict()
    del data[field]
    with pytest.raises(PlacementError, match=f"^{field}: required, but missing from the expert placement$"):
        Placement.from_dict(data)


def test_non_mapping_is_rejected() -> None:
    with pytest.raises(PlacementError, match="expected a mapping"):
        Placement.from_dict([1])  # type: ignore[arg-type]


def test_many_missing_experts_are_not_all_listed() -> None:
    with pytest.raises(PlacementError, match="experts 1, 2, 3, 4, 5, 6, 7, 8 and 119 more$"):
        Placement(clusters=("a",), num_experts=128, layers={0: ((0,),)})
