"""`between: all`: one entry for every link that has none of its own."""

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


def test_it_is_the_same_as_every_pair_written_out() -> None:
    assert read(ALL) == read(*({**ALL, "between": list(pair)} for pair in ("ab", "ac", "bc")))
    assert read(ALL, clusters=CLUSTERS[:1]).links == ()


def test_an_entry_of_its_own_wins_wherever_it_stands() -> None:
    found = read(ALL, OWN)
    assert found == read(OWN, ALL) == Topology.from_dict(found.to_dict())
    assert (found.link("b", "a").one_way_s, found.link("a", "b").one_way_s) == (0.001, 0.0125)


def test_the_way_out_is_that_of_each_cluster_that_has_none() -> None:
    found = read(HOMES, clusters=[{**CLUSTERS[0], "egress_bandwidth": "8 Mbit/s"}, *CLUSTERS[1:]])
    assert [cluster.egress_bytes_per_s for cluster in found.clusters] == [1e6, 12.5e6, 12.5e6]
    assert found.links == read(ALL).links


@pytest.mark.parametrize(
    ("links", "sentence"),
    [
        ([ALL, ALL], r"links\[1\]\.between: all was given before, in links\[0\]"),
        ([OWN, {**ALL, "rtt": "25"}], r"links\[1\]\.rtt: expected a duration"),
        ([{**ALL, "from": "a"}], r"links\[0\]\.between: expected either between, or from and to"),
        (
            [{**HOMES, "egress_bandwidth": "0 Mbit/s"}],
            r"links\[0\]\.egress_bandwidth: expected a rate above zero",
        ),
        ([{**HOMES, "egress_bandwidth": 5}], r"links\[0\]\.egress_bandwidth: expected a rate"),
    ],
)
def test_what_is_wrong_is_named(links: list[Any], sentence: str) -> None:
    with pytest.raises(TopologyError, match=f"^topology.yaml: {sentence}"):
        read(*links)


def test_a_profile_is_written_beside_it(tmp_path: Path) -> None:
    path, found = tmp_path / "topology.yaml", read(HOMES, OWN)
    path.write_text(yaml.safe_dump({"clusters": CLUSTERS, "links": [HOMES, OWN]}))
    measured = MeasuredLink(as_of="2026-12-01", rtt_s=0.03)
    found = found.model_copy(
        update={"links": tuple(link.model_copy(update={"measured": measured}) for link in found.links)}
    )
    for _ in range(2):
        write_into(path, found)
        assert Topology.load(path) == found
