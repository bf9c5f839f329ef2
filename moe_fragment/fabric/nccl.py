"""Links that send large messages over NCCL (`fabric.nccl`), for sites connected by InfiniBand or RoCE.

Frame headers and small messages stay on TCP, so validation and failure detection work as on any link. Message bodies
start and end in host memory and are staged through the GPUs of both gateways.

Why this cannot deadlock: each direction has its own communicator and thread, which handles bodies in header order. A
receive is posted only after its header arrives, and a header is sent only after its body is queued. No other thread
blocks in NCCL: completion is signaled on a socket pair that `move` polls along with the TCP connection. Closing a
link aborts its communicators in the background.
"""

from __future__ import annotations

import errno
import logging
import os
import select
import socket
import struct
import threading
from collections.abc import Callable, Iterator
from datetime import timedelta
from queue import SimpleQueue
from typing import Any

import torch
import torch.distributed as dist

from moe_fragment.coordination.network import bind
from moe_fragment.coordination.secret import read_exactly
from moe_fragment.fabric.link import Link, LinkError, Validator
from moe_fragment.fabric.wire import Frame

log = logging.getLogger(__name__)

MIN_NCCL_BYTES = 1 << 18
"""The minimum message size at which NCCL is worth the two extra host-device copies."""
_CHUNK_BYTES = 64 << 20
"""Message bodies are sent in chunks of this size, which bounds GPU memory and lets the receiver observe progress."""
_PROGRESS, _COMPLETE = b".", b"!"
_OFFER = struct.Struct("!16sH")
"""The negotiation message: the NCCL version (empty if unavailable), and the TCPStore port if the sender hosts it."""
_ERROR_HANDLING_ENV = "TORCH_NCCL_ASYNC_ERROR_HANDLING"


class Nccl:
    """Holds this rank's NCCL version and GPU, and creates NCCL communicators.

    Construct this object in the thread that selected the GPU, because the current CUDA device is per thread.
    """

    def __init__(self) -> None:
        self.version = ""
        """The NCCL version, or an empty string if NCCL is unavailable."""
        self.device = torch.device("cpu")
        if dist.is_nccl_available() and torch.cuda.is_initialized():
            self.version = ".".join(map(str, torch.cuda.nccl.version()))
            self.device = torch.device("cuda", torch.cuda.current_device())

    def pair(self, store: dist.Store, rank: int) -> Any:
        """Join a new two-rank NCCL communicator as `rank` (0 or 1). Its failure does not terminate the process."""
        options = dist.ProcessGroupNCCL.Options()
        options._timeout = dist.distributed_c10d.default_pg_timeout  # set by `init_cluster`
        before = os.environ.get(_ERROR_HANDLING_ENV)
        os.environ[_ERROR_HANDLING_ENV] = "0"  # torch has no argument for it
        try:
            return dist.ProcessGroupNCCL(store, rank, 2, options)
        finally:
            if before is None:
                del os.environ[_ERROR_HANDLING_ENV]
            else:
                os.environ[_ERROR_HANDLING_ENV] = before


class NcclLink(Link):
    """A link that sends large messages over NCCL once `negotiate` succeeds, and otherwise uses TCP."""

    _uses_nccl = False
    _incoming: tuple[Frame, torch.Tensor] | None = None
    """The message whose header has arrived and whose body NCCL is still receiving."""

    def negotiate(self, nccl: Nccl, *, first: bool, timeout_s: float) -> None:
        """Enable NCCL on this link if both ends have the same NCCL version.

        Both ends must call this before sending any message. Exactly one end must pass `first=True`, and that end hosts
        the rendezvous store. A gateway with several links must negotiate them in order of the peer's cluster index.

        A timeout raises `OSError` or `RuntimeError`.
        """
        connection, timeout = self._first.connection, timedelta(seconds=timeout_s)
        host, port = (connection.getsockname() if first else connection.getpeername())[0], 0
        server = None
        if first and nccl.version:
            listener = bind(host, 0)
            port = listener.getsockname()[1]
            server = dist.TCPStore(
                host,
                port,
                is_master=True,
                timeout=timeout,
                wait_for_workers=False,
                master_listen_fd=listener.detach(),
            )
        connection.settimeout(timeout_s)
        connection.sendall(_OFFER.pack(nccl.version.encode(), port))
        if not (offer := read_exactly(connection, _OFFER.size)):
            raise LinkError(f"cluster {self.name} closed the link")
        version, peer_port = _OFFER.unpack(offer)
        connection.setblocking(False)
        peer_version = version.rstrip(b"\0").decode(errors="replace")
        if not peer_version or peer_version != nccl.version:
            message = "fabric.nccl: the link to cluster %s stays on TCP (NCCL here: %s, there: %s)"
            log.warning(message, self.name, nccl.version or "none", peer_version or "none")
            return
        self._server, self._device, self._peer = server, nccl.device, int(first)
        # Each direction needs its own store client, because waiting for a key blocks the client's other users.
        stores = [
            dist.PrefixStore(key, dist.TCPStore(host, port or peer_port, timeout=timeout)) for key in "01"
        ]
        pairs = [nccl.pair(store, 1 - self._peer) for store in stores]
        self._out, self._in = pairs if first else reversed(pairs)
        self._wake_reader, self._wake_writer = socket.socketpair()
        self._wake_reader.setblocking(False)
        self._to_send, self._to_receive = self._start_worker(self._send), self._start_worker(self._receive)
        self._uses_nccl = True

    def _start_worker(self, transfer: Callable[[torch.Tensor], None]) -> SimpleQueue[torch.Tensor | None]:
        """Start a thread that calls `transfer` on each queued message body, and return its queue.

        Put None in the queue to stop the thread.
        """
        bodies: SimpleQueue[torch.Tensor | None] = SimpleQueue()

        def run() -> None:
            try:
                if self._device.type == "cuda":  # use a separate stream so that training does not wait
                    torch.cuda.set_device(self._device)
                    torch.cuda.set_stream(torch.cuda.Stream())
                while (body := bodies.get()) is not None:
                    transfer(body)
            except (RuntimeError, OSError) as error:
                self.hang_up("NCCL failed: " + str(error).partition("\n")[0])

        threading.Thread(target=run, name="nccl", daemon=True).start()
        return bodies

    def _send(self, body: torch.Tensor) -> None:
        for chunk in body.split(_CHUNK_BYTES):
            self._out.send([chunk.to(self._device)], self._peer, 0).wait()

    def _receive(self, body: torch.Tensor) -> None:
        chunks = body.split(_CHUNK_BYTES)
        for chunk in chunks:
            staged = torch.empty_like(chunk, device=self._device)
            self._in.recv([staged], self._peer, 0).wait()
            chunk.copy_(staged)
            self._wake_writer.send(_COMPLETE if chunk is chunks[-1] else _PROGRESS)

    def _goes_over_nccl(self, body: torch.Tensor) -> bool:
        return self._uses_nccl and body.numel() >= MIN_NCCL_BYTES

    def _stripe(self, body: torch.Tensor) -> list[memoryview]:
        return [] if self._goes_over_nccl(body) else super()._stripe(body)

    def put(self, frame: Frame, body: torch.Tensor) -> None:
        if self._goes_over_nccl(body):
            self._to_send.put(body.clone())  # the caller may modify it once the header is sent
        super().put(frame, body)

    def poll_events(self, *, sends: bool, receives: bool) -> Iterator[tuple[int, int]]:
        """Yield the (file descriptor, event mask) pairs to poll for this link.

        `sends` and `receives` select the directions to wait for. While a message body is arriving over NCCL, the next
        TCP header is not read. The link instead waits for the body to complete or for the peer to disconnect.
        """
        in_nccl = receives and self._incoming is not None
        for fd, events in super().poll_events(sends=sends, receives=receives and not in_nccl):
            yield fd, events | select.POLLRDHUP * in_nccl
        if self._uses_nccl:
            yield self._wake_reader.fileno(), select.POLLIN * in_nccl

    def read(
        self, validate: Validator, buffer: torch.Tensor | None = None
    ) -> tuple[Frame, torch.Tensor] | None:
        """Like `Link.read`, but never uses `buffer`, to which NCCL's thread could still write after a failure."""
        if self._incoming is None:
            message = super().read(validate)
            if message is None or not self._goes_over_nccl(message[1]):
                return message
            self._incoming = message
            self._to_receive.put(message[1])
        try:
            if self._wake_reader.recv(1) == _PROGRESS:
                return None
        except BlockingIOError:
            if self.is_open:
                return None
            raise self._broken(BrokenPipeError(errno.EPIPE, "closed")) from None
        except OSError as error:
            raise self._broken(error) from None
        message, self._incoming = self._incoming, None
        return message

    def close(self, reason: str = "", *, lost: bool = False) -> None:
        super().close(reason, lost=lost)
        if not self._uses_nccl:
            return
        self._uses_nccl = False
        self._wake_reader.close()
        self._wake_writer.close()
        for bodies, pair in ((self._to_send, self._out), (self._to_receive, self._in)):
            bodies.put(None)
            threading.Thread(target=pair.abort, name="nccl abort", daemon=True).start()
