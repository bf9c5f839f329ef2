"""The background channel for replica updates, over a socket pair."""

import contextlib
import socket

import torch

from moe_fragment.fabric.async_messages import Mailbox
from moe_fragment.fabric.byte_meter import ByteMeter
from moe_fragment.fabric.link import Link
from moe_fragment.replicas.transport import ReplicaChannel, Snapshot


def mailboxes():
    return [
        Mailbox({1 - at: Link(end, "peer")}, meter=ByteMeter()) for at, end in enumerate(socket.socketpair())
    ]


@contextlib.contextmanager
def channels(newest_only=False):
    pair = [ReplicaChannel(newest_only=newest_only) for _ in range(2)]
    with contextlib.closing(pair[0]), contextlib.closing(pair[1]):
        yield (*pair, connect(*pair))


def connect(sender, receiver):
    sending, receiving = mailboxes()
    sender.connect(sending)
    receiver.connect(receiving)
    return sending


def publish(sender, steps, elements=1):
    for step in steps:
        sender.publish(
            step, {1: [Snapshot(name, step, torch.full([elements], float(step))) for name in "abc"]}
        )


def test_waits_for_all_messages_of_a_step_and_holds_back_later_steps():
    with channels() as (sender, receiver, _):
        publish(sender, [1, 2], elements=2**21)
        for step in (1, 2):
            receiver.wait_for_step(step, [0], 60)
            assert [item.data[-1] for item in receiver.take(step)] == [step] * 3


def test_broken_link_ends_the_wait_and_only_the_newest_snapshots_stay_queued():
    with channels(newest_only=True) as (sender, receiver, mailbox):
        mailbox.hang_up()
        assert receiver.wait_for_initial_transfer([0], 3600) == [0]
        publish(sender, range(100))
        sender.finish_initial_transfer(99, [1])
        assert len(sender._outboxes[1]) == 4
        connect(sender, receiver)
        assert receiver.wait_for_initial_transfer([0], 60) == []
        assert sorted((item.name, item.step) for item in receiver.take()) == [("a", 99), ("b", 99), ("c", 99)]


def test_silent_peer_is_awaited_only_once():
    with channels() as (_, receiver, _):
        receiver.wait_for_step(1, [0], 0.01)
        receiver.wait_for_step(2, [0], 3600)
        assert receiver.take() == []
