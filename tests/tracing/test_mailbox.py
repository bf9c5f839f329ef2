"""A request for a trace ends with a reason whatever happens to the cluster, and leaves nothing behind."""

from __future__ import annotations

from pathlib import Path
from unittest import mock

import pytest

from moe_fragment.run_directory import RunLock
from moe_fragment.tracing.mailbox import TraceMailbox
from moe_fragment.tracing.messages import TraceReply, TraceRequest, TraceState, failure


def new_request() -> TraceRequest:
    return TraceRequest(rank=0, steps=1, seconds=1.0)


@pytest.fixture
def mailbox(tmp_path: Path) -> TraceMailbox:
    mailbox = TraceMailbox(tmp_path)
    mailbox.open()
    return mailbox


def test_cluster_that_has_not_started(tmp_path: Path) -> None:
    (reply,) = TraceMailbox(tmp_path).ask(new_request(), 60.0)
    assert "not training yet" in reply.message
    assert not [*tmp_path.iterdir()]


def test_silent_cluster_times_out_despite_an_earlier_reply(mailbox: TraceMailbox) -> None:
    mailbox.reply(failure(new_request(), "to somebody else"))
    *_, reply = mailbox.ask(new_request(), 0.01)
    assert reply.state is TraceState.FAILED
    assert "has not answered for 10 ms" in reply.message
    assert mailbox.request() is None


def test_interrupt_withdraws_the_request(mailbox: TraceMailbox) -> None:
    request = new_request()
    replies = mailbox.ask(request, 60.0)
    next(replies)
    assert mailbox.request() == request
    with mock.patch("time.sleep", side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
        next(replies)
    assert mailbox.request() is None


def test_later_request_replaces_a_waiting_one(mailbox: TraceMailbox) -> None:
    request = new_request()
    first = mailbox.ask(new_request(), 60.0)
    second = mailbox.ask(request, 60.0)
    next(first)
    next(second)
    (reply,) = first
    assert "another command" in reply.message
    assert mailbox.request() == request


def test_last_reply_outlives_the_cluster(mailbox: TraceMailbox) -> None:
    request = new_request()
    replies = mailbox.ask(request, 60.0)
    next(replies)
    done = TraceReply(id=request.id, state=TraceState.DONE, file="step-4-rank-0.json.gz")
    mailbox.reply(done)
    mailbox.close()
    assert [*replies] == [done]


def test_killed_cluster_is_noticed_by_its_lock(mailbox: TraceMailbox, tmp_path: Path) -> None:
    lock = RunLock(tmp_path)
    with mock.patch("time.sleep", side_effect=lambda _: lock.release()):
        *_, reply = mailbox.ask(new_request(), 60.0)
    assert reply.message == "it has stopped training"
