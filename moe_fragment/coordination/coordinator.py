"""The coordinator: a small server where clusters meet, hear from each other, and learn who is gone.

Gateways keep a connection to it and speak on it every now and then. It moves no data and keeps nothing that the
clusters do not know: when it dies, they train on, and tell the next one at the same address what it has to know. It
needs no torch.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import ipaddress
import json
import logging
import socket
import threading
import time
import uuid
from collections.abc import Callable

from moe_fragment.coordination.membership_state import CALL_AGAIN_S, Caller, Question, Roll, Visit
from moe_fragment.coordination.object_store import Office
from moe_fragment.coordination.protocol import HEAD, FleetError, Message, pack, unpack_size, watch_link
from moe_fragment.coordination.secret import StrangerError, fleet_secret, proof
from moe_fragment.units import format_duration

log = logging.getLogger(__name__)

BEATS = 4
"""How often a gateway speaks within a heartbeat time-out."""
_TICK_S = 0.1
_GREETING_S = 10.0
_STRANGERS = 256
"""Connections that have proven nothing yet; more are not taken."""


class Coordinator:
    """Meeting point of one fleet; its secret is the environment's.

    Args:
        clusters: how many the fleet has.
        host: name or address under which the clusters reach this process; it listens there only, unless this machine
            does not know the address.
        port: 0 takes a free one.
        heartbeat_timeout_s: silence after which a cluster is gone.
        join_timeout_s: has no effect: clusters say themselves how long they wait.
        office: takes connections through a store instead; it listens nowhere then.
        now: the time in seconds, which stands still while nobody can be heard.

    Raises:
        FleetError: the host is unknown, or the port taken.
    """

    def __init__(
        self,
        clusters: int,
        *,
        host: str = "localhost",
        port: int = 0,
        heartbeat_timeout_s: float = 5.0,
        join_timeout_s: float = 60.0,
        office: Office | None = None,
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self._heartbeat_s, self._now, self._office = heartbeat_timeout_s, now, office
        self._secret = fleet_secret()
        self._greeting_s, call_again_s = _GREETING_S, CALL_AGAIN_S
        if office is None:
            self._listener = listen(host, port)
            self.address = f"{host}:{self._listener.getsockname()[1]}"
        else:
            self.address = office.address
            self._greeting_s, call_again_s = heartbeat_timeout_s, heartbeat_timeout_s / 2
        self._fleet = uuid.uuid4().hex
        self._roll = Roll(clusters, now, call_again_s)
        self._strangers = 0
        self._open: set[asyncio.StreamWriter] = set()
        self._conversations: set[asyncio.Task[None]] = set()
        self._doors: frozenset[str] = frozenset()
        self._loop = asyncio.new_event_loop()
        self._ended = asyncio.Event()
        self._thread = threading.Thread(
            target=self._loop.run_until_complete, args=(self._serve(),), name="coordinator", daemon=True
        )
        self._thread.start()
        if office is not None:
            threading.Thread(target=self._take_calls, args=(office,), name="calls", daemon=True).start()

    @property
    def doors(self) -> frozenset[str]:
        """Of the gateways that were here a moment ago."""
        return self._doors

    def take(self, connection: socket.socket) -> None:
        """Serve a connection that somebody has made; any thread may call it."""

        def serve() -> None:
            conversation = self._loop.create_task(self._converse(connection))
            self._conversations.add(conversation)
            conversation.add_done_callback(self._conversations.discard)

        try:
            self._loop.call_soon_threadsafe(serve)
        except RuntimeError:  # it has closed
            connection.close()

    def _take_calls(self, office: Office) -> None:
        with contextlib.suppress(OSError):  # the office is closed
            while True:
                self.take(office.accept())

    async def _converse(self, connection: socket.socket) -> None:
        await self._welcome(*await asyncio.open_connection(sock=connection))

    def stop(self) -> None:
        """Tell all clusters, those that come later too, to save where they are and end."""
        self._loop.call_soon_threadsafe(self._roll.stop)

    def close(self) -> None:
        """Stop listening and hang up."""
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._ended.set)
            self._thread.join()
            self._loop.close()

    async def _serve(self) -> None:
        server = None
        if self._office is None:
            server = await asyncio.start_server(self._welcome, sock=self._listener)
        watch = asyncio.create_task(self._watch())
        await self._ended.wait()
        if server is not None:
            server.close()
        watch.cancel()
        conversations = asyncio.all_tasks() - {watch, asyncio.current_task()}
        for writer in list(self._open):
            writer.transport.abort()  # which ends its conversation
        await asyncio.gather(watch, *conversations, return_exceptions=True)

    async def _watch(self) -> None:
        """Answers questions whose time has come, and hangs up on gateways that have fallen silent."""
        clock = self._loop.time
        looked_at = clock()
        while True:
            await asyncio.sleep(_TICK_S)
            if clock() - looked_at > self._heartbeat_s / 2:
                self._roll.forgive()
            looked_at = clock()
            for caller in self._roll.silent(self._heartbeat_s):
                limit_s = caller.silence_limit_s(self._heartbeat_s)
                why = f"rank {caller.rail} was silent for {format_duration(limit_s)}"
                self._roll.lose(caller, why, for_good=True)
                self._roll.tell_others(caller.cluster, {"gone": caller.cluster, "why": why})
                caller.tell({"refused": f"cluster {caller.cluster} was given up: {why}"})
            self._roll.settle()
            self._doors = self._roll.doors

    async def _welcome(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """A connection, from its first byte to its last."""
        self._open.add(writer)
        caller = None
        why, for_good = "its connection closed", False
        try:
            watch_link(writer.get_extra_info("socket"), self._heartbeat_s)
            caller = await self._admit(reader, writer)
            while caller is not None:
                message = await _receive(reader)
                caller.heard_at_s = self._now()
                if "ask" in message:
                    self._answer(caller, message)
                elif "leave" in message:
                    why, for_good = "it has left", True
                    break
                else:
                    self._heartbeat(caller, message)
        except (OSError, EOFError, ValueError, KeyError, TypeError) as error:
            if isinstance(error, StrangerError):
                log.warning("a connection from %s was refused: %s", _peer(writer), error)
        finally:
            if caller is not None:
                self._roll.lose(caller, why, for_good=for_good)
            self._open.discard(writer)
            with contextlib.suppress(OSError):
                writer.close()

    def _heartbeat(self, caller: Caller, message: Message) -> None:
        caller.is_loading = "loading" in message
        if "progress" in message:
            self._roll.record_progress(caller)
        caller.tell({"progress": True} if caller.has_peer_progress else {})
        caller.has_peer_progress = False

    def _answer(self, caller: Caller, message: Message) -> None:
        """A question: what others say on a topic, or who takes part from now on."""
        timeout_s = float(message["timeout_s"])
        question = Question(caller, int(message["ask"]), self._now() + timeout_s, timeout_s)
        if "topic" in message:
            self._roll.ask(
                question,
                str(message["topic"]),
                message["value"],
                list(map(str, message["among"])),
                kept=bool(message["kept"]),
                least=int(message["least"]),
                spares=list(map(str, message["spares"])),
            )
            return
        self._roll.visit(
            Visit(
                message["value"],
                question,
                joins=bool(message["joins"]),
                welcomes=bool(message["welcomes"]),
                least=int(message["least"]),
                misses=frozenset(map(str, message["misses"])),
                gives_up=bool(message["gives_up"]),
            )
        )

    async def _admit(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> Caller | None:
        """Who is calling, once that is proven; None if it is told to go, or has only asked."""
        if self._strangers >= _STRANGERS:
            return None
        self._strangers += 1
        try:
            hello = await asyncio.wait_for(self._introduced(reader, writer), self._greeting_s)
        except TimeoutError:
            return None
        finally:
            self._strangers -= 1

        def tell(message: Message) -> None:
            writer.write(pack(message))

        if not hello:  # no gateway, but somebody who wants to know whether to send one
            tell({"trains": self._roll.trains, "time_s": time.time()})
            return None
        caller = Caller(
            str(hello["cluster"]), int(hello["rail"]), str(hello["life"]), str(hello["door"]), tell
        )
        if await self._is_taken(caller):
            tell(
                {
                    "refused": f"cluster {caller.cluster} has joined this fleet already: another launcher runs it too"
                }
            )
            return None
        if not self._roll.meetings:
            self._fleet = str(hello["fleet"]) or self._fleet  # as an earlier coordinator called it
        self._roll.enter(
            caller,
            rails=int(hello["rails"]),
            meetings=int(hello["meetings"]),
            members=list(map(str, hello["members"])),
        )
        for topic, value, among, kept in hello["said"]:
            self._roll.remind(caller.cluster, topic, value, among, kept=kept)
        late, stops = self._roll.comes_late(caller.cluster), self._roll.stops
        tell({"fleet": self._fleet, "late": late, "stops": stops, "heartbeat_s": self._heartbeat_s})
        return caller

    async def _introduced(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> Message:
        """The first message of somebody who knows the secret.

        Raises:
            StrangerError: it does not.
        """
        conversation = proof(self._secret, connecting=False)
        step = next(conversation)
        with contextlib.suppress(StopIteration):
            while True:
                if isinstance(step, bytes):
                    writer.write(step)
                    step = next(conversation)
                else:
                    step = conversation.send(await reader.readexactly(step))
        return await _receive(reader)

    async def _is_taken(self, caller: Caller) -> bool:
        """Whether another life of the cluster goes on; one that only seems to is soon given up."""
        asked_at_s = self._now()
        while (holder := self._roll.holder(caller.cluster, caller.life)) is not None:
            if holder.heard_at_s > asked_at_s:
                return True
            holder.is_loading = False  # the new attempt only waits for the regular time-out
            await asyncio.sleep(_TICK_S)
        return False


async def _receive(reader: asyncio.StreamReader) -> Message:
    size = unpack_size(await reader.readexactly(HEAD.size))
    message = json.loads(await reader.readexactly(size))
    if not isinstance(message, dict):
        raise ValueError("a message is an object")
    return message


def _peer(writer: asyncio.StreamWriter) -> str:
    return str((writer.get_extra_info("peername") or ("somewhere",))[0])


def listen(host: str, port: int) -> socket.socket:
    """A listening socket at this address of the machine only.

    At all of its addresses if it does not know this one itself, as behind a router, or if only the machine itself takes
    the name for a loopback address, as Debian does with a host's own.

    Raises:
        FleetError: the name is unknown, or the port taken.
    """
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except OSError as error:
        raise FleetError(
            f"the coordinator's host {host} cannot be resolved: {error.strerror or error}"
        ) from None
    family, _, _, _, address = found[0]
    taken = "the coordinator cannot listen on port {port}: {error}"
    if host in (address[0], "localhost") or not ipaddress.ip_address(address[0]).is_loopback:
        try:
            return socket.create_server(address[:2], family=family, backlog=1024)
        except OSError as error:
            if error.errno != errno.EADDRNOTAVAIL:
                raise FleetError(taken.format(port=port, error=error.strerror)) from error
    try:
        return socket.create_server(("", port), backlog=1024)
    except OSError as error:
        raise FleetError(taken.format(port=port, error=error.strerror)) from error
