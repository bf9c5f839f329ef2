"""Tests the WAN relay's queue, and real packet delays if network namespaces are available."""

from __future__ import annotations

import math
import os
import shutil
import socket
import subprocess
import threading
import time
from pathlib import Path

import pytest

from benchmarks.relay import MIN_BURST_BYTES, MIN_QUEUE_BYTES, Hop, Queue, inside, network
from tests.patience import scale_timeout

may_make_namespaces = pytest.mark.skipif(
    os.geteuid() != 0 or not Path("/dev/net/tun").exists() or shutil.which("ip") is None,
    reason="needs root, TUN devices and iproute2",
)


def test_packets_are_queued_in_order() -> None:
    queue = Queue(Hop(bytes_per_s=1000.0, one_way_s=0.5))
    assert queue.due_s(100, 10.0) == pytest.approx(10.6)
    assert queue.due_s(100, 10.0) == pytest.approx(10.7)
    assert queue.due_s(100, 11.0) == pytest.approx(11.6), "the queue is empty again"


def test_jitter_keeps_the_order() -> None:
    queue = Queue(Hop(bytes_per_s=1e6, one_way_s=0.1, jitter_s=0.05))
    late = queue.due_s(1000, 0.0, late=1.0)
    assert late == pytest.approx(0.151)
    assert queue.due_s(1000, 0.0, late=0.0) == late


def test_a_full_queue_drops() -> None:
    rate = MIN_QUEUE_BYTES / 2.0
    queue = Queue(Hop(bytes_per_s=rate, one_way_s=0.0))
    assert queue.due_s(int(3 * rate), 0.0) == pytest.approx(3.0)
    assert queue.due_s(100, 0.0) is None
    assert queue.due_s(100, 1.5) is not None


def test_an_unlimited_link_only_delays() -> None:
    queue = Queue(Hop(bytes_per_s=math.inf, one_way_s=0.01))
    assert [queue.due_s(9000, 1.0) for _ in range(3)] == [pytest.approx(1.01)] * 3


@may_make_namespaces
@pytest.mark.parametrize("buckets", [False, True], ids=["relay", "tbf"])
def test_real_packets_are_delayed(buckets: bool) -> None:
    rate, one_way_s, size = 2e6, 0.03, 400_000
    hops = {(0, 1): Hop(rate, one_way_s), (1, 0): Hop(rate, one_way_s)}
    with network(2, hops, buckets=buckets) as result:
        with inside(result.namespaces[1]):
            server = socket.create_server((result.addresses[1], 0))
        took: list[float] = []
        answering = threading.Thread(target=answer, args=(server, size))
        answering.start()
        with inside(result.namespaces[0]):
            client = socket.create_connection(server.getsockname(), timeout=scale_timeout(10.0))
        with client:
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            for _ in range(3):
                started = time.monotonic()
                client.sendall(b"x")
                client.recv(1)
                took.append(time.monotonic() - started)
            started = time.monotonic()
            client.sendall(bytes(size))
            client.recv(1)
            large_s = time.monotonic() - started
        answering.join()
        server.close()
    assert 2 * one_way_s <= min(took) < 2 * one_way_s + scale_timeout(0.05)
    at_once = MIN_BURST_BYTES if buckets else 0
    assert large_s >= (size - at_once) / rate + 2 * one_way_s
    left = subprocess.run(["ip", "netns", "list"], check=True, capture_output=True, text=True).stdout
    assert not any(name in left for name in result.namespaces)


def answer(server: socket.socket, size: int) -> None:
    """Reply with one byte to each of three pings, and once more after `size` bytes."""
    connection, _ = server.accept()
    with connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for _ in range(3):
            connection.recv(1)
            connection.sendall(b"y")
        left = size
        while left:
            left -= len(connection.recv(65536))
        connection.sendall(b"y")


def test_a_token_bucket_has_one_rate() -> None:
    hops = {(0, 1): Hop(1e6, 0.0), (0, 2): Hop(2e6, 0.0)}
    with pytest.raises(ValueError, match="out of cluster 0"), network(3, hops, buckets=True):
        pass


@may_make_namespaces
def test_missing_namespace_is_rejected() -> None:
    with pytest.raises(FileNotFoundError), inside("moe-fragment-nowhere"):
        pass
