"""The firewall rules that `doctor` prints, and its findings about secrets and certificates."""

from __future__ import annotations

from datetime import timedelta

import pytest

from moe_fragment.doctor.checks import credentials
from moe_fragment.doctor.context import CheckContext
from moe_fragment.doctor.firewall import _gateway_rules, firewall_rules
from moe_fragment.fabric.lanes import LaneLayout
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.topology import Cluster
from tests.coordination.credentials import Authority
from tests.train.runs import load

STRONG = "0123456789abcdef" * 2


@pytest.mark.parametrize(("rails", "stages"), [(1, 1), (3, 1), (8, 1), (2, 2), (4, 2), (6, 2), (4, 4)])
def test_rules_open_exactly_the_ports_of_the_gateways(rails, stages):
    hosts = [{"host": f"me@node{index}", "slots": 2} for index in range(4)]
    rules = _gateway_rules(Cluster.read({"name": "ada", "hosts": hosts, "port": 5000}), rails, stages)
    opened = {(rule.host, port) for rule in rules for port in range(rule.first_port, rule.last_port + 1)}
    assert opened == {
        (f"node{lane.gateway // 2}", 5000 + lane.rail) for lane in LaneLayout.all(8, rails, stages)
    }


def test_rules_are_printed(bed):
    bed.on_hosts("127.0.0.1", advertised_address="[2001:db8::7]:40000")
    assert [*map(str, firewall_rules(load(bed.recipe), "127.0.0.9:7000"))] == [
        "TCP 7000 to 127.0.0.9 (the coordinator)",
        "TCP 29410 to 127.0.0.1 (cluster ada), forwarded from [2001:db8::7]:40000",
        "TCP 29410 to 127.0.0.9 (cluster bob)",
    ]


def test_gateways_of_a_cross_cluster_pipeline_are_the_first_ranks():
    clusters = [
        {"name": name, "hosts": [{"host": f"127.0.{index}.{host}", "slots": 2} for host in (1, 2)]}
        for index, name in enumerate(["ada", "bob"], 1)
    ]
    topology = {"clusters": clusters, "rails": 2}
    topology["links"] = [{"between": ["ada", "bob"], "bandwidth": "1 Gbit/s", "rtt": "10 ms"}]
    config = FleetConfig.from_dict(
        {
            "name": "run",
            "topology": topology,
            "deepspeed": {"config": {"pipeline": {"stages": 2}}},
            "cross_cluster_pipeline": {},
        }
    )
    rules = firewall_rules(config, "127.0.0.9:7000")
    assert [(rule.host, rule.last_port) for rule in rules if rule.cluster == "ada"] == [("127.0.1.1", 29411)]


def test_local_fleet_needs_no_rules(bed):
    assert firewall_rules(load(bed.recipe), None) == []


@pytest.mark.parametrize(
    ("secret", "tls", "expected"),
    [
        (STRONG, "", []),
        ("", "", ["warning: THE FLEET HAS NO SECRET"]),
        ("short", "", ["warning: the fleet's secret has only 5 characters"]),
        (STRONG, "off", ["warning: with MOE_FRAGMENT_TLS=off, traffic between clusters is not encrypted"]),
        (STRONG, "missing", ["error: MOE_FRAGMENT_TLS: expected `off`, or a directory"]),
        ("", 20, []),
        (STRONG, 2, ["warning: MOE_FRAGMENT_TLS: this host's certificate expires on"]),
        (STRONG, -1, ["error: MOE_FRAGMENT_TLS: the certificate"]),
    ],
)
def test_credentials(bed, secret, tls, expected):
    """A number is the days for which a certificate from a CA is still valid."""
    bed.on_hosts("127.0.0.1")
    if isinstance(tls, int):
        tls = Authority().issue(bed.home / "tls", timedelta(days=tls))
    bed.patch.setenv("MOE_FRAGMENT_SECRET", secret)
    bed.patch.setenv("MOE_FRAGMENT_TLS", tls)
    context = CheckContext(load(bed.recipe), is_join=True)
    checks = (credentials.secret, credentials.certificates, credentials.encryption)
    found = [f"{finding.severity}: {finding.message}" for check in checks for finding in check(context)]
    assert len(found) == len(expected), found
    assert all(map(str.startswith, found, expected, strict=True)), found
