"""Tests the link catalogue and the topology links generated from it."""

from __future__ import annotations

from pathlib import Path

import pytest

from moe_fragment.planning.catalogue import links, topology_links
from moe_fragment.planning.catalogue.links import find_path
from moe_fragment.schema import ConfigError
from moe_fragment.topology import Topology


def write_catalogue(tmp_path: Path, fields: str) -> Path:
    path = tmp_path / "own.yaml"
    path.write_text(
        'links:\n  ours:\n    source: our own ping\n    as_of: "2026-11-30"\n'
        + "".join(f"    {line}\n" for line in fields.splitlines())
    )
    return path


def test_built_in_entries_are_plausible() -> None:
    rows = links()
    assert len(rows) >= 40
    pairs = [frozenset(row.between) for row in rows.values()]
    assert len(set(pairs)) == len(pairs)
    for name, row in rows.items():
        assert row.source, name
        assert row.rtt is None or 0.005 < row.rtt < 0.3, name
        for rate in (row.single_stream, row.many_streams, row.nccl):
            assert rate is None or 5e6 < rate < 5e9, name
        assert row.usd_per_gb is None or 0 < row.usd_per_gb < 0.2, name


def test_directions_differ() -> None:
    rows = links()
    there = find_path(rows, "aws:us-east-1", "aws:ap-northeast-1")
    back = find_path(rows, "aws:ap-northeast-1", "aws:us-east-1")
    assert there is not None
    assert back is not None
    assert (there.usd_per_gb, back.usd_per_gb) == (0.02, 0.09)
    assert (there.bytes_per_s, back.bytes_per_s) == (0.535e9 / 8, 0.524e9 / 8)
    assert there.row is back.row


def test_multi_stream_bandwidth_is_preferred() -> None:
    rows = links()
    europe = find_path(rows, "gcp:europe", "gcp:us")
    assert europe is not None
    assert europe.bytes_per_s == 6.22e9 / 8  # not the .21 of a single stream
    assert europe.usd_per_gb is None
    asia = find_path(rows, "gcp:asia", "gcp:us")
    assert asia is not None
    assert asia.bytes_per_s == 0.133e9 / 8
    assert find_path(rows, "gcp:us", "nowhere") is None
    assert find_path(rows, "gcp:us", "gcp:us") is None


def test_user_entries_override(tmp_path: Path) -> None:
    path = write_catalogue(tmp_path, "between: [gcp:us, gcp:europe]\nrtt: 90 ms\nsingle_stream: 1 Gbit/s")
    result = find_path(links(path), "gcp:europe", "gcp:us")
    assert result is not None
    assert (result.name, result.bytes_per_s) == ("ours", 125e6)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ("rtt: 9 ms", "between: required, but not given"),
        ("between: [a]\nrtt: 9 ms", "between: .*2"),
        ("between: [a, a]\nrtt: 9 ms", "between: expected two different regions, got 'a' twice"),
        ("between: [a, b]", "rtt: required if usd_per_gb is not given"),
        ("between: [a, b]\nrtt: 9", "rtt: expected a duration with its unit"),
        ("between: [a, b]\nusd_per_gb: -1", "usd_per_gb: expected at least 0"),
        ("between: [a, b]\nusd_per_gb: .nan", "usd_per_gb: .*finite"),
        ("between: [a, b]\nrtt: 9 ms\nnccl_back: 1 Gbit/s", "nccl: required if nccl_back is given"),
        (
            "between: [a, b]\nrtt: 9 ms\nnccl: 0 bit/s",
            "nccl: expected a bandwidth above zero in both directions",
        ),
        ("between: [a, b]\nrtt: 9 ms\nmany_streams: 1 Gbit/s", "streams: set both streams and many_streams"),
        ("between: [a, b]\nrtt: 9 ms\nstreams: 4", "streams: set both streams and many_streams"),
        ("between: [a, b]\nrtt: 9 ms\nloss: 1 %", "loss: unknown field"),
    ],
)
def test_invalid_entries_are_rejected(tmp_path: Path, fields: str, message: str) -> None:
    path = write_catalogue(tmp_path, fields)
    with pytest.raises(ConfigError, match=rf"^{path}: links.ours.{message}"):
        links(path)


def test_a_topology_starts_from_the_catalogue() -> None:
    regions = {"virginia": "aws:us-east-1", "oregon": "aws:us-west-2", "tokyo": "aws:ap-northeast-1"}
    fleet = Topology.from_dict(
        {
            "clusters": [
                {"name": name, "processes": 1, "region": region} for name, region in regions.items()
            ],
            "links": topology_links(regions),
        }
    )
    link = fleet.link("tokyo", "oregon")
    assert link.one_way_s == pytest.approx(0.0983 / 2)
    assert link.bandwidth_bytes_per_s == 3.71e9 / 8
    assert link.usd_per_gb == 0.09
    assert fleet.link("oregon", "tokyo").usd_per_gb == 0.02


def test_unknown_region_pair_is_rejected() -> None:
    with pytest.raises(
        ConfigError,
        match="does not know the round-trip time or bandwidth from region aws:us-east-1 to moon:base",
    ):
        topology_links({"a": "aws:us-east-1", "b": "moon:base"})
    with pytest.raises(ConfigError, match="measure the link from 'a' to 'b'"):  # a price, but no rate
        topology_links({"a": "aws:us-west-1", "b": "aws:us-west-2"})
