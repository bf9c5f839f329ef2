"""The commands in generated SkyPilot tasks and Kubernetes manifests train, leave on preemption and rejoin."""

from __future__ import annotations

import contextlib
import json
import re
import shutil
import signal
import threading
from pathlib import Path

import pytest
import yaml

from moe_fragment.launch.platforms.jobs import write_jobs
from moe_fragment.launch.preemption import LEFT
from moe_fragment.observe import STEP_DISCARDED
from moe_fragment.run_directory import saved_steps
from moe_fragment.runtime.process_group import free_port
from tests.fleet.commands import Command, no_leaked_processes
from tests.fleet.harness import topology_of
from tests.fleet.launch.test_launch import losses
from tests.fleet.platforms import BASH, SECRET, KubernetesJob, SkyPilotJob, evict
from tests.fleet.recovery.test_cluster_loss import events, signal_cluster
from tests.fleet.recovery.test_join import wait
from tests.patience import limits
from tests.s3 import BUCKET, s3
from tests.stand_ins.user import become_new_user
from tests.train.runs import EVERYWHERE, ROOT, recipe_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture
def stack(tmp_path, monkeypatch):
    """Work in a project directory, from which the jobs are written."""
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    become_new_user(tmp_path / "user", monkeypatch)
    monkeypatch.setenv("MOE_FRAGMENT_SECRET", SECRET)
    with no_leaked_processes(tmp_path), contextlib.ExitStack() as stack:
        yield stack


def write_recipe(starts, sections=None, **train):
    """Write a recipe whose cluster `ada` has two ranks and `bob` one, with these `start` settings."""
    fabric = {**limits(heartbeat=10, exchange=60, quorum=120, join=300), **(sections or {}).get("fabric", {})}
    recipe = recipe_for(Path(), model="qwen3", sections={**(sections or {}), "fabric": fabric}, **train)
    recipe["out"] = "runs"
    for cluster, start in zip(recipe["topology"]["clusters"], starts, strict=False):
        cluster.update(start=start, grace_period="10 min")
    if starts and "object_store" not in fabric:
        recipe["topology"]["coordinator"] = f"127.0.0.1:{free_port()}"
    Path("recipe.yaml").write_text(yaml.safe_dump(recipe))
    return Path("recipe.yaml")


@contextlib.contextmanager
def coordinator(home, outcome):
    """Run the printed coordinator command."""
    command = Command(
        home, BASH, "-c", f"exec {outcome['commands'][0]}", cold=True, MOE_FRAGMENT_SECRET=SECRET
    )
    try:
        wait(lambda: command.output, command)
        yield
    finally:
        command.process.terminate()
        command.wait()


def exit_codes(*nodes):
    try:
        return [node.wait() for node in nodes]
    finally:  # a node that times out is often waiting for one that has failed
        print("\n".join(f"exit code {node.process.poll()}:\n{node.output}" for node in nodes))


def wait_until_training(job, name, first_node, *others):
    """Wait until `join` has seen a step, before which it does not save, and then for a few more steps."""

    def steps():
        return len(losses(job.volume, "run").get(name, []))

    wait(lambda: "run: step" in first_node.output, first_node, *others)
    before = steps()
    wait(lambda: steps() > before + 3, first_node, *others)


def preempt_and_rejoin(ada, bob, preempt_second_node, preempt_first_node):
    """Preempt each node of `ada` in turn while `bob` trains, with new machines for `ada` in between."""

    survivor, saved = bob.start(0), []
    for count, preempt in enumerate((preempt_second_node, preempt_first_node)):
        nodes = [ada.start(rank) for rank in (1, 0)][::-1]
        wait(lambda count=count: len(events(bob.volume, "run", "joined")) == count, survivor, *nodes)
        wait_until_training(ada, "ada", *nodes, survivor)
        preempt(nodes)
        assert exit_codes(*nodes) == [LEFT, LEFT]
        saved.append(saved_steps(ada.volume / "run" / "ada")[-1])
        assert f"its newest checkpoint is of step {saved[-1]}" in nodes[0].output
        wait(lambda count=count: len(events(bob.volume, "run", "gone")) > count, survivor)
        assert "it has left" in events(bob.volume, "run", "gone")[-1]["message"]
        wait_until_training(bob, "bob", survivor)
    assert 0 < saved[0] < saved[1]
    assert not events(bob.volume, "run", STEP_DISCARDED)
    return survivor, saved


def test_evicted_pods_save_and_rejoin(tmp_path, stack, monkeypatch):
    starts = [{"kubernetes": {"nodes": nodes, "volume": "runs"}} for nodes in (2, 1)]
    outcome = write_jobs(write_recipe(starts, steps=100_000), image="moe:1")
    ada, bob = (KubernetesJob(tmp_path / name, stack, outcome, name) for name in ("ada", "bob"))
    monkeypatch.delenv("MOE_FRAGMENT_SECRET")
    with coordinator(tmp_path, outcome):
        survivor, saved = preempt_and_rejoin(
            ada, bob, lambda pods: evict(pods[1]), lambda pods: evict(pods[0])
        )
        evict(survivor)
        assert exit_codes(survivor) == [LEFT]
    assert [event["step"] for event in events(bob.volume, "run", "gone")] == saved
    assert ada.action_on(LEFT) == "Ignore"


def test_evicted_pods_resume_from_the_bucket_without_their_volumes(tmp_path, stack, monkeypatch):
    stack.enter_context(s3(monkeypatch.setenv))
    starts = [{"kubernetes": {"nodes": nodes, "volume": "runs"}} for nodes in (2, 1)]
    settings = {"steps": 100_000, "checkpoint_every": 0, "remote_storage": f"s3://{BUCKET}/runs"}
    outcome = write_jobs(write_recipe(starts, {"fabric": {"min_clusters": 2}}, **settings), image="moe:1")
    ada, bob = (KubernetesJob(tmp_path / name, stack, outcome, name) for name in ("ada", "bob"))
    saved = []
    with coordinator(tmp_path, outcome):
        for _ in range(2):
            for job in (ada, bob):
                shutil.rmtree(job.volume / "run", ignore_errors=True)
            pods = [ada.start(0), ada.start(1), bob.start(0)]
            wait_until_training(ada, "ada", *pods)
            evict(pods[1])
            assert exit_codes(*pods) == [LEFT] * 3
            saved.append(saved_steps(ada.volume / "run" / "ada")[-1])
    for job in (ada, bob):
        assert [event["step"] for event in events(job.volume, "run", "resumed")] == saved[:1]


def test_crashed_rank_restarts_in_the_same_pods(tmp_path, stack):
    starts = [{"kubernetes": {"nodes": nodes, "volume": "runs"}} for nodes in (2, 1)]
    outcome = write_jobs(write_recipe(starts, steps=100_000, checkpoint_every=5), image="moe:1")
    ada, bob = (KubernetesJob(tmp_path / name, stack, outcome, name) for name in ("ada", "bob"))
    with coordinator(tmp_path, outcome):
        pods = [ada.start(0), ada.start(1), bob.start(0)]
        wait_until_training(ada, "ada", *pods)
        signal_cluster(pods[1].out.parent, "ada", signal.SIGKILL)
        wait(lambda: events(bob.volume, "run", "joined"), *pods)
        wait_until_training(ada, "ada", *pods)
        for pod in pods:
            evict(pod)
        assert exit_codes(*pods) == [LEFT] * 3
    assert pods[1].output.count("has started its ranks") == 2


def test_preempted_skypilot_nodes_save_and_rejoin_through_a_bucket(tmp_path, stack, monkeypatch):
    server = stack.enter_context(s3(monkeypatch.setenv))
    sections = {
        **EVERYWHERE,
        "sync": {"strategy": "diloco", "every": 5},
        "fabric": {"object_store": f"s3://{BUCKET}/fleets"},
    }
    starts = [{"skypilot": {"nodes": nodes, "volume": "runs"}} for nodes in (2, 1)]
    outcome = write_jobs(write_recipe(starts, sections, steps=100_000))
    ada, bob = (SkyPilotJob(tmp_path / name, stack, outcome, name) for name in ("ada", "bob"))
    for name in ("MOE_FRAGMENT_SECRET", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.delenv(name)

    def run_hook(nodes):
        hook = ada.run_preemption_hook()
        threading.Thread(target=nodes[0].process.wait, daemon=True).start()  # reaps `join`, as SkyPilot does
        assert hook.wait() == 0
        assert (
            "left before the run was complete" in nodes[0].output
        )  # the pod is deleted once the hook returns

    survivor, _ = preempt_and_rejoin(ada, bob, lambda _: ada.metadata[1].interrupt(), run_hook)
    bob.metadata[0].interrupt()
    assert exit_codes(survivor) == [LEFT]
    assert server.requests["PUT"] > 0
    assert ada.task["resources"]["job_recovery"]["recover_on_exit_codes"] == [LEFT]


def test_fleet_on_both_platforms_has_the_losses_of_a_local_run(tmp_path, stack):
    """The run needs both clusters, so a preemption stops both. Both ask for a restart, and no step is repeated."""
    settings = {"sections": {"fabric": {"min_clusters": 2}}, "steps": 150}
    local = Command(Path.cwd(), "moe-fragment", "launch", write_recipe([], **settings), f"out={tmp_path}")
    assert exit_codes(local) == [0]
    starts = [{"skypilot": {"nodes": 2, "volume": "runs"}}, {"kubernetes": {"volume": "runs"}}]
    for path in Path().glob("0.*"):
        path.unlink()
    outcome = write_jobs(write_recipe(starts, **settings), image="moe:1")
    ada = SkyPilotJob(tmp_path / "ada", stack, outcome, "ada")
    bob = KubernetesJob(tmp_path / "bob", stack, outcome, "bob")
    with coordinator(tmp_path, outcome):
        nodes = [ada.start(0), ada.start(1), bob.start(0)]
        wait_until_training(bob, "bob", *nodes[::-1])
        evict(nodes[2])
        assert exit_codes(*nodes) == [LEFT] * 3
        assert exit_codes(ada.start(0), ada.start(1), bob.start(0)) == [0] * 3
    expected = losses(tmp_path, "run")
    assert len(expected["ada"]) == 150
    assert {**losses(ada.volume, "run"), **losses(bob.volume, "run")} == expected


def test_two_machines_and_one_bucket_are_enough(tmp_path, stack, monkeypatch):
    """There is no coordinator and no volume, so the replacements start with empty disks."""
    stack.enter_context(s3(monkeypatch.setenv))
    sections = {
        **EVERYWHERE,
        "sync": {"strategy": "diloco", "every": 5},
        "fabric": {"object_store": f"s3://{BUCKET}/fleets", "min_clusters": 2},
    }
    starts = [{"skypilot": {}}, {"kubernetes": {}}]
    recipe = write_recipe(starts, sections, steps=100, remote_storage=f"s3://{BUCKET}/runs")
    outcome = write_jobs(recipe, image="moe:1")
    assert not [warning for warning in outcome["warnings"] if "deleted" in warning]
    ada = SkyPilotJob(tmp_path / "ada", stack, outcome, "ada")
    bob = KubernetesJob(tmp_path / "bob", stack, outcome, "bob")
    nodes = [ada.start(0), bob.start(0)]
    wait(lambda: all("run: step" in node.output for node in nodes), *nodes)
    ada.metadata[0].interrupt()
    assert exit_codes(*nodes) == [LEFT, LEFT]
    (step,) = re.findall(r"its newest checkpoint is of step (\d+)", nodes[0].output)
    nodes = [ada.start(0), bob.start(0)]
    assert exit_codes(*nodes) == [0, 0]
    assert all(f"resumed after step {step}" in node.output for node in nodes)


def test_single_cluster_runs_its_own_coordinator(tmp_path, stack):
    cluster = {"name": "ada", "processes": 2, "start": {"skypilot": {"nodes": 2, "volume": "runs"}}}
    outcome = write_jobs(
        write_recipe([], EVERYWHERE, steps=3),
        [f"topology={json.dumps({'clusters': [cluster]})}", "train.shares={ada: 1}"],
    )
    job = SkyPilotJob(tmp_path / "ada", stack, outcome, "ada")
    assert exit_codes(job.start(0), job.start(1)) == [0, 0]
    assert len(losses(job.volume, "run")["ada"]) == 3


def test_script_receives_its_path_and_arguments_as_text(tmp_path, stack):
    name = 'it\'s $(MOE_FRAGMENT_SECRET) $HOME `touch x` "$$" {{ a }}.py'
    examples = ROOT / "recipes" / "examples"
    shutil.copy(examples / "toy.py", ".")
    shutil.copy(examples / "pytorch_loop.py", ".")
    Path(name).write_text(
        "import json, pathlib, runpy, sys\n"
        "pathlib.Path('argv.json').write_text(json.dumps(sys.argv))\n"
        "sys.argv[1:] = ['--steps', '3']\n"
        "runpy.run_path('pytorch_loop.py', run_name='__main__')\n"
    )
    fleet = {"name": "run", "topology": topology_of((1, 1)).to_dict(), "placement": {"policy": "even"}}
    for cluster, platform in zip(fleet["topology"]["clusters"], ("skypilot", "kubernetes"), strict=True):
        cluster["start"] = {platform: {}}
    fleet["topology"]["coordinator"] = f"127.0.0.1:{free_port()}"
    fleet["fabric"] = limits(heartbeat=10, exchange=60, quorum=120, join=300)
    Path("fleet.yaml").write_text(yaml.safe_dump(fleet))
    words = ("jobs", "fleet.yaml", "--image", "moe:1", "--json", "--script", name, "--", name, "a\nb")
    generate = Command(Path.cwd(), "moe-fragment", *words)
    assert exit_codes(generate) == [0]
    first, second = (cluster["name"] for cluster in fleet["topology"]["clusters"])
    jobs = (
        SkyPilotJob(tmp_path / first, stack, generate.json, first),
        KubernetesJob(tmp_path / second, stack, generate.json, second),
    )
    with coordinator(tmp_path, generate.json):
        assert exit_codes(*[job.start(0) for job in jobs]) == [0, 0]
    received = [json.loads(path.read_text()) for path in tmp_path.glob("*/machine0/*/argv.json")]
    assert [[Path(script).name, *arguments] for script, *arguments in received] == [[name, name, "a\nb"]] * 2
    assert not [*tmp_path.rglob("x")]
