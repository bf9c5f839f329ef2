"""A rank's exit record reaches `launch` from a site with its own disk. A small program replaces DeepSpeed."""

import os
import shlex
import sys

import pytest

from moe_fragment.launch.exit_record import ExitKind
from tests.fleet.commands import Command, no_leaked_processes
from tests.fleet.launch.test_remote import by_slurm, by_ssh, recipe
from tests.fleet.servers import separate_site
from tests.fleet.servers import slurm as slurm
from tests.fleet.servers import ssh_server as ssh_server
from tests.launch.fake_ranks import reports

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

LAUNCHER = f"""
import sys, time

print("phase: taking the first step", flush=True)
if "ada" in sys.argv or "--node_rank=0" in sys.argv:
    time.sleep(3600)
print("moe-fragment: printed by a script", flush=True)
{reports("try a smaller model", ExitKind.OUT_OF_MEMORY_IN_FIRST_STEP, "2 GiB")}
sys.exit(1)
"""
LAUNCH = (
    "import sys, moe_fragment.launch.fleet as fleet; fleet.launch(fleet.Path(sys.argv[1]), [], accepted=True)"
)


@pytest.mark.parametrize("mode", ["ssh", "two ssh hosts", "slurm"])
def test_lack_of_memory_on_a_remote_host_ends_the_run(tmp_path, request, mode):
    package = tmp_path / "there" / "deepspeed"
    (package / "launcher").mkdir(parents=True)
    (package / "__init__.py").touch()
    (package / "launcher" / "launch.py").write_text(LAUNCHER)
    prefix = ()
    path = os.environ["PATH"]
    if mode == "slurm":
        server = request.getfixturevalue("slurm")
        site = by_slurm(tmp_path, server, 2)
        prefix = server.prefix
    else:
        server = request.getfixturevalue("ssh_server")
        separate_site(server.hosts, tmp_path)
        site = by_ssh(tmp_path)
        path = server.path
    if mode == "two ssh hosts":
        site["hosts"] = [{"host": name, "slots": 1} for name in ("oregon-1", "oregon-2")]
        site["inner_network"] = "lo"
    variables = {"PATH": path, "PYTHONPATH": str(package.parent)}
    site["start"]["setup"] = shlex.join(["export", *map("=".join, variables.items())])
    with no_leaked_processes(tmp_path):
        words = (*prefix, sys.executable, "-c", LAUNCH, recipe(tmp_path, "run", site))
        command = Command(tmp_path, *words, cold=True, **variables)
        assert command.wait() == 1, command.output
    assert "says:\n  moe-fragment: try a smaller model\n  moe-fragment: 2 GiB\n" in command.output
    assert "printed by a script" not in command.output
    assert "restarts" not in command.output
