"""Sends one question to a fleet's coordinator, over TCP or an object store, without joining the fleet."""

from __future__ import annotations

import contextlib

from moe_fragment.coordination.connect import TcpTransport, Transport
from moe_fragment.coordination.leader_election import LeaderElection
from moe_fragment.coordination.object_store import is_store
from moe_fragment.coordination.protocol import FleetError, Message, MessageSocket
from moe_fragment.coordination.secret import AuthenticationError, authenticate, fleet_secret

_STORE_TIMEOUT_S = 15.0


def ask_coordinator(address: str, question: Message, extra_wait_s: float = 0.0) -> Message | None:
    """Return the reply of the coordinator at `address`, or None if it does not answer.

    `extra_wait_s` is how long the coordinator itself may need to find the answer.
    """
    with contextlib.suppress(OSError, FleetError, AuthenticationError), contextlib.ExitStack() as stack:
        transport: Transport
        if is_store(address):
            election = LeaderElection(address, clusters=0, heartbeat_timeout_s=_STORE_TIMEOUT_S)
            transport = stack.enter_context(contextlib.closing(election))
        else:
            transport = TcpTransport(address)
        connection = stack.enter_context(contextlib.closing(transport.connect(transport.answer_s)))
        authenticate(connection, fleet_secret(), connecting=True)
        channel = stack.enter_context(contextlib.closing(MessageSocket(connection)))
        channel.send(question)
        return channel.receive(transport.answer_s + extra_wait_s)
    return None
