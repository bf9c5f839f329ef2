"""`moe-fragment profile` writes measurements into the topology file and preserves its comments."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from moe_fragment.topology import Topology
from tests.fleet.commands import Command, no_leaked_processes
from tests.fleet.launch.test_launch import write

FLEET = """\
# Ours since spring.
clusters:
  - {name: ada, processes: 2} # the old ones
  - name: "bob"
    processes: 1
links:
  # Leased.
  - between: [ada, bob]
    bandwidth: 200 Mbit/s # at night
    rtt: 30 ms
"""


@pytest.fixture
def home(tmp_path: Path) -> Iterator[Path]:
    with no_leaked_processes(tmp_path):
        yield tmp_path


@pytest.mark.timeout(180)
def test_measurements_match_the_emulated_fleet(home: Path) -> None:
    recipe = write(home, "fleet", fabric={"emulate": True})
    (home / "topology.yaml").write_text(FLEET)
    words = (recipe, "topology=topology.yaml")
    command = Command(home, "moe-fragment", "profile", *words, "--write", "--json")
    assert command.wait() == 0, command.output
    assert "restarting" not in command.output
    text = (home / "topology.yaml").read_text()
    for comment in ("# Ours since spring.", "# the old ones", "# Leased."):
        assert comment in text
    actual = Topology.load(home / "topology.yaml")
    assert actual == Topology.from_dict(command.json)
    assert (actual.names, actual.sizes) == (("ada", "bob"), (2, 1))
    ada, bob = actual.clusters
    for cluster in (ada, bob):
        assert cluster.measured is not None
        assert cluster.measured.step_s_per_token is not None
        assert cluster.measured.matmul_tflops is not None
    assert ada.node_bytes_per_s is not None
    assert bob.node_bytes_per_s is None
    for link in actual.links:
        assert link.bandwidth_bytes_per_s == 25e6
        assert link.measured is not None
        # An emulated link never exceeds its configured speed, but may be slower on a busy machine.
        assert 0.03 <= (link.measured.rtt_s or 0) < 0.3
        large = link.measured.bandwidth[-1]
        assert (large.size_bytes, large.streams) == (1 << 24, 1)
        assert 5e6 < large.bytes_per_s < 26e6
    again = Command(home, "moe-fragment", "plan", *words, "--json")
    assert again.wait() == 0, again.output
