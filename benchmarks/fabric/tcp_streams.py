"""What one rail carries over a long way, by the number of its TCP connections.

Two network namespaces, joined by a relay that really delays each packet, while the kernel's token bucket holds the rate
(needs root). Messages of half a second at that rate cross by the fabric's own links. One number of connections is what
`fabric.streams` chooses by itself.
"""

from __future__ import annotations

import argparse
import itertools
import socket
import statistics
import time
from collections.abc import Sequence

from benchmarks import fleet
from benchmarks.fleet import Rank, Wiring, say
from benchmarks.relay import Hop, network
from moe_fragment.planning.cost_model.tcp_streams import streams_between
from moe_fragment.topology import Topology

MBIT_PER_S = 1000
ROUNDS, WARM = 6, 4
"""Messages that count, and before them some in which the windows grow."""
PATIENCE_S = 120.0


def listen(rank: Rank) -> int:
    """The first rank takes connections; returns its port."""
    if rank.place:
        return 0
    rank.keep["door"] = socket.create_server((rank.wiring.address(0), 0), backlog=64)
    return int(rank.keep["door"].getsockname()[1])


def carry(rank: Rank, port: int, streams: int, size_bytes: int) -> float:
    """Median seconds of a message from the second rank to the first, which answers it with an empty one."""
    import torch

    from moe_fragment.fabric.link import Link, move
    from moe_fragment.fabric.wire import Frame

    if rank.place:
        found = []
        for at in range(streams):
            found.append(socket.create_connection((rank.wiring.address(0), port)))
            found[-1].sendall(bytes([at]))
    else:
        arrived = [rank.keep["door"].accept()[0] for _ in range(streams)]
        found = sorted(arrived, key=lambda each: each.recv(1))
    for each in found:
        each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    link = Link(found[0], "the other", beside=found[1:])
    body, nothing = torch.zeros(size_bytes, dtype=torch.uint8), torch.empty(0, dtype=torch.uint8)
    took = []
    for number in range(WARM + ROUNDS):
        began = time.monotonic()
        for sends in (True, False) if rank.place else (False, True):
            if sends:
                data = body if rank.place else nothing
                link.put(Frame(0, number, 0, data.numel()), data)
                move([link], [], PATIENCE_S, lambda *_: None)
            else:
                move([], [link], PATIENCE_S, lambda *_: None)
        took.append(time.monotonic() - began)
    link.close()
    return statistics.median(took[WARM:])


def measure(rtt_ms: float, numbers: Sequence[int], mbit_per_s: float) -> dict[int, float]:
    """Part of the link's rate that each number of connections reaches."""
    hop = Hop(mbit_per_s * 1e6 / 8, rtt_ms / 2e3)
    hops = dict.fromkeys(itertools.permutations(range(2), 2), hop)
    size = round(hop.bytes_per_s / 2)
    found = {}
    with (
        network(2, hops, buckets=True) as joined,
        fleet.start(Wiring(sizes=(1, 1), network=joined)) as (group,),
    ):
        port = group.run(listen)[0]
        for streams in numbers:
            # The last of a message is under way for half a round trip, and so is the answer.
            seconds = group.run(carry, port, streams, size)[1] - rtt_ms / 1e3
            found[streams] = size / seconds / hop.bytes_per_s
    return found


def chosen(rtt_ms: float, mbit_per_s: float) -> int:
    """By `fabric.streams`, for one rail."""
    link = {"between": ["a", "b"], "bandwidth": f"{mbit_per_s:g} Mbit/s", "rtt": f"{rtt_ms:g} ms"}
    clusters = [{"name": name, "processes": 1} for name in "ab"]
    return streams_between(Topology.from_dict({"clusters": clusters, "links": [link]}), "a", "b", 1)


def main(words: Sequence[str] | None = None) -> None:
    """Print a table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rtt", type=float, nargs="+", default=[10, 80, 200], metavar="MS")
    parser.add_argument("--streams", type=int, nargs="+", default=[1, 2, 4, 8, 16])
    parser.add_argument(
        "--rate", type=float, default=MBIT_PER_S, metavar="MBIT", help="of the link, per second"
    )
    options = parser.parse_args(words)
    head = [f"{streams}" for streams in options.streams]
    table = [f"| round trip | {' | '.join(head)} | chosen |", f"|{'---|' * (len(head) + 2)}"]
    for rtt_ms in options.rtt:
        own = chosen(rtt_ms, options.rate)
        numbers = sorted({*options.streams, own})
        found = measure(rtt_ms, numbers, options.rate)
        cells = [f"{found[streams]:.2f}" for streams in options.streams]
        table.append(f"| {rtt_ms:g} ms | {' | '.join(cells)} | **{found[own]:.2f}** with {own} |")
        say(table[-1])
    print("\n".join(table))


if __name__ == "__main__":
    main()
