"""An object store and connections that fail as their machines' faults say."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

from moe_fragment.coordination.election_log import Requests
from moe_fragment.coordination.object_store.outage_clock import OutageClock
from tests.simulation.scheduler import HEARTBEAT_S, Machine, Process, Scheduler, Task

CLOSED = None
"""The message with which a channel ends."""
INBOX = "inbox"
"""The request with which a process looks for messages."""
_POLL_S = 0.1
_RETRY_S = 2.0
_LISTING_LAG_S = 0.9 * HEARTBEAT_S


class Store:
    """The objects of the election log, with the methods of `StoreClient` that it uses."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._objects: dict[str, tuple[bytes, float]] = {}

    def names(self, folder: str, lag_s: float = 0.0) -> list[str]:
        newest_s = self._scheduler.now_s - lag_s
        return [name[len(folder) + 1 :] for name, (_, time_s) in self._objects.items() if time_s <= newest_s]

    def read(self, name: str) -> bytes | None:
        return self._objects[name][0] if name in self._objects else None

    def write(self, name: str, content: bytes) -> None:
        self._objects[name] = (content, self._scheduler.now_s)

    def create(self, name: str, content: bytes) -> bool:
        return self._objects.setdefault(name, (content, self._scheduler.now_s))[0] == content

    def remove(self, names: list[str]) -> None:
        for name in names:
            self._objects.pop(name, None)


class Host(Process):
    """A process with network access. With `uses_store`, its connections lead through the object store."""

    def __init__(self, scheduler: Scheduler, machine: Machine, *, uses_store: bool) -> None:
        super().__init__(scheduler, machine)
        self.uses_store = uses_store
        self.is_coordinator = False
        self.clock = OutageClock(scheduler.now)
        self.channels: list[Channel] = []

    def exit(self, *, closes_connections: bool) -> None:
        """End the process. Through a store, or if the machine has vanished, its peers notice only the silence."""
        self.is_alive = False
        for channel in self.channels if closes_connections else ():
            channel.send(CLOSED)

    def try_store(self, request: object, *, is_write: bool) -> bool:
        """Return whether the store serves a request now, and report the outcome to the product's clock."""
        machine = self.machine
        now_s = self.scheduler.now_s
        if now_s >= (machine.no_writes_until_s if is_write else machine.no_reads_until_s):
            self.clock.record_end(request)
            return True
        if now_s >= machine.hangs_until_s:
            self.clock.record_failure(request, now_s)
        if now_s >= machine.no_reads_until_s:  # the process keeps polling its inbox
            self.after(_POLL_S, self.clock.record_end, INBOX)
        return False

    def call_store[T](self, action: Callable[[], T], *, is_write: bool) -> Task[T]:
        """Retry a request until it succeeds."""
        scheduler = self.scheduler
        yield 0.3 * scheduler.rng.random()
        is_delayed = False
        while not self.try_store(action, is_write=is_write):
            if is_write and not is_delayed and scheduler.now_s < self.machine.hangs_until_s:
                is_delayed = True  # this try lands too, even if the process is dead by then
                self._land_later(action)
            yield _RETRY_S
        return action()

    def _land_later(self, action: Callable[[], Any]) -> None:
        self.scheduler.outside.after(6 * HEARTBEAT_S * self.scheduler.rng.random(), action)

    def run_requests[T](self, store: Store, requests: Requests[T]) -> Task[T]:
        """Serve one of the generators of the election log."""
        result = None
        while True:
            try:
                method, arguments = requests.send(result)
            except StopIteration as end:
                return end.value
            if method == "names" and self.scheduler.now_s < self.machine.stale_until_s:
                arguments = (*arguments, _LISTING_LAG_S)
            result = yield from self.call_store(
                lambda method=method, arguments=arguments: getattr(store, method)(*arguments),
                is_write=method not in ("names", "read"),
            )


class Channel:
    """One direction of a connection. Messages arrive in order, and wait out the faults of both ends."""

    def __init__(self, sender: Host, receiver: Host, on_message: Callable[[Any], None]) -> None:
        self._sender = sender
        self._receiver = receiver
        self._on_message = on_message
        self._is_local = sender is receiver
        self._unsent: deque[Any] = deque()
        self._unread: deque[Any] = deque()
        self._is_closed = False
        sender.channels.append(self)

    def send(self, message: Any) -> None:
        if self._is_closed:
            return
        self._is_closed = message is CLOSED
        self._unsent.append(message)
        if len(self._unsent) == 1:
            self._write()

    def _write(self) -> None:
        sender = self._sender
        if not self._is_local and not self._can_write():
            sender.after(_RETRY_S, self._write)
            return
        if not self._unread:
            self._receiver.after(0.0 if self._is_local else 0.5 * sender.scheduler.rng.random(), self._read)
        self._unread += self._unsent
        self._unsent.clear()

    def _can_write(self) -> bool:
        sender = self._sender
        if sender.uses_store:
            return sender.try_store(self, is_write=True)
        now_s = sender.scheduler.now_s
        ours = sender.machine
        theirs = self._receiver.machine
        if sender.is_coordinator or self._receiver.is_coordinator:
            return now_s >= max(ours.no_coordinator_until_s, theirs.no_coordinator_until_s)
        return ours.side * (now_s < ours.split_until_s) == theirs.side * (now_s < theirs.split_until_s)

    def _read(self) -> None:
        receiver = self._receiver
        if receiver.uses_store and not self._is_local and not receiver.try_store(self, is_write=False):
            receiver.after(_RETRY_S, self._read)
            return
        messages = self._unread
        self._unread = deque()
        for message in messages:
            self._on_message(message)
