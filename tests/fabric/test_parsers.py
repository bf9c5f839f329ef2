"""Seeded property tests: each parser of bytes from another machine returns a value or raises its documented error."""

from __future__ import annotations

import contextlib
import io
import json
import socket
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from moe_fragment.coordination import AuthenticationError, Coordinator, authenticate, query_status
from moe_fragment.coordination.encryption import ObjectCipher
from moe_fragment.coordination.network import bind
from moe_fragment.coordination.protocol import HEAD, MessageSocket, pack
from moe_fragment.coordination.secret import _GREETING, read_exactly
from moe_fragment.coordination.tls import Credentials
from moe_fragment.fabric.link import Link, LinkError, move
from moe_fragment.fabric.listener import Listener
from moe_fragment.fabric.nccl import NcclLink
from moe_fragment.fabric.wire import CLOSE, FRAME_BYTES, KINDS, MAX_MESSAGE_BYTES, Frame
from moe_fragment.fault_tolerance import checkpoint_transport
from moe_fragment.launch.remote import file_sync
from moe_fragment.replicas import transport as replica_transport
from moe_fragment.topology.address import check_address, join_address, split_address, split_advertised
from tests.coordination.credentials import tcp_pair
from tests.coordination.gateways import member
from tests.fabric.damaged_bytes import as_tensor, damaged
from tests.patience import scale_timeout

LIMIT_S = scale_timeout(20.0)
quick = settings(max_examples=50, deadline=None)
BYTES = st.binary(max_size=200)
INT64 = st.integers(-(2**63), 2**63 - 1)
SCALARS = st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=5)
JSON = st.recursive(
    SCALARS, lambda inner: st.lists(inner) | st.dictionaries(st.text(max_size=5), inner), max_leaves=5
)


def mutations(valid: dict) -> st.SearchStrategy[dict]:
    """Generate `valid` with one value replaced or removed."""
    keys = st.sampled_from(sorted(valid))
    replaced = st.builds(lambda key, value: {**valid, key: value}, keys, JSON)
    return replaced | keys.map(lambda key: {name: value for name, value in valid.items() if name != key})


@contextlib.contextmanager
def receiving(data: bytes, pair=socket.socketpair):
    """Yield a socket on which `data` arrives, followed by the end of the stream."""
    ours, theirs = pair()
    with ours, theirs:
        theirs.sendall(data)
        theirs.shutdown(socket.SHUT_WR)
        ours.settimeout(LIMIT_S)
        yield ours


SIZES = st.integers(0, 200) | st.just(MAX_MESSAGE_BYTES) | INT64
FRAMES = st.builds(Frame, INT64, INT64, st.integers(-1, len(KINDS)), SIZES, st.floats())


@quick
@given(frame=FRAMES, body=BYTES)
def test_link_returns_exactly_the_announced_body_or_fails(frame, body):
    is_whole = frame.kind != CLOSE and 0 <= frame.size <= len(body) and abs(frame.deliver_at_s) < float("inf")
    with receiving(frame.encode() + body) as connection:
        link = Link(connection, "peer")
        if is_whole:
            assert move([], [link], LIMIT_S)[link][1].numpy().tobytes() == body[: frame.size]
        else:
            with pytest.raises((LinkError, ValueError)):
                move([], [link], LIMIT_S)


@quick
@given(data=st.binary(min_size=FRAME_BYTES, max_size=FRAME_BYTES) | damaged(Frame(1, 2, 3, 4).encode()))
def test_frame_header_is_rejected_or_read_without_loss(data):
    with contextlib.suppress(ValueError):
        assert Frame.decode(data).encode() == data[:FRAME_BYTES]


BODIES = BYTES | JSON.map(lambda value: json.dumps(value).encode()) | st.just(b"[" * 50_000)


@quick
@given(data=BYTES | BODIES.map(lambda body: HEAD.pack(len(body)) + body))
def test_coordinator_message_is_an_object_or_a_connection_error(data):
    with receiving(data) as connection, contextlib.suppress(ConnectionError):
        assert isinstance(MessageSocket(connection).receive(LIMIT_S), dict)


@quick
@given(data=BYTES | BYTES.map(_GREETING.__add__), connecting=st.booleans())
def test_no_bytes_pass_authentication(data, connecting):
    with receiving(data) as connection, pytest.raises(ConnectionError):
        authenticate(connection, "secret", connecting=connecting)


@quick
@given(data=BYTES | BYTES.map(b"\x16\x03\x03\x00\x20".__add__), connecting=st.booleans())
def test_no_bytes_pass_the_tls_handshake(data, connecting):
    with receiving(data, tcp_pair) as connection, pytest.raises(ConnectionError):
        Credentials("secret").secure(connection, connecting=connecting)


HELLO = {"cluster": "ada", "rail": 0, "rails": 1, "life": "1", "door": "127.0.0.1:1", "discovered": True}
HELLO |= {"clusters": ["ada", "bob"], "fleet": "", "meetings": 0, "members": [], "said": []}
ASK = {"ask": 1, "timeout_s": 0.0, "value": 0, "least": 1}
GATHER = ASK | {"topic": "t", "among": ["ada"], "kept": False, "spares": []}
MEET = ASK | {"joins": False, "welcomes": False, "misses": [], "gives_up": False}


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(
    messages=st.tuples(mutations(HELLO), st.just(MEET))
    | st.tuples(st.just(HELLO), mutations(GATHER) | mutations(MEET))
)
def test_coordinator_survives_malformed_requests(messages):
    with contextlib.closing(Coordinator(2, host="127.0.0.1")) as coordinator:
        address, errors = split_address(coordinator.address), []
        coordinator._loop.set_exception_handler(lambda _, context: errors.append(context))
        with Credentials.load().secure(socket.create_connection(address, LIMIT_S), connecting=True) as client:
            client.sendall(b"".join(map(pack, (*messages, {"leave": True}))))
            with contextlib.suppress(ConnectionError):
                while client.recv(1 << 16):
                    pass
        query_status(socket.create_connection(address), LIMIT_S, LIMIT_S)
        other = member(coordinator, "bob")
        try:
            assert other.all_gather("x", 1, LIMIT_S, among=["bob"], lacks="", setting="") == {"bob": 1}
        finally:
            other.leave()
    assert not errors


def test_gateway_survives_malformed_connection_ids():
    credentials, source = Credentials("secret"), bind("127.0.0.1", 0)
    address = source.getsockname()

    @settings(max_examples=20, deadline=None)
    @given(data=st.binary(max_size=20))
    def check(data):
        with credentials.secure(socket.create_connection(address, LIMIT_S), connecting=True) as client:
            assert read_exactly(client, 8) == bytes(8)
            client.sendall(data)

    with contextlib.closing(Listener(source, credentials, cluster=0, rail=0, heartbeat_timeout_s=5)):
        check()


@quick
@given(st.binary(max_size=30))
def test_nccl_offer_of_another_version_leaves_the_link_on_tcp(data):
    with receiving(data, tcp_pair) as connection, contextlib.suppress(LinkError):
        link = NcclLink(connection, "peer")
        link.negotiate(SimpleNamespace(version="9.9.9"), first=False, timeout_s=LIMIT_S)
        assert not link._uses_nccl


CIPHER = ObjectCipher("secret")


@quick
@given(name=st.text(max_size=9), content=BYTES, data=st.data())
def test_stored_object_is_read_only_if_name_content_and_secret_are_unchanged(name, content, data):
    stored = CIPHER.encrypt(name, content)
    assert CIPHER.decrypt(name, stored) == content
    wrong = (
        (CIPHER, name, data.draw(damaged(stored))),
        (CIPHER, f"{name}x", stored),
        (ObjectCipher("x"), name, stored),
    )
    for cipher, *arguments in wrong:
        with pytest.raises(AuthenticationError, match="was modified, or was written with another secret"):
            cipher.decrypt(*arguments)


CHECKPOINT_HEADER = {"source": "s", "outer_as_weight": False, "tensors": {"weight|w|0": ["float32", [2]]}}
TENSORS = st.builds(lambda dtype, shape: {"weight|w|0": [dtype, shape]}, st.just("float32") | JSON, JSON)


@quick
@given(
    header=mutations(CHECKPOINT_HEADER)
    | TENSORS.map(lambda tensors: CHECKPOINT_HEADER | {"tensors": tensors})
    | JSON,
    body=st.binary(max_size=12),
)
def test_checkpoint_stream_is_complete_only_with_the_announced_bytes(header, body):
    with tempfile.TemporaryDirectory() as folder, contextlib.suppress(ValueError):
        with contextlib.closing(checkpoint_transport.Inbox(Path(folder), "peer")) as inbox:
            for data in (json.dumps(header).encode(), body):
                inbox.take(checkpoint_transport._pack([as_tensor(data)]))
        assert not inbox.is_complete or inbox.total_bytes == len(body)


@quick
@given(
    damaged(checkpoint_transport._pack([as_tensor(json.dumps(CHECKPOINT_HEADER).encode())]).numpy().tobytes())
)
def test_damaged_checkpoint_message_is_rejected(data):
    with pytest.raises(ValueError, match="corrupted in transit"):
        checkpoint_transport.Inbox(Path("unused"), "peer").take(as_tensor(data))


@quick
@given(
    BYTES
    | damaged(replica_transport._pack([replica_transport.Snapshot("w", 1, torch.ones(2))]).numpy().tobytes())
)
def test_replica_message_is_read_or_rejected(data):
    with contextlib.suppress(ValueError):
        assert all(
            snapshot.data.nbytes < len(data) for snapshot in replica_transport._unpack(as_tensor(data))
        )


PATHS = st.lists(st.sampled_from(["a", "..", ".", "", "\0"]), max_size=4).map("/".join)
CHUNKS = mutations({"file": "a", "at": 0, "size": 2}) | PATHS.map(
    lambda path: {"file": path, "at": 0, "size": 2}
)


@quick
@given(BYTES | CHUNKS.map(lambda chunk: json.dumps(chunk).encode() + b"\nab"))
def test_copied_file_stays_in_the_run_directory(data):
    with contextlib.suppress(file_sync.FileSyncError):
        if (received := file_sync.receive(io.BytesIO(data))) is not None:
            chunk, content = received
            assert Path("/run/a", chunk.file).resolve().is_relative_to(Path("/run/a").resolve())
            assert (type(chunk.at), len(content)) == (int, chunk.size)


@quick
@given(host=st.ip_addresses().map(str) | st.just("node-1.example"), port=st.integers(1, 65535))
def test_addresses_round_trip(host, port):
    check_address(address := join_address(host, port))
    assert split_address(address) == split_advertised(address) == (host, port)
    assert split_advertised(host) == (host, None)
