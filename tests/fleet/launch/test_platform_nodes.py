"""How the nodes of a Kubernetes Job react to failures. A small program replaces DeepSpeed and the ranks."""

from __future__ import annotations

import os

import pytest

from moe_fragment.launch.exit_record import ExitKind, parse_records
from moe_fragment.launch.platforms.jobs import write_jobs
from moe_fragment.launch.preemption import LEFT
from tests.fleet.launch.test_platform_training import coordinator, exit_codes, write_recipe
from tests.fleet.launch.test_platform_training import stack as stack
from tests.fleet.platforms import KubernetesJob, evict
from tests.fleet.recovery.test_join import wait

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

LAUNCHER = """
import os, sys, time
from pathlib import Path

options = dict(word.partition("=")[::2] for word in sys.argv)
directory, node = Path(options["out"]), options["--node_rank"]
if not (directory / "loading").exists():
    print("phase: taking the first step", flush=True)
(directory / f"started{node}").write_text(f"{options['--master_addr']}:{options['--master_port']}")
parent = os.getppid()
while not (order := next(directory.glob(f"exit{node}.*"), None)):
    if os.getppid() != parent:
        sys.exit(1)
    time.sleep(0.1)
from moe_fragment.launch.exit_record import ExitKind, ExitRecord, report_error
report_error(ExitRecord(f"the error of node {node}", ExitKind.OUT_OF_MEMORY))
sys.exit(int(order.suffix[1:]))
"""


@pytest.fixture
def job(tmp_path, stack, monkeypatch):
    package = tmp_path / "fake" / "deepspeed"
    (package / "launcher").mkdir(parents=True)
    (package / "__init__.py").touch()
    (package / "launcher" / "launch.py").write_text(LAUNCHER)
    monkeypatch.setenv("PYTHONPATH", str(package.parent), prepend=os.pathsep)
    outcome = write_jobs(write_recipe([{"kubernetes": {"nodes": 2, "volume": "runs"}}]), image="moe:1")
    job = KubernetesJob(tmp_path / "ada", stack, outcome, "ada")
    job.cold = True  # the warm server has imported the real launcher
    with coordinator(tmp_path, outcome):
        yield job


def start(job):
    """Start both pods, and wait until their ranks run and agree on the address of rank 0."""
    files = [job.volume / f"started{rank}" for rank in (0, 1)]
    for file in files:
        file.unlink(missing_ok=True)
    pods = [job.start(0), job.start(1)]
    wait(lambda: all(file.exists() and file.read_text() for file in files), *pods)
    assert files[0].read_text() == files[1].read_text()
    return pods


@pytest.mark.parametrize(("node", "code", "action"), [(0, 1, "Count"), (1, 1, "Count"), (1, 2, "FailJob")])
def test_failure_of_one_node_ends_all_pods_with_its_code(job, node, code, action):
    pods = start(job)
    (job.volume / f"exit{node}.{code}").touch()
    assert exit_codes(*pods) == [code, code]
    assert job.action_on(code) == action
    assert f"the error of node {node}" in pods[0].output
    (log,) = job.volume.glob("**/ada/launcher.log")
    assert parse_records(log.read_text(), "")[0].kind is ExitKind.OUT_OF_MEMORY


def test_eviction_before_training_is_no_failure(job):
    """The second start also shows that new pods ignore the files of their predecessors."""
    (job.volume / "loading").touch()
    for node in (1, 0):
        pods = start(job)
        evict(pods[node])
        assert exit_codes(*pods) == [LEFT, LEFT]


def test_pod_that_vanishes_is_noticed_when_its_replacement_starts(job):
    first, second = start(job)
    second.process.kill()
    second.wait()
    replacement = job.start(1)
    assert exit_codes(first, replacement) == [1, 1]
    assert "node 1 was replaced" in first.output


def test_nodes_without_a_shared_file_system_say_so(tmp_path, stack):
    timeouts = {"heartbeat": 1, "exchange": 2, "quorum": 3, "join": 4}
    fabric = {f"{name}_timeout": f"{timeout_s} s" for name, timeout_s in timeouts.items()}
    recipe = write_recipe([{"kubernetes": {"nodes": 2, "volume": "runs"}}], {"fabric": fabric})
    outcome = write_jobs(recipe, image="moe:1")
    with coordinator(tmp_path, outcome):
        pods = [KubernetesJob(tmp_path / str(rank), stack, outcome, "ada").start(rank) for rank in (0, 1)]
        assert exit_codes(*pods) == [1, 1]
    assert all("share the file system of" in pod.output for pod in pods)
