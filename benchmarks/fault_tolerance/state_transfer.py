"""CPU time, memory and traffic of each gateway that restores a cluster's DiLoCo checkpoint from a peer.

Two clusters with one or two rails transfer a synthetic checkpoint over loopback. Time is also given relative to one
BLAKE2b pass over the checkpoint, which the format requires of the receiver.
"""

from __future__ import annotations

import shutil
import tempfile
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import torch

from benchmarks import fleet
from moe_fragment.checkpoint.format import Checkpoint, Manifest, save
from moe_fragment.checkpoint.rank_file import hash_file
from moe_fragment.fault_tolerance.checkpoint_transport import Inbox, serialize_checkpoint
from moe_fragment.fault_tolerance.rail_transfer import transfer
from moe_fragment.placement import Placement

KINDS = ("weight", "exp_avg", "exp_avg_sq", "outer_weight", "outer_velocity")
_TENSOR_ELEMENTS = 2_000_000
COLUMNS = {
    "parameters, M": "{millions}",
    "rails": "{rails}",
    "bytes per parameter and rail": "{bytes:.2f}",
    "sender, ns per parameter": "{sender_ns:.1f}",
    "receiver, ns per parameter": "{receiver_ns:.1f}",
    "receiver / hash pass": "{relative:.2f}",
    "extra memory, MB": "{memory_mb:.0f}",
}


def write_source(run: Path, sizes: Mapping[str, int]) -> Path:
    """Write a checkpoint of step 1 with random DiLoCo state for parameters of the given sizes."""
    manifest = Manifest(
        step=1,
        cluster="ada",
        consumed=0,
        data="",
        placement=Placement(clusters=("ada",), num_experts=1, layers={0: ((0,),)}),
        model={},
        sizes={**sizes},
        steps={},
        shapes={},
        sync={},
    )
    values = {kind: torch.rand(max(sizes.values())) for kind in KINDS}
    tensors = {f"{kind}|{name}|0": values[kind][-size:] for kind in KINDS for name, size in sizes.items()}
    return save(run, manifest, tensors, rank=0, gather=lambda value: [value], keep=None)


def move(rank: fleet.Rank, source: Path, target: Path) -> tuple[float, int, int]:
    """Transfer `source` to the second cluster. Return this rank's CPU seconds, extra memory and bytes sent."""
    fabric, checkpoint = rank.fabric, Checkpoint(source)
    assert fabric is not None

    def serialize(share: tuple[int, int]) -> Iterator[torch.Tensor]:
        return serialize_checkpoint(checkpoint, [*checkpoint.manifest.sizes], buffers=True, share=share)

    with fabric.commit_scope(1):
        fleet.forget_peak()
        began_s, held = time.process_time(), fleet.held_bytes()
        if error := transfer(fabric, 0, 1, serialize, Inbox(target, "ada", rank.local_rank), 600.0):
            raise RuntimeError(error)
    sent = sum(count.sent for count in fabric.meter.drain().values())
    return time.process_time() - began_s, fleet.peak_bytes() - held, sent


def measure(home: Path, millions: int, groups: list[fleet.Group]) -> Iterator[dict[str, Any]]:
    """Yield the costs of the busiest gateway, for each group of processes."""
    count = millions * 10**6
    starts = range(0, count, _TENSOR_ELEMENTS)
    source = write_source(home, {str(start): min(_TENSOR_ELEMENTS, count - start) for start in starts})
    began_s = time.process_time()
    hash_file(next(source.glob("*.safetensors")))
    hash_s = time.process_time() - began_s
    for group in groups:
        seconds, memory, sent = zip(*group.run(move, source, home / "received"), strict=True)
        shutil.rmtree(home / "received")
        rails = len(seconds) // 2
        yield {
            "millions": millions,
            "rails": rails,
            "bytes": max(sent) / count,
            "sender_ns": max(seconds[:rails]) / count * 1e9,
            "receiver_ns": max(seconds[rails:]) / count * 1e9,
            "relative": max(seconds[rails:]) / hash_s,
            "memory_mb": max(memory) / 1e6,
        }


def main() -> None:
    parser = fleet.command_line("state_transfer", __doc__)
    parser.add_argument("--millions", type=int, nargs="+", default=[20, 200], help="parameter counts")
    options = parser.parse_args()
    rows: list[dict[str, Any]] = []
    with fleet.start(fleet.Wiring(sizes=(1, 1)), fleet.Wiring(sizes=(2, 2))) as groups:
        for millions in options.millions:
            with tempfile.TemporaryDirectory(prefix="state-transfer-") as home:
                rows += measure(Path(home), millions, groups)
    fleet.answer("state_transfer", {"transfers": rows}, fleet.table(COLUMNS, rows), as_json=options.json)


if __name__ == "__main__":
    main()
