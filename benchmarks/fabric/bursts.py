"""Time token dispatches that alternate with pauses, over a really delayed link (needs root).

Training sends bursts, and computes in between. After a pause of about 0.2 s, Linux shrinks a connection's congestion
window, unless `net.ipv4.tcp_slow_start_after_idle` is 0 or the congestion control is BBR. The settings change only in
this benchmark's own network namespaces.

Two clusters send each other int8 tokens with TLS, on the default number of connections. Utilization is the bytes over
the link's rate, divided by the time from the sender's packed buffer to the receiver's, less one latency.
"""

from __future__ import annotations

import itertools
import statistics
import subprocess
import time
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks import fleet
from benchmarks.fleet import Rank, Wiring, say
from benchmarks.relay import INTERFACE, Hop, Network, inside, network

WIDTH = 768
"""The latent width of the 60B recipe's narrowest design."""
WARM_UP_BURSTS = 6
BURSTS = 7
COLUMNS = {
    "congestion control": "{algorithm}",
    "slow start after idle": "{restarts:d}",
    "pause, s": "{pause_s:g}",
    "quantize, ms": "{encode_ms:.0f}",
    "transfer, ms": "{transfer_ms:.0f}",
    "dequantize, ms": "{decode_ms:.0f}",
    "utilization": "{utilization:.2f}",
}


class Stamps(NamedTuple):
    """When a cluster passed the stages of one dispatch."""

    began_s: float
    encoded_s: float
    received_s: float
    decoded_s: float


def configure_tcp(joined: Network, algorithm: str, *, restarts: bool) -> None:
    """Set the congestion control and the restart after idle periods for the new connections in each namespace."""
    for namespace, address in itertools.product(joined.namespaces, joined.addresses):
        route = ["route", "replace", address, "dev", INTERFACE, "congctl", algorithm]
        subprocess.run(["ip", "-n", namespace, *route], check=True)
    for namespace in joined.namespaces:
        with inside(namespace):
            Path("/proc/sys/net/ipv4/tcp_slow_start_after_idle").write_text(str(int(restarts)))


def time_bursts(rank: Rank, size_bytes: int, pause_s: float) -> list[Stamps]:
    """Return the times of each dispatch after the warm-up."""
    import torch

    from moe_fragment.codecs import VectorLayout
    from moe_fragment.settings.dispatch_quantization import DISPATCH_FORMATS

    fabric = rank.fabric
    assert fabric is not None
    layout = VectorLayout(DISPATCH_FORMATS["int8"].copied, WIDTH, torch.float32)
    rows = torch.randn(size_bytes // layout.row_bytes, WIDTH)
    sent_C = [0 if cluster == rank.cluster else len(rows) for cluster in range(2)]
    stamps = []
    for burst in range(WARM_UP_BURSTS + BURSTS):
        step = next(rank.keep.setdefault("steps", itertools.count()))
        with fabric.commit_scope(step) as scope:
            time.sleep(pause_s if burst >= WARM_UP_BURSTS else 0)
            began_s = time.monotonic()
            packed = layout.start(rows)
            encoded_s = time.monotonic()
            _, received = fabric.open_route(packed, sent_C).wait()
            received_s = time.monotonic()
            layout.unpack(received, rows.device)
            stamps.append(Stamps(began_s, encoded_s, received_s, time.monotonic()))
            scope.vote()
    return stamps[WARM_UP_BURSTS:]


def median_times(first: list[Stamps], second: list[Stamps]) -> dict[str, float]:
    """Return the milliseconds of each stage, over both directions. The two clusters share a clock."""
    directions = [*zip(first, second, strict=True), *zip(second, first, strict=True)]
    seconds = {
        "encode_ms": [sender.encoded_s - sender.began_s for sender, _ in directions],
        "transfer_ms": [receiver.received_s - sender.encoded_s for sender, receiver in directions],
        "decode_ms": [receiver.decoded_s - receiver.received_s for _, receiver in directions],
    }
    return {name: 1e3 * statistics.median(values) for name, values in seconds.items()}


def measure(
    hop: Hop, burst_s: float, pauses_s: list[float], algorithm: str, restarts: bool
) -> list[dict[str, Any]]:
    """Return a row for each pause."""
    rows = []
    link = {"bandwidth": f"{8e-6 * hop.bytes_per_s:g} Mbit/s", "rtt": f"{2e3 * hop.one_way_s:g} ms"}
    with network(2, dict.fromkeys([(0, 1), (1, 0)], hop), buckets=True) as joined:
        configure_tcp(joined, algorithm, restarts=restarts)
        with fleet.start(Wiring(sizes=(1, 1), network=joined, **link)) as (group,):
            for pause_s in pauses_s:
                times = median_times(*group.run(time_bursts, round(burst_s * hop.bytes_per_s), pause_s))
                utilization = burst_s / (times["transfer_ms"] / 1e3 - hop.one_way_s)
                settings = {"algorithm": algorithm, "restarts": restarts, "pause_s": pause_s}
                rows.append(settings | times | {"utilization": utilization})
                say(str(rows[-1]))
    return rows


def main() -> None:
    parser = fleet.command_line("bursts", __doc__)
    parser.add_argument(
        "--rate", type=float, default=400, metavar="MBIT", help="the link's bandwidth in Mbit/s"
    )
    parser.add_argument("--rtt", type=float, default=30, metavar="MS")
    parser.add_argument(
        "--burst", type=float, default=0.1, metavar="S", help="the size of a burst, at that rate"
    )
    parser.add_argument("--pauses", type=float, nargs="+", default=[0.05, 0.5, 2.0], metavar="S")
    parser.add_argument("--algorithms", nargs="+", default=["cubic", "bbr"], metavar="NAME")
    options = parser.parse_args()
    hop = Hop(options.rate * 1e6 / 8, options.rtt / 2e3)
    rows = [
        row
        for algorithm, restarts in itertools.product(options.algorithms, (True, False))
        for row in measure(hop, options.burst, options.pauses, algorithm, restarts)
    ]
    fleet.answer("bursts", {"rows": rows}, fleet.table(COLUMNS, rows), as_json=options.json)


if __name__ == "__main__":
    main()
