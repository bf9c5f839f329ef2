"""`between: all` sets the default for links without their own entry."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import yaml

from moe_fragment.launch.profile import write_into
from moe_fragment.topology import MeasuredLink, Topology, TopologyError

CLUSTERS = [{"name": name, "processes": 1} for name in "abc"]
ALL = {"between": "all", "bandwidth": "100 Mbit/s", "rtt": "25 ms"}
OWN = {"from": "b", "to": "a", "bandwidth": "1 Gbit/s", "rtt": "2 ms"}
HOMES = {"between": "all", "egress_bandwidth": "100 Mbit/s", "rtt": "25 ms"}


def read(*links: Any, clusters: Any = CLUSTERS) -> Topology:
    return Topology.from_dict({"clusters": clusters, "links": list(links)})


def test_default_equals_explicit_pairs() -> None:
    assert read(ALL) == read(*({**ALL, "between": list(pair)} for pair in ("ab", "ac", "bc")))
    assert read(ALL, clusters=CLUSTERS[:1]).links == ()


def test_explicit_entry_overrides_the_default_in_any_order() -> None:
    result = read(ALL, OWN)
    assert result == read(OWN, ALL) == Topology.from_dict(result.to_dict())
    assert (result.link("b", "a").one_way_s, result.link("a", "b").one_way_s) == (0.001, 0.0125)


def test_default_egress_applies_to_clusters_without_their_own() -> None:
    result = read(HOMES, clusters=[{**CLUSTERS[0], "egress_bandwidth": "8 Mbit/s"}, *CLUSTERS[1:]])
    assert [cluster.egress_bytes_per_s for cluster in result.clusters] == [1e6, 12.5e6, 12.5e6]
    assert result.links == read(ALL).links


@pytest.mark.parametrize(
    ("links", "message"),
    [
        ([ALL, ALL], r"links\[1\]\.between: `between: all` is already used in links\[0\]"),
        ([OWN, {**ALL, "rtt": "25"}], r"links\[1\]\.rtt: expected a duration"),
        ([{**ALL, "from": "a"}], r"links\[0\]\.between: expected either `between`, or `from` and `to`"),
        (
            [{**HOMES, "egress_bandwidth": "0 Mbit/s"}],
            r"links\[0\]\.egress_bandwidth: expected a rate above zero",
        ),
        ([{**HOMES, "egress_bandwidth": 5}], r"links\[0\]\.egress_bandwidth: expected a rate"),
    ],
)
def test_invalid_default_is_reported(links: list[Any], message: str) -> None:
    with pytest.raises(TopologyError, match=f"^topology.yaml: {message}"):
        read(*links)


def test_profile_adds_explicit_entries(tmp_path: Path) -> None:
    path, result = tmp_path / "topology.yaml", read(HOMES, OWN)
    path.write_text(yaml.safe_dump({"clusters": CLUSTERS, "links": [HOMES, OWN]}))
    measured = MeasuredLink(as_of="2026-12-01", rtt_s=0.03)
    result = result.model_copy(
        update={"links": tuple(link.model_copy(update={"measured": measured}) for link in result.links)}
    )
    for _ in range(2):
        write_into(path, result)
        assert Topology.load(path) == result


def test_profile_writes_a_single_cluster_without_links(tmp_path: Path) -> None:
    path = tmp_path / "topology.yaml"
    path.write_text(yaml.safe_dump({"clusters": CLUSTERS[:1]}))
    measured = Topology.from_dict({"clusters": [CLUSTERS[0] | {"bandwidth": "100 Gbit/s"}]})
    write_into(path, measured)
    assert Topology.load(path) == measured
