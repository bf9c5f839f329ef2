"""A run goes on and resumes without a site that ssh cannot reach. The site joins by itself when it answers."""

import shlex
import signal

import pytest

from moe_fragment.run_directory import saved_steps
from tests.backups import latest_backup
from tests.fleet.commands import Command
from tests.fleet.launch.test_launch import losses
from tests.fleet.launch.test_remote import by_ssh, home, recipe  # noqa: F401 (fixture)
from tests.fleet.recovery.test_cluster_loss import events, wait_for
from tests.fleet.servers import ssh_server  # noqa: F401 (fixture)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]
BACKUPS = "fabric.backup_bandwidth_fraction=1"


class Run:
    def __init__(self, folder, name, server):
        self._home = folder
        self._name = name
        self._server = server
        self._file = recipe(folder, name, by_ssh(folder), steps=100_000, eval_every=0, checkpoint_every=20)

    def launch(self, *overrides):
        self.command = Command(
            self._home, "moe-fragment", "launch", self._file, BACKUPS, *overrides, PATH=self._server.path
        )

    def wait_for_steps(self, cluster):
        before = len(losses(self._home, self._name).get(cluster, []))
        wait_for(self.command, lambda: len(losses(self._home, self._name).get(cluster, [])) > before + 5)

    def wait_for_backup(self):
        wait_for(self.command, lambda: latest_backup(self._home / self._name / "ada", "bob"))

    def stop(self):
        self.command.process.send_signal(signal.SIGINT)
        assert self.command.wait() == 130, self.command.output


def test_site_rejoins_after_more_failures_than_a_broken_one_may_have(home, ssh_server):  # noqa: F811
    run = Run(home, "outage", ssh_server)
    run.launch()
    run.wait_for_backup()
    with ssh_server.unreachable():
        wait_for(run.command, lambda: "is tried every 30 s until it answers" in run.command.output)
        run.wait_for_steps("ada")
    wait_for(run.command, lambda: events(home, "outage", "joined"))
    run.wait_for_steps("bob")
    run.stop()
    assert saved_steps(home / "there" / "outage" / "bob")[-1] == saved_steps(home / "outage" / "ada")[-1]


@pytest.mark.parametrize(
    ("name", "overrides"),
    [
        ("plain", []),
        ("minimum", ["fabric.min_clusters_to_start=1", "fabric.start_timeout=1 s"]),
        ("failover", ["placement.failed_over=[bob]"]),
    ],
)
def test_run_resumes_without_a_site(home, ssh_server, name, overrides):  # noqa: F811
    run = Run(home, name, ssh_server)
    run.launch()
    run.wait_for_backup()
    run.stop()
    stopped_at = saved_steps(home / name / "ada")[-1]
    with ssh_server.unreachable():
        run.launch(*overrides)
        run.wait_for_steps("ada")
    assert events(home, name, "resumed")[-1]["step"] == stopped_at
    run.wait_for_steps("bob")
    run.stop()
    assert "initial weights" not in run.command.output


def test_new_run_asks_before_it_starts_without_a_site(home, ssh_server):  # noqa: F811
    run = Run(home, "new", ssh_server)
    with ssh_server.unreachable():
        run.launch()
        assert run.command.wait() == 1
        assert "cluster bob cannot be started on oregon" in run.command.output
        advice = run.command.output.partition("To start without cluster bob, add ")[2].splitlines()[0]
        run.launch(*shlex.split(advice.removesuffix(".")))
        run.wait_for_steps("ada")
    run.wait_for_steps("bob")
    run.stop()
