"""Resources, signals and stops under a real Slurm scheduler. A small program replaces DeepSpeed and the ranks."""

import json
import os
import signal
import sys

import pytest
import yaml

from moe_fragment.launch.remote.sbatch import default_resources
from moe_fragment.topology import Cluster
from tests.fleet.commands import Command, no_leaked_processes, until
from tests.fleet.recovery.test_cluster_loss import wait_for
from tests.fleet.servers import slurm as slurm
from tests.train.runs import recipe_for

pytestmark = pytest.mark.slow

LAUNCHER = """
import base64, json, os, sys, time
from pathlib import Path

options = dict(word.partition("=")[::2] for word in sys.argv)
cluster, node = sys.argv[sys.argv.index("--cluster") + 1], int(options.get("--node_rank", 0))
name, notice = f"{cluster}{node}", Path("run", cluster, "notice")
assert os.environ["MOE_FRAGMENT_LAUNCH_PID"] == str(os.getppid())
if Path(f"{name}.json").exists():  # a restart never gets as far as training
    Path(f"{name}.restarted").touch()
    time.sleep(3600)
print("phase: taking the first step", flush=True)
devices = [*json.loads(base64.urlsafe_b64decode(options["--world_info"])).values()][node]
Path(name).write_text(json.dumps({"devices": devices, "pids": os.readlink("/proc/self/ns/pid")}))
Path(name).rename(f"{name}.json")
while not (notice.exists() or Path(f"{name}.stop").exists()):
    if Path(f"{name}.crash").exists():
        sys.exit(1)
    time.sleep(0.1)
time.sleep(2)
Path(f"{name}.saved").touch()
"""


@pytest.fixture
def home(tmp_path, monkeypatch):
    package = tmp_path / "fake" / "deepspeed"
    (package / "launcher").mkdir(parents=True)
    (package / "__init__.py").touch()
    (package / "launcher" / "launch.py").write_text(LAUNCHER)
    monkeypatch.setenv("PYTHONPATH", str(package.parent), prepend=os.pathsep)
    with no_leaked_processes(tmp_path):
        yield tmp_path


def launch(home, prefix=(), **job):
    """Launch a local cluster `ada` and a cluster `bob` with these Slurm settings, if any, and wait until both train."""
    nodes = job.get("nodes", 1)
    bob = {
        "name": "bob",
        "processes": nodes,
        "grace_period": "1 h",
        **({"start": {"slurm": job}} if job else {}),
    }
    topology = {
        "clusters": [{"name": "ada", "processes": 1}, bob],
        "links": [{"between": "all", "bandwidth": "10 Gbit/s", "rtt": "1 ms"}],
    }
    file = home / "recipe.yaml"
    file.write_text(yaml.safe_dump({**recipe_for(home, sizes=(1, nodes)), "topology": topology}))
    code = (
        "from moe_fragment.launch.fleet import Path, launch; launch(Path('recipe.yaml'), [], accepted=True)"
    )
    command = Command(home, *prefix, sys.executable, "-c", code, cold=True)
    wait_for(command, lambda: len([*home.glob("*.json")]) == 1 + nodes and "first step" in command.output)
    return command


def interrupt(home, command):
    """Press Ctrl-C while `bob` is not training. `launch` must wait for `ada` to save, but not an hour for `bob`."""
    command.process.send_signal(signal.SIGINT)
    (home / "ada0.stop").touch()
    assert command.wait(60.0) == -signal.SIGINT, command.output
    assert (home / "ada0.saved").exists()


@pytest.mark.parametrize(("nodes", "partition"), [(1, "all"), (2, "abrupt")])
def test_preempted_job_saves_on_every_node(slurm, home, nodes, partition):
    command = launch(home, slurm.prefix, nodes=nodes, options=[f"--partition={partition}"])
    script = (home / "run" / "bob" / "job.sh").read_text()
    assert "--signal=B:TERM@3615" in script
    assert "--grace-period '3600 s'" in script
    slurm.preempt()
    wait_for(command, lambda: slurm.run("squeue", "--noheader", "--name=run-bob", "--format=%T") == "PENDING")
    assert len([*home.glob("bob?.saved")]) == nodes
    assert "restarts" not in command.output
    interrupt(home, command)
    assert not slurm.run("squeue", "--noheader", "--name=run-bob")


def test_failed_node_is_not_mistaken_for_a_preemption(slurm, home):
    command = launch(home, slurm.prefix, nodes=2)
    (home / "bob1.crash").touch()
    wait_for(command, (home / "bob0.restarted").exists)
    assert not (home / "bob0.saved").exists()
    interrupt(home, command)


def test_ctrl_c_does_not_wait_for_a_restarting_local_cluster(home):
    command = launch(home)
    (home / "bob0.crash").touch()
    wait_for(command, (home / "bob0.restarted").exists)
    interrupt(home, command)


def submit(slurm, home, ranks):
    """Submit a job with `ranks` GPU ranks on each node, and return the output. `join` would insist on real GPUs."""
    form = {"name": "bob", "processes": 2 * ranks, "accelerator": "a100", "start": {"slurm": {"nodes": 2}}}
    (home / "job").write_text(
        f"#!{sys.executable}\n#SBATCH --nodes=2 --ntasks-per-node=1\n"
        "import os, pathlib\nfrom moe_fragment.launch.hosts import Cluster, srun_command\n"
        f"os.execvp('srun', [*srun_command(Cluster.read({form}), pathlib.Path()), '--cluster', 'bob'])\n"
    )
    resources = default_resources(Cluster.read(form))
    code = (
        "from moe_fragment.launch.remote.sbatch import Path, _queued_jobs, submit\n"
        f"assert [submit(Path('job'), {resources})] == _queued_jobs(Path('job').absolute())"
    )
    command = Command(home, *slurm.prefix, sys.executable, "-c", code, cold=True)
    assert command.wait() == 0, command.output
    until(lambda: len([*home.glob("bob?.json")]) == 2, 60.0, lambda: slurm.run("scontrol", "show", "job"))
    return command.output


def test_ranks_get_their_resources_and_slurms_gpus_on_a_shared_node(home, slurm):
    slurm.occupy("--nodelist=node2", "--gres=gpu:2")
    assert not submit(slurm, home, 2)
    nodes = [json.loads(path.read_text()) for path in sorted(home.glob("bob?.json"))]
    assert [node["devices"] for node in nodes] == [["0", "1"], ["2", "3"]]
    assert len({os.readlink("/proc/self/ns/pid"), *(node["pids"] for node in nodes)}) == 3
    assert slurm.run("squeue", "--noheader", "--name=job", "--format=%C %m") == "16 64G"
    assert " CPUs=16 " in slurm.run("scontrol", "show", "step", "2.0")


def test_default_memory_is_dropped_on_small_nodes(home, slurm):
    assert "trying without the default --mem=128G" in submit(slurm, home, 4)
    assert slurm.run("squeue", "--noheader", "--name=job", "--format=%C") == "32"
