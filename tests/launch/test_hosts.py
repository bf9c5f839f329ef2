"""Launcher commands for single-node and multi-node clusters."""

from __future__ import annotations

import base64
import json
from pathlib import Path

import pytest

from moe_fragment.launch.hosts import hosts_of, launcher_command_factory
from moe_fragment.schema import ConfigError
from moe_fragment.topology import Cluster, Host
from tests.damage import DAMAGES, damage, unpickle_markers

TWO = Cluster(name="ada", hosts=(Host(host="one", slots=2), Host(host="two", slots=1)), accelerator="h100")
HERE = Cluster(name="bob", hosts=(Host(host="three", slots=2),), accelerator="h100")


def test_hosts_are_passed_to_the_multinode_launcher() -> None:
    command = launcher_command_factory(TWO, hosts_of(TWO, None))()
    assert command[3] == "moe_fragment.launch.remote.multinode"
    assert Cluster.read(json.loads(command[4])) == TWO


def test_hostfile_must_match_the_cluster_size(tmp_path: Path) -> None:
    file = tmp_path / "hosts"
    file.write_text("four slots=1\nfive slots=2\n")
    assert [host.host for host in hosts_of(TWO, file)] == ["four", "five"]
    with pytest.raises(ConfigError, match="has 3 slots, but the topology gives cluster bob 2 ranks"):
        hosts_of(HERE, file)
    with pytest.raises(ConfigError, match="^--hostfile: .*none: no such hostfile"):
        hosts_of(TWO, tmp_path / "none")


def test_single_node_uses_the_visible_gpus(monkeypatch: pytest.MonkeyPatch) -> None:
    def devices() -> object:
        (world,) = (word for word in launcher_command_factory(HERE, ())() if word.startswith("--world_info="))
        return json.loads(base64.urlsafe_b64decode(world.partition("=")[2]))["localhost"]

    assert hosts_of(HERE, None) == ()
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    assert devices() == [0, 1]
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,5,6")
    assert devices() == ["4", "5"]
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4")
    with pytest.raises(
        ConfigError,
        match=r"CUDA_VISIBLE_DEVICES: cluster bob needs 2 GPUs on \S+, but the variable lists only 1",
    ):
        devices()


@pytest.mark.parametrize("how", DAMAGES)
def test_invalid_hostfile_is_reported(tmp_path: Path, how: str) -> None:
    file = tmp_path / "hosts"
    file.write_text("four slots=1\nfive slots=2\n")
    damage(file, how)
    with pytest.raises(ConfigError, match=f"^--hostfile: {file}"):
        hosts_of(TWO, file)
    assert not unpickle_markers(tmp_path)
