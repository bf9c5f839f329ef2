"""A connection to an agent writes only to that agent."""

import os
import select

import pytest

from moe_fragment.launch.remote.connection import AgentConnection
from moe_fragment.topology import Topology


@pytest.mark.slow
def test_late_heartbeat_does_not_reach_the_next_owner_of_the_descriptor():
    """That can be the coordinator's input, where any line stops the fleet, or a file."""
    reader, writer = os.pipe()
    with AgentConnection(Topology.load("two-local").clusters[0], {}) as connection:
        descriptor = connection._process.stdin.fileno()
    os.dup2(writer, descriptor)
    try:
        connection.send(b"\n")
        assert select.select([reader], [], [], 0)[0] == []
    finally:
        for each in (reader, writer, descriptor):
            os.close(each)


@pytest.mark.slow
def test_every_pipe_is_closed():
    with AgentConnection(Topology.load("two-local").clusters[0], {}) as connection:
        pass
    connection._listener.join()
    process = connection._process
    assert [pipe.closed for pipe in (process.stdin, process.stdout, process.stderr)] == [True] * 3
