"""Compare the CPU time of an fp32 all-reduce between two clusters with that of gloo, on loopback.

A rank sends and receives as many bytes as the vector has. Its CPU time includes all its threads, and the kernel's TCP
stack's share. The cipher's own time is that of AES-256-GCM, encrypting and decrypting those bytes in the
cache. The variants alternate, and each figure is a median.
"""

from __future__ import annotations

import os
import statistics
import time
from collections.abc import Callable
from dataclasses import replace

from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from benchmarks import fleet
from benchmarks.fleet import Rank, Wiring
from moe_fragment.coordination.tls import OFF
from moe_fragment.coordination.tls_socket import TLS

VECTOR_BYTES = 256 << 20
LINK_BYTES_PER_S = 25e9 / 8
_CIPHER_BUFFER_BYTES = 1 << 18
COLUMNS = {
    "all-reduce": "{name}",
    "CPU seconds per GB": "{s_per_gb:.2f}",
    "against gloo": "{ratio:.2f}",
    "cores for 25 Gbit/s in both directions": "{cores:.1f}",
}


def time_all_reduce(rank: Rank) -> float:
    """Return this process's CPU seconds for one all-reduce."""
    import torch
    import torch.distributed as dist

    from moe_fragment.fabric.collectives import all_reduce

    if "vector" not in rank.keep:
        rank.keep.update(
            vector=torch.zeros(VECTOR_BYTES // 4),
            inbox=torch.zeros(VECTOR_BYTES // 2, dtype=torch.uint8),
            step=0,
        )
    vector = rank.keep["vector"]
    began_s = time.process_time()
    if (fabric := rank.fabric) is None:
        dist.all_reduce(vector)
    else:
        with fabric.commit_scope(rank.keep["step"]) as scope:
            # Training reuses its receive buffer too.
            fabric.collective(
                all_reduce, vector, "trunk", fabric.all_clusters, lambda _: rank.keep["inbox"]
            ).wait()
            scope.vote()
        rank.keep["step"] += 1
    return time.process_time() - began_s


def time_cipher(_rank: Rank) -> float:
    """Return the CPU seconds to encrypt and decrypt the vector's bytes, which stay in the cache."""
    cipher = Cipher(algorithms.AES(os.urandom(32)), modes.GCM(os.urandom(12)))
    source = bytes(_CIPHER_BUFFER_BYTES)
    target = bytearray(_CIPHER_BUFFER_BYTES + 16)
    began_s = time.process_time()
    for context in (cipher.encryptor(), cipher.decryptor()):
        for _ in range(VECTOR_BYTES // _CIPHER_BUFFER_BYTES):
            context.update_into(source, target)
    return time.process_time() - began_s


def main() -> None:
    parser = fleet.command_line("all_reduce", __doc__)
    parser.add_argument("--repeats", type=int, default=15, help="measurements of each variant")
    options = parser.parse_args()
    pair = Wiring(sizes=(1, 1))
    wirings = (replace(pair, fabric=False), pair, replace(pair, environment={TLS: OFF}))
    with fleet.start(*wirings) as (gloo, encrypted, plain):
        variants: dict[str, Callable[[], list[float]]] = {
            "gloo": lambda: gloo.run(time_all_reduce),
            "without TLS": lambda: plain.run(time_all_reduce),
            "with TLS": lambda: encrypted.run(time_all_reduce),
            "the cipher alone": lambda: gloo.run(time_cipher),
        }
        repeats = [[statistics.mean(run()) for run in variants.values()] for _ in range(1 + options.repeats)]
    seconds = dict(zip(variants, map(statistics.median, zip(*repeats[1:], strict=True)), strict=True))
    seconds["with TLS, less the cipher"] = seconds["with TLS"] - seconds["the cipher alone"]
    rows = [
        {
            "name": name,
            "s_per_gb": 1e9 * took_s / VECTOR_BYTES,
            "ratio": took_s / seconds["gloo"],
            "cores": took_s / VECTOR_BYTES * LINK_BYTES_PER_S,
        }
        for name, took_s in seconds.items()
    ]
    fleet.answer("all_reduce", {"rows": rows}, fleet.table(COLUMNS, rows), as_json=options.json)


if __name__ == "__main__":
    main()
