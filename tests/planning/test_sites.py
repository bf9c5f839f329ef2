"""Tests `fleet_of`: measurements override the topology, which overrides the catalogues."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import pytest

from moe_fragment.fabric import emulation
from moe_fragment.planning.catalogue import accelerators
from moe_fragment.planning.cost_model.network import lossy_rate, stream_rate
from moe_fragment.planning.sites import MATMUL_SHARE, PRODUCT_SHARE, SHEET_SHARE, fleet_of
from moe_fragment.schema import ConfigError
from moe_fragment.topology import Topology

DAY = "2026-11-30"
SHIPPED = Path(__file__).parents[2] / "recipes" / "topologies"


def topology(cluster: dict[str, Any] | None = None, link: dict[str, Any] | None = None) -> Topology:
    """Return a topology of 16 H100s and 8 A100s. `cluster` overrides fields of the first cluster."""
    return Topology.from_dict(
        {
            "clusters": [
                {
                    "name": "alpha",
                    "hosts": [{"host": f"a{i}", "slots": 8} for i in range(2)],
                    "accelerator": "H100-SXM-80",
                }
                | (cluster or {}),
                {"name": "beta", "hosts": [{"host": "b", "slots": 8}], "accelerator": "A100-SXM-80"},
            ],
            "links": [
                {"between": ["alpha", "beta"], "bandwidth": "10 Gbit/s", "rtt": "100 ms"} | (link or {})
            ],
            "rails": 1,
        }
    )


def test_catalogue_defaults() -> None:
    fleet, notes = fleet_of(topology(), dtype="bf16")
    alpha, beta = fleet.sites
    row = accelerators()["H100-SXM-80"]
    assert (alpha.name, alpha.ranks, alpha.ranks_per_node, beta.ranks) == ("alpha", 16, 8, 8)
    assert alpha.flops == pytest.approx(PRODUCT_SHARE * 794.5e12)
    assert alpha.fp8_flops == pytest.approx(1979 / 989 * alpha.flops)
    assert (alpha.rate, alpha.vector_bytes_per_s, beta.fp8_flops) == ("peer", row.memory_bandwidth, None)
    assert alpha.memory_bytes == row.memory
    assert alpha.memory_bytes_per_s == row.memory_bandwidth
    assert alpha.node_bytes_per_s == pytest.approx(0.94 * 450e9)
    assert row.usd_per_hour is not None
    assert alpha.usd_per_hour == row.usd_per_hour[0]
    assert (alpha.interruptions_per_hour, alpha.recovery_s) == (0, 300)
    assert alpha.step_s_per_token is None
    assert set(fleet.paths) == {(0, 1), (1, 0)}
    assert fleet.rails == 1
    assert any(
        note.startswith("alpha: 596 TFLOP/s per rank in bf16 (catalogue H100-SXM-80, 75%") for note in notes
    )
    assert any("bandwidth is not given and is assumed to be unlimited" in note for note in notes)
    assert any("assumed to be free" in note and "alpha to beta, beta to alpha" in note for note in notes)


def test_the_topology_wins_over_the_catalogue() -> None:
    fleet, _ = fleet_of(
        topology(
            {
                "memory": "40 GB",
                "host_memory": "100 GB",
                "usd_per_hour": 0,
                "interruptions_per_hour": 0.5,
                "recovery": "0 s",
                "ranks_per_node": 4,
                "node_bandwidth": "300 GB/s",
                "bandwidth": "400 Gbit/s",
                "network": "ethernet",
                "latency": {"rtt": "20 us"},
            }
        ),
        dtype="bf16",
    )
    alpha = fleet.sites[0]
    assert (alpha.memory_bytes, alpha.host_memory_bytes, alpha.usd_per_hour) == (40e9, 100e9, 0)
    assert (alpha.interruptions_per_hour, alpha.recovery_s, alpha.ranks_per_node) == (0.5, 0, 4)
    assert alpha.node_bytes_per_s == 300e9
    assert alpha.local_bytes_per_s == pytest.approx(0.6 * 50e9)
    assert alpha.local_one_way_s == 1e-5


def test_measurements_take_precedence() -> None:
    measured = {"as_of": DAY, "matmul_tflops": 600, "step_s_per_token": 2e-4, "step_model": "OLMoE"}
    fleet, notes = fleet_of(topology({"measured": measured}), dtype="bf16", model="olmoe")
    assert fleet.sites[0].flops == pytest.approx(PRODUCT_SHARE * 600e12)
    assert fleet.sites[0].flops_source == f"measured {DAY}, 75% of its matmul in matrix products"
    assert fleet.sites[0].step_s_per_token == 2e-4
    assert f"alpha: 0.0002 s per token and rank (measured {DAY})" in notes
    other, notes = fleet_of(topology({"measured": measured}), dtype="bf16", model="Mixtral")
    assert other.sites[0].step_s_per_token is None
    assert "alpha: steps were measured with OLMoE, not with Mixtral" in notes


def test_a_measurement_in_another_format_is_not_used() -> None:
    measured = {"as_of": DAY, "dtype": "fp16", "matmul_tflops": 600, "step_s_per_token": 2e-4}
    fleet, notes = fleet_of(topology({"measured": measured}), dtype="bf16")
    assert fleet.sites[0].flops == pytest.approx(PRODUCT_SHARE * 794.5e12)
    assert fleet.sites[0].step_s_per_token is None
    assert "alpha: ignoring the fp16 measurement, as the job uses bf16" in notes
    fleet, _ = fleet_of(topology({"measured": measured}), dtype="fp16")
    assert fleet.sites[0].step_s_per_token == 2e-4


def test_mfu_is_relative_to_the_data_sheet() -> None:
    fleet, _ = fleet_of(topology(), dtype="bf16", mfu=0.5)
    assert (fleet.sites[0].flops, fleet.sites[0].rate) == (0.5 * 989e12, "flat")
    fleet, _ = fleet_of(topology({"accelerator": "l40s"}), dtype="bf16")  # nobody measured its matmul
    assert fleet.sites[0].flops == pytest.approx(PRODUCT_SHARE * SHEET_SHARE * 362e12)
    assert fleet.sites[0].flops_source == "catalogue L40S, 60% of its data sheet in matrix products"


def test_resolved_alias_is_noted() -> None:
    fleet, notes = fleet_of(topology({"accelerator": "h100"}), dtype="bf16")
    assert fleet.sites[0].accelerator == "H100-SXM-80"
    assert "alpha: 'h100' is assumed to be H100-SXM-80" in notes


def test_custom_accelerators(tmp_path: Path) -> None:
    own = tmp_path / "own.yaml"
    own.write_text(
        "accelerators:\n  Ours:\n    vendor: Acme\n    memory: 32 GB\n    source: us\n"
        '    as_of: "2026-11"\n    bf16_dense_tflops: 100\n'
    )
    fleet, _ = fleet_of(topology({"accelerator": "ours"}), dtype="bf16", own_accelerators=own)
    assert fleet.sites[0].flops == pytest.approx(MATMUL_SHARE * SHEET_SHARE * 100e12)
    assert fleet.sites[0].usd_per_hour is None
    measured = {"as_of": DAY, "matmul_tflops": 50}
    fleet, notes = fleet_of(topology({"accelerator": "abacus", "measured": measured}), dtype="bf16")
    assert fleet.sites[0].flops == pytest.approx(MATMUL_SHARE * 50e12)
    assert fleet.sites[0].memory_bytes == math.inf
    assert any("unknown accelerator 'abacus'" in note and "only its measurements" in note for note in notes)
    assert "alpha: memory is assumed to be unlimited, because its size is not known" in notes


@pytest.mark.parametrize(
    ("cluster", "dtype", "message"),
    [
        (
            {"accelerator": "v100"},
            "bf16",
            r"accelerator: the V100-SXM2-16 in cluster 'alpha' has no bf16 arithm",
        ),
        ({"accelerator": "h1000"}, "bf16", r"accelerator: unknown accelerator 'h1000', did you mean"),
        (
            {"accelerator": "gaudi"},
            "bf16",
            r"accelerator: accelerator 'gaudi' is ambiguous; use one of Gaudi2, Gaudi3",
        ),
        ({"accelerator": "cpu"}, "bf16", r"measured: the speed of CPU cluster 'alpha' is unknown"),
        (
            {},
            "fp32",
            r"measured: the fp32 speed of 'H100-SXM-80' is unknown; set matmul_tflops for cluster 'alpha'",
        ),
        (
            {
                "accelerator": "cpu",
                "measured": {"as_of": DAY, "step_s_per_token": 1, "step_model": "another"},
            },
            "fp32",
            r"measured: the fp32 speed of 'cpu' is unknown; set matmul_tflops for cluster 'alpha'",
        ),
    ],
)
def test_devices_that_cannot_be_planned(cluster: dict[str, Any], dtype: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=rf"^clusters\[0\].{message}"):
        fleet_of(topology(cluster), dtype=dtype, model="ours")


def test_a_v100_trains_in_fp16() -> None:
    fleet, _ = fleet_of(topology({"accelerator": "v100"}), dtype="fp16")
    assert fleet.sites[0].flops == pytest.approx(PRODUCT_SHARE * 88.9e12)
    assert fleet.sites[0].lacks == ("bf16",)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"dtype": "fp8"}, "dtype: expected one of bf16, fp16, fp32, got 'fp8'"),
        ({"streams": 0}, "streams: expected a positive integer, got 0"),
        ({"streams": 1.5}, "streams: expected a positive integer, got 1.5"),
        ({"streams": True}, "streams: expected a positive integer, got True"),
        ({"backend": "mpi"}, "backend: expected gloo or nccl, got 'mpi'"),
        ({"mfu": 0}, "mfu: expected more than 0 and at most 1, got 0"),
        ({"mfu": 1.1}, "mfu: expected more than 0 and at most 1, got 1.1"),
        ({"mfu": math.nan}, "mfu: expected more than 0 and at most 1, got nan"),
    ],
)
def test_arguments_out_of_range(options: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=f"^{message}"):
        fleet_of(topology(), **{"dtype": "bf16", **options})


def test_streams_lift_the_limit_of_the_round_trip() -> None:
    one = fleet_of(topology(), dtype="bf16")[0].paths[0, 1]
    assert one.bytes_per_s == stream_rate(0.1, 1, 1.25e9) < 30e6
    assert one.source == "topology, 1 stream, limited by the round trip"
    assert one.one_way_s == 0.05
    eight = fleet_of(topology(), dtype="bf16", streams=8)[0].paths[0, 1]
    assert eight.bytes_per_s == pytest.approx(8 * one.bytes_per_s)
    rails = topology().model_copy(update={"rails": 4})
    assert fleet_of(rails, dtype="bf16", streams=2)[0].paths[0, 1].bytes_per_s == eight.bytes_per_s


def test_a_link_that_reaches_its_bandwidth_is_not_called_limited() -> None:
    near = topology(link={"bandwidth": "100 Gbit/s", "rtt": "0.1 ms"})
    path = fleet_of(near, dtype="bf16")[0].paths[0, 1]
    assert path.bytes_per_s == pytest.approx(12.5e9, rel=1e-3)
    assert path.source == "topology, 1 stream"


def test_loss_limits_every_stream() -> None:
    path = fleet_of(topology(link={"loss": "0.01 %"}), dtype="bf16", streams=4)[0].paths[0, 1]
    assert path.bytes_per_s == 4 * lossy_rate(1e-4, 0.1) < 4 * 2.7e7
    assert path.source == "topology, 4 streams, limited by loss"


def test_round_trip_sums_both_directions() -> None:
    there_and_back = Topology.from_dict(
        {
            "clusters": [
                {"name": name, "processes": 1, "measured": {"as_of": DAY, "step_s_per_token": 1}}
                for name in ("alpha", "beta")
            ],
            "links": [
                {"from": "alpha", "to": "beta", "bandwidth": "unlimited", "one_way": "10 ms"},
                {"from": "beta", "to": "alpha", "bandwidth": "unlimited", "one_way": "90 ms"},
            ],
        }
    )
    paths = fleet_of(there_and_back, dtype="fp32")[0].paths
    assert paths[0, 1].bytes_per_s == pytest.approx(stream_rate(0.1, 1, math.inf))
    assert paths[1, 0].bytes_per_s == pytest.approx(stream_rate(0.1, 1, math.inf))
    assert (paths[0, 1].one_way_s, paths[1, 0].one_way_s) == (0.01, 0.09)


MEASURED = {
    "as_of": DAY,
    "bandwidth": [
        {"size": "1 MiB", "streams": 8, "rate": "1 Gbit/s"},
        {"size": "64 MiB", "streams": 8, "rate": "4 Gbit/s"},
        {"size": "256 MiB", "streams": 2, "rate": "2 Gbit/s"},
    ],
    "rtt": "120 ms",
    "jitter": "3 ms",
    "message": "0.4 ms",
}


@pytest.mark.parametrize(("streams", "rate"), [(1, 250e6), (3, 250e6), (4, 250e6), (5, 500e6), (64, 500e6)])
def test_a_measured_rate_is_taken_at_the_nearest_streams_and_the_largest_size(
    streams: int, rate: float
) -> None:
    path = fleet_of(topology(link={"measured": MEASURED}), dtype="bf16", streams=streams)[0].paths[0, 1]
    assert path.bytes_per_s == rate
    assert (path.one_way_s, path.jitter_s, path.message_s) == (0.06, 0.003, 0.0004)
    assert path.source.startswith(f"measured {DAY}, ")


def test_emulated_links_use_the_configured_values() -> None:
    link = {"measured": MEASURED, "jitter": "1 ms", "network": "ethernet"}
    path = fleet_of(topology({"egress_bandwidth": "1 Gbit/s"}, link), dtype="bf16", emulated=True)[0].paths[
        0, 1
    ]
    assert (path.bytes_per_s, path.one_way_s, path.jitter_s) == (1.25e9, 0.05, 0.001)
    assert path.message_s == 0.0004  # Software overhead also applies under emulation.
    lossy = topology(link={"loss": "0.01 %"})
    path = fleet_of(lossy, dtype="bf16", streams=8, emulated=True)[0].paths[0, 1]
    assert path.bytes_per_s == lossy_rate(1e-4, 0.1)


@pytest.mark.parametrize(("loss", "rtt_s"), [(1e-4, 0.1), (0.02, 0.001), (0.0, 0.1)])
def test_packet_loss_model_matches_the_emulation(loss: float, rtt_s: float) -> None:
    assert lossy_rate(loss, rtt_s) == emulation.lossy_rate(loss, rtt_s)


def test_kinds_of_network_between_sites() -> None:
    rates = [
        fleet_of(topology(link={"rtt": "0 ms", **network}), dtype="bf16")[0].paths[0, 1].bytes_per_s
        for network in ({"network": "ethernet"}, {"network": "distance_aware"}, {})
    ]
    assert rates == pytest.approx([0.5 * 1.25e9, 0.95 * 1.25e9, 1.25e9])


def test_egress_limit_affects_only_outgoing_paths() -> None:
    fleet = fleet_of(topology({"egress_bandwidth": "1 Mbit/s"}), dtype="bf16")[0]
    assert fleet.paths[0, 1].bytes_per_s == 125e3
    assert fleet.paths[0, 1].source == "egress of alpha"
    assert fleet.paths[1, 0].bytes_per_s > 1e6
    assert (fleet.sites[0].egress_bytes_per_s, fleet.sites[1].egress_bytes_per_s) == (125e3, math.inf)


def test_prices_of_traffic(tmp_path: Path) -> None:
    data = topology({"region": "aws:us-east-1"}).to_dict()
    data["clusters"][1]["region"] = "aws:ap-northeast-1"
    fleet, notes = fleet_of(Topology.from_dict(data), dtype="bf16")
    assert (fleet.paths[0, 1].usd_per_gb, fleet.paths[1, 0].usd_per_gb) == (0.02, 0.09)
    assert any(
        "beta to alpha: 0.09 USD per GB (catalogue aws-us-east-1-ap-northeast-1" in note for note in notes
    )
    own = tmp_path / "own.yaml"
    own.write_text(
        "links:\n  ours:\n    between: [aws:us-east-1, aws:ap-northeast-1]\n    usd_per_gb: 0.01\n"
        '    source: contract\n    as_of: "2026-11"\n'
    )
    fleet, _ = fleet_of(Topology.from_dict(data), dtype="bf16", own_links=own)
    assert fleet.paths[1, 0].usd_per_gb == 0.01
    data["links"][0]["usd_per_gb"] = 0
    fleet, notes = fleet_of(Topology.from_dict(data), dtype="bf16")
    assert fleet.paths[1, 0].usd_per_gb == 0
    assert not any("price" in note for note in notes)


def test_hosts_of_unequal_size_share_the_smallest_machine() -> None:
    hosts = [{"host": "a0", "slots": 8}, {"host": "a1", "slots": 4}]
    assert fleet_of(topology({"hosts": hosts}), dtype="bf16")[0].sites[0].ranks_per_node == 4


def test_one_cluster_is_a_fleet() -> None:
    alone = Topology.from_dict({"clusters": [{"name": "a", "processes": 4, "accelerator": "h100"}]})
    fleet, notes = fleet_of(alone, dtype="bf16", backend="nccl")
    assert (len(fleet.sites), fleet.paths) == (1, {})
    assert fleet.sites[0].ranks_per_node == 4
    assert not any("free" in note for note in notes)


def test_every_shipped_topology_of_accelerators_can_be_planned() -> None:
    fleet, _ = fleet_of(Topology.load(SHIPPED / "three-regions.yaml"), dtype="bf16")
    assert [site.accelerator for site in fleet.sites] == ["H100-SXM-80", "H100-SXM-80", "A100-SXM-80"]
    with pytest.raises(ConfigError, match="the speed of CPU cluster .* is unknown"):
        fleet_of(Topology.load(SHIPPED / "two-local.yaml"), dtype="fp32")
