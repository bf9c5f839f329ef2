"""Links whose large messages NCCL carries (`fabric.nccl`), for sites that are joined by InfiniBand or RoCE.

Frames and small messages stay on TCP, so that exchanges are checked, and failures noticed, as on any link. What is
carried begins and ends in host memory like all else; on its way it passes through the GPUs of both gateways.

How it does not deadlock: each direction has its own communicator and thread, which takes messages in the order of
their frames. A receive is posted when its frame has come, and that was sent after the body was handed over. Nobody else
waits inside NCCL: the thread rings a bell that `move` polls beside the TCP connection, and a link that is closed aborts
its communicators in the background.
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

from moe_fragment.coordination.secret import read_exactly
from moe_fragment.fabric.link import Admit, Link
from moe_fragment.fabric.wire import Frame

log = logging.getLogger(__name__)

CARRIED_BYTES = 1 << 18
"""From this size on a message is worth two more copies."""
_CHUNK_BYTES = 64 << 20
"""Bodies travel in chunks, which bounds GPU memory and lets the receiver observe progress."""
_PROGRESS, _COMPLETE = b".", b"!"
_OFFER = struct.Struct("!16sH")
"""Version of NCCL, empty for none; and the port at which communicators meet, from the end that has it."""
_ENDS_THE_PROCESS = "TORCH_NCCL_ASYNC_ERROR_HANDLING"


class Nccl:
    """NCCL as this rank has it; made in the thread that has chosen the rank's GPU."""

    def __init__(self) -> None:
        self.version = ""
        """Empty where there is none."""
        self.device = torch.device("cpu")
        if dist.is_nccl_available() and torch.cuda.is_initialized():
            self.version = ".".join(map(str, torch.cuda.nccl.version()))
            self.device = torch.device("cuda", torch.cuda.current_device())

    def pair(self, store: dist.Store, rank: int) -> Any:
        """A communicator of two ranks whose failure, unlike that of the cluster's own, leaves the process alive."""
        before = os.environ.get(_ENDS_THE_PROCESS)
        os.environ[_ENDS_THE_PROCESS] = "0"  # torch has no argument for it
        try:
            return dist.ProcessGroupNCCL(store, rank, 2, dist.ProcessGroupNCCL.Options())
        finally:
            if before is None:
                del os.environ[_ENDS_THE_PROCESS]
            else:
                os.environ[_ENDS_THE_PROCESS] = before


class NcclLink(Link):
    """A link like any other until `agree` has found that both ends can."""

    _carries = False
    _coming: tuple[Frame, torch.Tensor] | None = None
    """The message whose frame has come, and whose body is on its way."""

    def agree(self, nccl: Nccl, *, first: bool, timeout_s: float) -> None:
        """Both ends call it before any message; a gateway with several links in the order of their clusters.

        Args:
            nccl: of this rank.
            first: true at one of the two ends.
            timeout_s: longest wait for the other one.

        Raises:
            OSError, RuntimeError: it does not answer.
        """
        connection, timeout = self._first.connection, timedelta(seconds=timeout_s)
        host, port = (connection.getsockname() if first else connection.getpeername())[0], 0
        server = None
        if first and nccl.version:
            listener = socket.create_server((host, 0))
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
        said, told_port = _OFFER.unpack(read_exactly(connection, _OFFER.size))
        connection.setblocking(False)
        theirs = said.rstrip(b"\0").decode(errors="replace")
        if not theirs or theirs != nccl.version:
            sentence = "fabric.nccl: the link to cluster %s stays on TCP (NCCL here: %s, there: %s)"
            log.warning(sentence, self.name, nccl.version or "none", theirs or "none")
            return
        self._server, self._device, self._peer = server, nccl.device, int(first)
        # A client each: one that waits for a key keeps other threads out.
        stores = [
            dist.PrefixStore(way, dist.TCPStore(host, port or told_port, timeout=timeout)) for way in "01"
        ]
        pairs = [nccl.pair(store, 1 - self._peer) for store in stores]
        self._out, self._in = pairs if first else reversed(pairs)
        self._bell, self._rope = socket.socketpair()
        self._bell.setblocking(False)
        self._to_send, self._to_fill = self._carrier(self._send), self._carrier(self._fill)
        self._carries = True

    def _carrier(self, carry: Callable[[torch.Tensor], None]) -> SimpleQueue[torch.Tensor | None]:
        """A thread for the bodies of one direction; None ends it."""
        bodies: SimpleQueue[torch.Tensor | None] = SimpleQueue()

        def run() -> None:
            try:
                if self._device.type == "cuda":  # on a stream of its own, which training does not wait for
                    torch.cuda.set_device(self._device)
                    torch.cuda.set_stream(torch.cuda.Stream())
                while (body := bodies.get()) is not None:
                    carry(body)
            except (RuntimeError, OSError) as error:
                self.hang_up("NCCL failed: " + str(error).partition("\n")[0])

        threading.Thread(target=run, name="nccl", daemon=True).start()
        return bodies

    def _send(self, body: torch.Tensor) -> None:
        for chunk in body.split(_CHUNK_BYTES):
            self._out.send([chunk.to(self._device)], self._peer, 0).wait()

    def _fill(self, body: torch.Tensor) -> None:
        chunks = body.split(_CHUNK_BYTES)
        for chunk in chunks:
            there = torch.empty_like(chunk, device=self._device)
            self._in.recv([there], self._peer, 0).wait()
            chunk.copy_(there)
            self._rope.send(_COMPLETE if chunk is chunks[-1] else _PROGRESS)

    def _is_carried(self, body: torch.Tensor) -> bool:
        return self._carries and body.numel() >= CARRIED_BYTES

    def _spread(self, body: torch.Tensor) -> list[memoryview]:
        return [] if self._is_carried(body) else super()._spread(body)

    def put(self, frame: Frame, body: torch.Tensor) -> None:
        """See `Link.put`."""
        if self._is_carried(body):
            self._to_send.put(body.clone())  # the caller may change it once the frame is out
        super().put(frame, body)

    def waits(self, *, sends: bool, receives: bool) -> Iterator[tuple[int, int]]:
        """While a body is on its way: for the bell, and for the end of the link; the next frame has to wait."""
        carried = receives and self._coming is not None
        for number, events in super().waits(sends=sends, receives=receives and not carried):
            yield number, events | select.POLLRDHUP * carried
        if self._carries:
            yield self._bell.fileno(), select.POLLIN * carried

    def read(self, admit: Admit) -> tuple[Frame, torch.Tensor] | None:
        """See `Link.read`."""
        if self._coming is None:
            message = super().read(admit)
            if message is None or not self._is_carried(message[1]):
                return message
            self._coming = message
            self._to_fill.put(message[1])
        try:
            if self._bell.recv(1) == _PROGRESS:
                return None
        except BlockingIOError:
            if self.is_open:
                return None
            raise self._broken(BrokenPipeError(errno.EPIPE, "closed")) from None
        except OSError as error:
            raise self._broken(error) from None
        message, self._coming = self._coming, None
        return message

    def close(self, why: str = "", *, lost: bool = False) -> None:
        """See `Link.close`."""
        super().close(why, lost=lost)
        if not self._carries:
            return
        self._carries = False
        self._bell.close()
        self._rope.close()
        for bodies, pair in ((self._to_send, self._out), (self._to_fill, self._in)):
            bodies.put(None)
            threading.Thread(target=pair.abort, name="nccl abort", daemon=True).start()
