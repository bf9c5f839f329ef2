"""Exchanges that only plans know, against what `launch` runs: is it worth it to train them?

Experts' weights or their outputs may cross between clusters instead of tokens. For fleets that come with the package
and every model of the catalogue, the best plan of each is put beside the best that `launch` can run, tokens in fewer
bits (`experts.rows: half`) included. All figures are predictions.
"""

from __future__ import annotations

import itertools
from typing import Any

from benchmarks import fleet

FLEETS = ("metro", "three-regions", "campus-and-spot")
BATCHES = ((4096, 512), (4096, 4096), (32768, 256))
"""Tokens of a sequence, and sequences of a step."""
MODES = ("weights", "outputs")


def compare(where: Any, model: str, length: int, batch: int) -> dict[str, Any] | None:
    """Useful tokens per second of the best plan by exchange, over those of the best that is launched; None if that is
    none."""
    from moe_fragment.planning import plan
    from moe_fragment.planning.job import Job
    from moe_fragment.schema import FieldError

    rows = []
    for level, exchange in (("exact", ()), ("deep", ("tokens",))):
        job = Job(model=model, sequence_length=length, batch=batch, rows=level)
        try:
            rows += [row for row in plan(job, where, exchange=exchange).rows if not row.too_full]
        except FieldError:  # nothing fits
            continue
    launched = [row for row in rows if not row.obstacles]
    if not launched:
        return None
    best = max(launched, key=lambda row: row.useful_tokens_per_s)
    found = {"launched": f"{best.name}, {best.placement}"}
    for mode in MODES:
        paces = [row.useful_tokens_per_s for row in rows if row.candidate.exchange == mode]
        found[mode] = max(paces, default=0.0) / best.useful_tokens_per_s
    return found


def main() -> None:
    """Command line."""
    parser = fleet.command_line(
        "exchanges",
        __doc__,
        """  weights    useful tokens per second where experts' weights travel, over those of the best that is launched
  outputs    the same where experts' outputs travel
  launched   the best that is launched""",
    )
    parser.add_argument("topology", nargs="*", default=FLEETS, help=f"shipped ({', '.join(FLEETS)})")
    parser.add_argument("--least", type=float, default=1.0, help="show ratios from here on (1)")
    options = parser.parse_args()

    from moe_fragment.planning.catalogue.models import models
    from moe_fragment.planning.sites import fleet_of, without_arithmetic
    from moe_fragment.shipped import shipped
    from moe_fragment.topology import Topology

    rows = []
    for name in options.topology:
        whole = Topology.load(shipped("topology")[name])
        lacking = without_arithmetic(whole, "bf16", None)
        able = whole.only([cluster for cluster in whole.names if cluster not in lacking])
        where, _ = fleet_of(able, dtype="bf16", streams=None)
        for model, (length, batch) in itertools.product(models(None), BATCHES):
            if found := compare(where, model, length, batch):
                rows.append({"fleet": name, "model": model, "length": length, "batch": batch, **found})
    ahead = [row for row in rows if max(row[mode] for mode in MODES) >= options.least]
    columns = {
        "fleet": "{fleet}",
        "model": "{model}",
        "sequences": "{batch} x {length}",
        "**weights**": "**{weights:.2f}**",
        "**outputs**": "**{outputs:.2f}**",
        "launched": "{launched}",
    }
    text = f"{len(ahead)} of {len(rows)} jobs:\n\n" + fleet.table(columns, ahead)
    fleet.answer("exchanges", {"rows": rows}, text, as_json=options.json)


if __name__ == "__main__":
    main()
