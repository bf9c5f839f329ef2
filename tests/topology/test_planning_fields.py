"""Parsing, serialization and validation of the topology fields that only the planner uses."""

from __future__ import annotations

import math
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import ValidationError

from moe_fragment.topology import (
    Cluster,
    Link,
    MeasuredCompute,
    MeasuredLink,
    MeasuredRate,
    Topology,
    TopologyError,
)


def _data() -> dict[str, Any]:
    return {
        "clusters": [
            {
                "name": "alpha",
                "hosts": [{"host": "a1", "slots": 8}, {"host": "a2", "slots": 8}],
                "accelerator": "h100",
                "bandwidth": "400 Gbit/s",
                "region": "aws:us-east-1",
                "network": "ethernet",
                "ranks_per_node": 8,
                "node_bandwidth": "450 GB/s",
                "egress_bandwidth": "20 Gbit/s",
                "memory": "80 GB",
                "host_memory": "200 GiB",
                "usd_per_hour": 2.5,
                "interruptions_per_hour": 0.02,
                "recovery": "5 min",
                "measured": {
                    "as_of": "2026-11-30",
                    "dtype": "bf16",
                    "matmul_tflops": 650,
                    "step_s_per_token": 2e-4,
                    "step_model": "OLMoE",
                },
            },
            {"name": "beta", "processes": 2},
        ],
        "links": [
            {
                "between": ["alpha", "beta"],
                "bandwidth": "5 Gbit/s",
                "rtt": "30 ms",
                "network": "distance_aware",
                "usd_per_gb": 0.02,
                "measured": {
                    "as_of": "2026-11-30",
                    "bandwidth": [{"size": "64 MiB", "streams": 8, "rate": "4.2 Gbit/s"}],
                    "rtt": "31 ms",
                    "jitter": "2 ms",
                    "message": "400 us",
                },
            }
        ],
    }


def test_fields_are_parsed_with_units() -> None:
    fleet = Topology.from_dict(_data())
    alpha, beta = fleet.clusters
    assert alpha.region == "aws:us-east-1"
    assert (alpha.ranks_per_node, alpha.node_bytes_per_s, alpha.egress_bytes_per_s) == (8, 450e9, 2.5e9)
    assert (alpha.memory_bytes, alpha.host_memory_bytes) == (80 * 10**9, 200 * 2**30)
    assert (alpha.usd_per_hour, alpha.interruptions_per_hour, alpha.recovery_s) == (2.5, 0.02, 300)
    assert alpha.measured == MeasuredCompute(
        as_of="2026-11-30",
        dtype="bf16",
        matmul_tflops=650,
        step_s_per_token=2e-4,
        step_model="OLMoE",
    )
    assert beta.measured is beta.region is beta.usd_per_hour is beta.recovery_s is None
    back = fleet.link("beta", "alpha")
    assert back.usd_per_gb == 0.02
    assert back.measured == MeasuredLink(
        as_of="2026-11-30",
        bandwidth=(MeasuredRate(size_bytes=64 * 2**20, streams=8, bytes_per_s=525e6),),
        rtt_s=0.031,
        jitter_s=0.002,
        message_s=0.0004,
    )


def test_yaml_round_trip() -> None:
    fleet = Topology.from_dict(_data())
    assert Topology.from_dict(fleet.to_dict()) == fleet
    assert fleet.to_dict()["clusters"][0]["memory"] == "80 GB"
    assert fleet.to_dict()["links"][0]["measured"] == _data()["links"][0]["measured"]


def test_directions_with_different_prices_get_separate_entries() -> None:
    data = _data()
    link = data["links"].pop()
    del link["between"]
    data["links"] = [
        {"from": "alpha", "to": "beta", **link},
        {"from": "beta", "to": "alpha", **link, "usd_per_gb": 0.09},
    ]
    fleet = Topology.from_dict(data)
    assert len(fleet.to_dict()["links"]) == 2
    assert Topology.from_dict(fleet.to_dict()) == fleet


def test_unquoted_yaml_date_is_read_as_text(tmp_path: Any) -> None:
    path = tmp_path / "fleet.yaml"
    path.write_text(
        "clusters: [{name: a, processes: 1, measured: {as_of: 2026-11-30, step_s_per_token: 0.001}}]\n"
    )
    assert Topology.load(path).clusters[0].measured is not None


@given(
    size=st.integers(1, 2**50),
    rate=st.floats(1e-3, 1e15),
    duration=st.floats(0, 1e6),
    memory=st.integers(1, 2**50),
)
def test_arbitrary_values_round_trip_exactly(size: int, rate: float, duration: float, memory: int) -> None:
    cluster = Cluster(name="a", processes=1, memory_bytes=memory, recovery_s=duration, node_bytes_per_s=rate)
    measured = MeasuredLink(
        as_of="2026-01-02",
        bandwidth=(MeasuredRate(size_bytes=size, streams=3, bytes_per_s=rate),),
        message_s=duration,
    )
    there = Link(source="a", target="b", bandwidth_bytes_per_s=rate, one_way_s=duration, measured=measured)
    back = Link(source="b", target="a", bandwidth_bytes_per_s=math.inf, one_way_s=0, measured=measured)
    fleet = Topology(clusters=(cluster, Cluster(name="b", processes=1)), links=(there, back))
    assert Topology.from_dict(fleet.to_dict()) == fleet


@pytest.mark.parametrize(
    ("where", "value", "message"),
    [
        (("clusters", 0, "region"), "", "clusters[0].region: expected text that is not empty"),
        (("clusters", 0, "network"), "token ring", "clusters[0].network: expected 'distance_aware' or 'eth"),
        (("clusters", 0, "bandwidth"), None, "clusters[0].network: requires bandwidth"),
        (("clusters", 0, "ranks_per_node"), 0, "clusters[0].ranks_per_node: expected at least 1, got 0"),
        (
            ("clusters", 0, "ranks_per_node"),
            17,
            "clusters[0].ranks_per_node: expected at most 16 (the cluster's total number of ranks), got 17",
        ),
        (("clusters", 0, "node_bandwidth"), 450, "clusters[0].node_bandwidth: expected a rate with its unit"),
        (
            ("clusters", 0, "node_bandwidth"),
            "0 B/s",
            "clusters[0].node_bandwidth: expected a rate above zero",
        ),
        (("clusters", 0, "egress_bandwidth"), "0 B/s", "clusters[0].egress_bandwidth: expected a rate above"),
        (("clusters", 0, "memory"), 80, "clusters[0].memory: expected a size with its unit"),
        (("clusters", 0, "memory"), "0 GB", "clusters[0].memory: expected a size above zero"),
        (("clusters", 0, "host_memory"), "0.1 B", "clusters[0].host_memory: expected a size above zero"),
        (("clusters", 0, "usd_per_hour"), -1, "clusters[0].usd_per_hour: expected at least 0"),
        (("clusters", 0, "usd_per_hour"), math.nan, "clusters[0].usd_per_hour: input should be a finite"),
        (("clusters", 0, "usd_per_hour"), "2.5", "clusters[0].usd_per_hour: expected a number"),
        (("clusters", 0, "usd_per_hour"), True, "clusters[0].usd_per_hour: expected a number"),
        (("clusters", 0, "interruptions_per_hour"), -0.1, "clusters[0].interruptions_per_hour: expected at"),
        (("clusters", 0, "recovery"), 300, "clusters[0].recovery: expected a duration with its unit"),
        (("clusters", 0, "measured", "as_of"), ..., "clusters[0].measured.as_of: required, but not given"),
        (("clusters", 0, "measured", "as_of"), "2026-11", "clusters[0].measured.as_of: expected a date such"),
        (("clusters", 0, "measured", "as_of"), "2026-02-30", "clusters[0].measured.as_of: expected a date"),
        (("clusters", 0, "measured", "as_of"), "20261130", "clusters[0].measured.as_of: expected a date"),
        (("clusters", 0, "measured", "dtype"), "tf32", "clusters[0].measured.dtype: expected 'bf16', 'fp16'"),
        (
            ("clusters", 0, "measured", "matmul_tflops"),
            0,
            "clusters[0].measured.matmul_tflops: expected more",
        ),
        (
            ("clusters", 0, "measured", "step_s_per_token"),
            ...,
            "clusters[0].measured.step_model: requires step_s_per_token",
        ),
        (
            ("clusters", 0, "measured"),
            {"as_of": "2026-11-30"},
            "clusters[0].measured.matmul_tflops: expected matmul_tflops or step_s_per_token, got neither",
        ),
        (("clusters", 0, "measured", "tflops"), 1, "clusters[0].measured.tflops: unknown field"),
        (("links", 0, "network"), "ether", "links[0].network: expected 'distance_aware' or 'ethernet'"),
        (("links", 0, "usd_per_gb"), -0.02, "links[0].usd_per_gb: expected at least 0"),
        (("links", 0, "usd_per_gb"), math.inf, "links[0].usd_per_gb: input should be a finite number"),
        (("links", 0, "measured", "as_of"), ..., "links[0].measured.as_of: required, but not given"),
        (
            ("links", 0, "measured"),
            {"as_of": "2026-11-30"},
            "links[0].measured.bandwidth: no measurement is given; set `bandwidth`, `rtt`, `jitter` or `message` "
            "(overhead per message)",
        ),
        (("links", 0, "measured", "message"), 0.4, "links[0].measured.message: expected a duration with its"),
        (
            ("links", 0, "measured", "bandwidth", 0, "rate"),
            "0 bit/s",
            "links[0].measured.bandwidth[0].rate: expected a finite rate above zero",
        ),
        (
            ("links", 0, "measured", "bandwidth", 0, "rate"),
            "unlimited",
            "links[0].measured.bandwidth[0].rate: expected a finite rate above zero",
        ),
        (
            ("links", 0, "measured", "bandwidth", 0, "size"),
            "0 B",
            "links[0].measured.bandwidth[0].size: expected a size above zero",
        ),
        (
            ("links", 0, "measured", "bandwidth", 0, "streams"),
            0,
            "links[0].measured.bandwidth[0].streams: expected at least 1",
        ),
        (
            ("links", 0, "measured", "bandwidth"),
            [{"size": "1 MiB", "streams": 1, "rate": "1 Gbit/s"}] * 2,
            "links[0].measured.bandwidth[1]: an earlier measurement has the same message size and stream count",
        ),
    ],
)
def test_invalid_values_are_rejected(where: tuple[str | int, ...], value: Any, message: str) -> None:
    data = _data()
    node: Any = data
    for part in where[:-1]:
        node = node[part]
    if value is ...:
        del node[where[-1]]
    else:
        node[where[-1]] = value
    with pytest.raises(TopologyError) as caught:
        Topology.from_dict(data, "fleet.yaml")
    assert str(caught.value).startswith(f"fleet.yaml: {message}")
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    "field",
    ["node_bytes_per_s", "egress_bytes_per_s", "recovery_s", "usd_per_hour", "interruptions_per_hour"],
)
def test_no_cluster_built_in_python_has_a_nan(field: str) -> None:
    with pytest.raises(ValidationError):
        Cluster(name="a", processes=1, **{field: math.nan})
