"""Host CPU time of hivemind's averager, for `host_cost --hivemind`.

The averager only computes a mean, without a pseudo-gradient or an outer step, and it has no 4-bit format. Its time
includes its DHT and libp2p processes. TLS is off, so that neither library pays for encryption. Its 8-bit
format is omitted, because its rounds fail with the package versions in `constraints.txt`.
"""

from __future__ import annotations

from contextlib import ExitStack

import psutil
import torch
from hivemind.averaging import DecentralizedAverager
from hivemind.compression import Float16Compression
from hivemind.dht import DHT

COMPRESSIONS = {"hivemind, fp16": (Float16Compression, 2)}
"""Each compression's class and bytes per parameter."""
_LOOPBACK_ONLY = {
    "host_maddrs": ["/ip4/127.0.0.1/tcp/0"],
    "use_ipfs": False,
    "use_relay": False,
    "use_auto_relay": False,
    "auto_nat": False,
    "nat_port_map": False,
}
_TIMEOUT_S = 120.0


def _cpu_s() -> float:
    """Return the user and system time of this process and its descendants."""
    this = psutil.Process()
    return sum(sum(process.cpu_times()[:2]) for process in (this, *this.children(recursive=True)))


def measure(setting: str, size: int, rounds: int, peers: int) -> dict[str, float]:
    """Average `size` parameters `rounds` times after a warm-up, and return one peer's mean costs per parameter."""
    compression, payload_bytes = COMPRESSIONS[setting]
    torch.set_num_threads(1)
    updates = torch.randn(peers, size)
    with ExitStack() as stack:
        averagers, addresses = [], None
        for update in updates:
            dht = DHT(addresses, start=True, tls=False, startup_timeout=_TIMEOUT_S, **_LOOPBACK_ONLY)
            stack.callback(dht.shutdown)
            addresses = dht.get_visible_maddrs()
            averager = DecentralizedAverager(
                [update.clone()],
                dht,
                start=True,
                prefix="host_cost",
                target_group_size=peers,
                min_group_size=peers,
                compression=compression(),
                allow_state_sharing=False,
            )
            stack.callback(averager.shutdown)
            averagers.append(averager)
        ends_s = []
        for _ in range(1 + rounds):
            for step in [averager.step(wait=False, timeout=_TIMEOUT_S) for averager in averagers]:
                step.result(_TIMEOUT_S)
            ends_s.append(_cpu_s())
        with averagers[0].get_tensors() as (mean,):
            assert (mean - updates.mean(0)).abs().mean() < 0.05, "the peers did not average"
    return {"payload_bytes": payload_bytes, "cpu_ns": 1e9 * (ends_s[-1] - ends_s[0]) / rounds / peers / size}
