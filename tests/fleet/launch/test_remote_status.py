"""`status` on the launching machine knows the backups on the disks of ssh sites."""

import signal

import pytest

from moe_fragment.status import fleet_status
from tests.fleet.commands import Command
from tests.fleet.launch.test_remote import STEPS, by_ssh, home, recipe  # noqa: F401 (fixture)
from tests.fleet.recovery.test_cluster_loss import wait_for
from tests.fleet.servers import ssh_server  # noqa: F401 (fixture)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]


def test_backup_is_shown_before_its_holder_saves_again(home, ssh_server):  # noqa: F811
    file = recipe(home, "run", by_ssh(home), eval_every=0, checkpoint_interval="1 h")

    def launch(*overrides):
        return Command(home, "moe-fragment", "launch", file, *overrides, PATH=ssh_server.path)

    def backup():
        return fleet_status(home / "run")["backups"]["ada"]

    first = launch("fabric.backup_bandwidth_fraction=0")
    assert first.wait() == 0, first.output
    assert backup() is None
    second = launch("fabric.backup_bandwidth_fraction=1", "train.steps=100000")
    wait_for(second, backup)
    assert (backup()["step"], backup()["holder"]) == (STEPS, "bob")
    second.process.send_signal(signal.SIGINT)
    assert second.wait() == 130, second.output
