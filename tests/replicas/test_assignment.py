"""Which survivor serves which lost expert."""

import pytest

from moe_fragment.placement import Placement
from moe_fragment.replicas.failover import NoReplicaError, assign_servers

PLACEMENT = Placement(clusters=("ada", "bob", "cyd"), num_experts=6, layers={3: [[0], [1], [1, 2, 3, 4, 5]]})


@pytest.mark.parametrize(
    ("steps", "room", "servers", "oldest"),
    [
        ((0, 0), (9, 9), [0, 1, 0, 1], 0),
        ((0, 40), (9, 9), [1, 1, 1, 1], 40),
        ((0, 40), (9, 3), [1, 1, 1, 0], 0),
        ((40, -1), (4, 9), [0, 0, 0, 0], 40),
    ],
    ids=["equal-sources", "newest-source", "newest-source-full", "single-source"],
)
def test_lost_experts_go_to_the_newest_source_with_room(steps, room, servers, oldest):
    result = assign_servers(PLACEMENT, {0: {2: steps[0]}, 1: {2: steps[1]}}, dict(enumerate(room)))
    assert result == ({3: dict(zip([2, 3, 4, 5], servers, strict=True))}, oldest)


@pytest.mark.parametrize(
    ("step", "reason"),
    [
        (-1, "no remaining cluster has a backup or checkpoint of cluster cyd"),
        (5, "4 lost experts per layer do not fit .* ada"),
    ],
)
def test_refusal_names_the_cause(step, reason):
    with pytest.raises(NoReplicaError, match=reason):
        assign_servers(PLACEMENT, {0: {2: step}, 1: {}}, {0: 3, 1: 9})
