"""Measures the CPU time of planning a restore, for 8 to 64 clusters and 48 layers of 128 pinned experts.

Each cluster has three checkpoints on its disk, the same three in the bucket, and its neighbor's backup. In the case
`same`, all clusters resume with their placement. In the case `changed`, one cluster has been absent for two saves, and
all experts are divided anew among the others. Listing the storage is not included.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Sequence
from dataclasses import replace

from benchmarks.fleet import answer, command_line, table
from moe_fragment.catalog.assignment import Fleet
from moe_fragment.catalog.identity import Identity, Start
from moe_fragment.catalog.parts import Parts
from moe_fragment.catalog.pieces import Catalog, Kind, Listing, Piece
from moe_fragment.catalog.restore import plan_restore

LAYERS = 48
EXPERTS = 128
STEPS = (100, 200, 300)
IDENTITY = Identity(run="run", history=(Start("start", 0),), number=1)


def place(clusters: Sequence[str]) -> dict[str, Parts]:
    """Deal out each layer's experts in turn."""
    held = dict.fromkeys(clusters, 0)
    for part in range(LAYERS * EXPERTS):
        held[clusters[part % EXPERTS % len(clusters)]] |= 1 << part
    return held


def build_catalog(clusters: tuple[str, ...], lost: tuple[str, ...]) -> Catalog:
    """Return the catalog of a run whose `lost` clusters have taken part only in the first save."""
    held = place(clusters)
    model = sum(held.values())

    def checkpoint(name: str, step: int) -> Piece:
        absent = lost if step > STEPS[0] else ()
        return Piece(
            cluster=name,
            step=step,
            identity=IDENTITY,
            clusters=clusters,
            absent=absent,
            layout="same",
            parts=held[name],
            trained=model - sum(held[other] for other in absent),
            model=model,
            kind=Kind.DISK,
            host=name,
            path=f"step-{step}",
        )

    saved = {
        name: [checkpoint(name, step) for step in (STEPS[:1] if name in lost else STEPS)] for name in clusters
    }
    listings = []
    for index, name in enumerate(clusters):
        uploads = tuple(replace(piece, kind=Kind.BUCKET, host="") for piece in saved[name])
        listings.append(Listing(cluster=name, location="bucket", in_bucket=True, pieces=uploads))
        if name not in lost:
            backup = replace(saved[clusters[index - 1]][-1], kind=Kind.BACKUP, host=name)
            listings.append(Listing(cluster=name, location=name, pieces=(*saved[name], backup)))
    return Catalog(tuple(listings), frozenset(clusters) - set(lost))


def measure(size: int, case: str, repeats: int) -> dict[str, object]:
    """Return the median CPU time of planning for all clusters."""
    clusters = tuple(f"cluster{index}" for index in range(size))
    lost = clusters[-1:] if case == "changed" else ()
    catalog = build_catalog(clusters, lost)
    fleet = Fleet(
        clusters=clusters, needs=place([name for name in clusters if name not in lost]), layout=case
    )
    times_s = []
    for _ in range(repeats):
        uncached = replace(catalog)
        started_s = time.process_time()
        plan = plan_restore(uncached, fleet)
        times_s.append(time.process_time() - started_s)
        assert plan.state is not None
        assert plan.state.step == STEPS[-1]
    return {
        "case": case,
        "clusters": size,
        "pieces": len(catalog.pieces),
        "cpu_s": statistics.median(times_s),
    }


def main() -> None:
    parser = command_line("restore_planning", __doc__)
    parser.add_argument("--repeats", type=int, default=51, help="plans per case")
    options = parser.parse_args()
    rows = [measure(size, case, options.repeats) for case in ("same", "changed") for size in (8, 16, 32, 64)]
    columns = {
        "placement": "{case}",
        "clusters": "{clusters}",
        "pieces": "{pieces}",
        "CPU seconds": "{cpu_s:.5f}",
    }
    answer("restore_planning", {"rows": rows}, table(columns, rows), as_json=options.json)


if __name__ == "__main__":
    main()
