"""A user's script on one local and one ssh cluster: detach, stop, resume and rerun."""

import shutil

import pytest
import yaml

from moe_fragment.run_directory import saved_steps
from tests.fleet.commands import Command, no_leaked_processes, until
from tests.fleet.launch.test_remote import by_ssh
from tests.fleet.servers import separate_site, ssh_server  # noqa: F401 (fixture)
from tests.train.runs import ROOT


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_script_is_stopped_resumed_and_rerun(tmp_path, ssh_server):  # noqa: F811
    remote = tmp_path / "there"
    remote.mkdir()
    separate_site(ssh_server.hosts, tmp_path)
    for site in (tmp_path, remote):
        shutil.copytree(ROOT / "recipes" / "examples", site / "code")
    topology = {
        "clusters": [{"name": "ada", "processes": 1}, {"name": "bob", **by_ssh(tmp_path)}],
        "links": [{"between": "all", "bandwidth": "10 Gbit/s", "rtt": "1 ms"}],
    }
    (tmp_path / "fleet.yaml").write_text(yaml.safe_dump({"name": "run", "out": ".", "topology": topology}))

    def launch(steps, *options):
        arguments = (
            "fleet.yaml",
            "--script",
            "code/pytorch_loop.py",
            "--json",
            *options,
            "--",
            "--steps",
            steps,
        )
        command = Command(tmp_path, "moe-fragment", "launch", *arguments, PATH=ssh_server.path)
        assert command.wait() == 0, command.output
        assert "restart" not in command.output
        return command.json

    with no_leaked_processes(tmp_path), no_leaked_processes(remote):
        launch(100_000, "--detach")
        log = tmp_path / "run" / "launch.log"
        until(lambda: "of 100000" in log.read_text(), 60.0, log.read_text)
        launch(100_000, "--stop")
        steps = max(saved_steps(remote / "run" / "bob")) + 3
        assert launch(steps)["steps"] == steps
        assert launch(steps)["steps"] == steps
