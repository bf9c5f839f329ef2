"""Seeded property tests: a well-framed message with a malformed body counts as a failed link, not as a crash."""

from __future__ import annotations

import contextlib
import struct
import threading
from dataclasses import replace
from unittest import mock

import pytest
import torch
from hypothesis import example, given, settings
from hypothesis import strategies as st

from moe_fragment.codecs import parse_codec
from moe_fragment.fabric import OK, FleetError
from moe_fragment.fabric.rails import ExchangeError
from moe_fragment.fabric.wire import FRAME_BYTES, Frame
from moe_fragment.sync.asynchronous.syncer import Policy
from moe_fragment.sync.local_steps import catch_up as catch_up_diloco
from moe_fragment.sync.sharded import payloads
from moe_fragment.sync.sharded.codec import ShardedCodec, state_reader
from tests.fabric.damaged_bytes import as_tensor, damaged
from tests.fabric.pair import ends_of, fabrics, together
from tests.patience import scale_timeout
from tests.sync.copies import AVERAGE, SIZES, Copy
from tests.sync.test_asynchronous import asynchronous
from tests.sync.test_catch_up_diloco import LATE, train

LIMIT_S = scale_timeout(20.0)
few = settings(max_examples=15, deadline=None)


def rewrite(edit):
    """Return an interceptor that passes each message's body through `edit`, and corrects the frame's size."""

    def intercept(message):
        body = edit(message[FRAME_BYTES:])
        return replace(Frame.decode(message), size=len(body)).encode() + body

    return intercept


@few
@given(st.floats().filter(lambda flags: flags not in range(256)))
@example(float("nan"))
@example(3.0)  # stands for an absent cluster, and is never sent
def test_malformed_vote_is_replaced_by_the_senders_own_record(flags):
    def run(fabric):
        with fabric.commit_scope(0) as scope:
            if fabric.cluster:
                ends_of(fabric).tamper(rewrite(lambda body: struct.pack("d", flags) + body[8:]))
            first = scope.vote(OK, [1.0 + fabric.cluster])
        for _ in range(2):  # the sender notices the closed link in its next step
            with fabric.commit_scope(1) as scope:
                if scope.vote().outcome == OK:
                    return first.outcome, first.values_CV, first.present
        raise AssertionError("the clusters did not reconnect")

    assert together(fabrics(2), run) == [(OK, [[1.0], [2.0]], (0, 1))] * 2


def request(*numbers):
    return struct.pack("4q", *numbers)


OUT_OF_RANGE = st.integers(-(2**63), -1) | st.integers(100, 2**63 - 1)
REQUESTS = st.binary(max_size=31) | st.one_of(
    *(
        st.tuples(*(OUT_OF_RANGE if at == wrong else st.just(int(at == 3)) for at in range(4)))
        for wrong in range(4)
    )
).map(lambda numbers: request(*numbers))


@few
@given(REQUESTS.map(lambda body: (LATE, body)) | st.binary(max_size=15).map(lambda body: (0, body)))
@example((LATE, request(1, 0, 0, 1)))  # experts that the donor does not hold
@example((0, bytes(16)))  # a reply without the requested weights
def test_malformed_catch_up_message_fails_only_the_rejoining_cluster(case):
    (sender, body) = case
    shared = {}

    def run(fabric):
        if fabric.cluster == sender:
            ends_of(fabric, side=True).tamper(rewrite(lambda _: body))
        try:
            return train(fabric, shared, steps=12, follows=True, survivors=(0, 1))
        except FleetError as error:
            fabric.leave()  # as an exiting process would
            fabric.abort_links(fabric.cluster, str(error))
            return error

    with mock.patch.object(catch_up_diloco, "_INITIAL_WAIT_S", 0.0):
        first, second, late = together(fabrics(3), run)
    assert isinstance(late, FleetError)
    assert torch.equal(first[0][: sum(SIZES.values())], second[0])


PUSHES = st.lists(st.floats() | st.integers(0, 3), min_size=6, max_size=6).map(
    lambda numbers: struct.pack("6d", *numbers)
)


@settings(max_examples=40, deadline=None)
@given(st.binary(min_size=1, max_size=60) | PUSHES, st.binary(max_size=40), st.sampled_from([None, "int8"]))
@example(struct.pack("6d", 0, 3, 0, 1, 1, 1), b"", None)  # a version that the server has not reached
@example(struct.pack("6d", 0, 1, 1, 0, 0, 1), bytes(4 * sum(SIZES.values())), None)  # tokens without steps
def test_parameter_server_survives_malformed_pushes(header, body, codec):
    is_handled = threading.Event()

    def run(fabric):
        sync = asynchronous(fabric, Copy(SIZES), Policy(AVERAGE, grace=0.0), every=1, codec=codec)
        sync.begin(0)
        with contextlib.closing(sync):
            if fabric.cluster:
                bodies = iter((header, body))
                ends_of(fabric, side=True).tamper(rewrite(lambda _: next(bodies)))
            else:
                assert is_handled.wait(LIMIT_S)
            sync.after_step(1, 10)
            error = sync._pushed.answer.exception(LIMIT_S)
            is_handled.set()
            fabric.abort_links(fabric.cluster, "the test is over")
            return error

    on_server, on_sender = together(fabrics(2), run)
    assert on_server is None
    assert on_sender is None or isinstance(on_sender, ExchangeError)


@pytest.mark.parametrize(
    "spec",
    ["int8", [{"topk": {"k": 2, "block": 8}}, "int4"], {"threshold": {"rms": 1.0, "block": 8}}],
    ids=str,
)
def test_compressed_update_is_rejected_or_decodes_to_finite_values(spec, monkeypatch):
    """The size of a threshold codec's segments depends on the data, so its payload begins with their sizes."""
    monkeypatch.setattr(payloads, "SEGMENT_ELEMENTS", 8)
    (fabric,) = fabrics(1)
    codec = ShardedCodec(Copy(SIZES).vector(fabric, SIZES), torch.device("cpu"), parse_codec(spec), None)
    codec.encode_chunks(fabric, state_reader(torch.linspace(-1, 1, codec.vector.size)), 0)

    @settings(max_examples=100, deadline=None)
    @given(damaged(codec.join(fabric).numpy().tobytes()) | st.binary(max_size=60))
    def check(data):
        try:
            assert codec.decode_payload(fabric, as_tensor(data)).isfinite().all()
        except ValueError as error:
            assert "corrupt payload" in str(error)  # noqa: PT017 (either outcome is right)

    check()
