"""Training does not notice when its links change their TLS keys."""

from __future__ import annotations

import contextlib

import pytest

from moe_fragment.coordination import Coordinator
from moe_fragment.observe import STEP_DISCARDED
from tests.fleet.commands import no_leaked_processes, start_single_rank
from tests.fleet.launch.test_launch import losses, write
from tests.fleet.recovery.test_cluster_loss import events
from tests.patience import limits, scale_timeout

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

WITH_SHORT_LIVED_KEYS = """
from moe_fragment.coordination import tls_socket

tls_socket.KEY_LIMIT_BYTES = 1 << 20

from moe_fragment.fabric.rekeying import ConnectionSequence
from moe_fragment.train.main import main

switch = ConnectionSequence._switch

def log_switch(*arguments):
    print("new keys", flush=True)
    switch(*arguments)

ConnectionSequence._switch = log_switch
main()
"""


def train(home, name, *program):
    fabric = limits(heartbeat=30, exchange=60, quorum=120, join=300)
    recipe = write(home, name, sizes=(1, 1), fabric=fabric, steps=40, checkpoint_every=10)
    coordinator = Coordinator(2, heartbeat_timeout_s=scale_timeout(30.0))
    with no_leaked_processes(home), contextlib.closing(coordinator):
        ada = start_single_rank(home, recipe, "ada", coordinator.address, program=program)
        bob = start_single_rank(home, recipe, "bob", coordinator.address, program=program)
        assert [ada.wait(), bob.wait()] == [0, 0], ada.output + bob.output
    return ada.output


def test_key_changes_discard_no_step_and_change_no_loss(tmp_path):
    train(tmp_path, "reference", "-m", "moe_fragment.train")
    output = train(tmp_path, "rekeyed", "-c", WITH_SHORT_LIVED_KEYS)
    assert output.count("new keys") >= 10
    assert not events(tmp_path, "rekeyed", STEP_DISCARDED)
    assert len(losses(tmp_path, "rekeyed")["ada"]) == 40
    assert losses(tmp_path, "rekeyed") == losses(tmp_path, "reference")
