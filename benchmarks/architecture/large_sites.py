"""Predict what few latent layers gain for a model of 30B parameters on large sites. Nothing is trained."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from benchmarks import fleet
from benchmarks.planning.dispatch_bytes import dispatch_bytes
from moe_fragment.planning.design.architecture import Design
from moe_fragment.units import parse_rate
from moe_fragment.viz.data.design import DESIGNED, PLAIN, Sites, plan_designs

DESIGN = replace(Design.of_size(30e9), sparse_step=6, latent_size=512)
FLEETS = ((2, 64, "100 Gbit/s"), (4, 64, "100 Gbit/s"), (4, 8, "10 Gbit/s"), (4, 8, "1 Gbit/s"))
"""The number of sites, their H100s and the bandwidth of each link."""
RTT_S = 0.03
COLUMNS = {
    "Sites": "{sites} x {gpus} H100, {bandwidth}",
    "kB per token, plain": "{plain_kb:,.0f}",
    "kB per token, latent": "{latent_kb:,.0f}",
    "Plain dispatch, s": "{plain_s:.1f}",
    "Latent dispatch, s": "{latent_s:.1f}",
    "Pipeline, s": "{pipeline_s:.1f}",
    "Replicated, s": "{replicated_s:.1f}{smaller}",
}


def predictions() -> list[dict[str, Any]]:
    """Return a row for each fleet."""
    rows = []
    for count, gpus, bandwidth in FLEETS:
        plans = plan_designs(
            DESIGN, Sites(count=count, gpus=gpus, bytes_per_s=parse_rate(bandwidth), rtt_s=RTT_S)
        )
        row: dict[str, Any] = {"sites": count, "gpus": gpus, "bandwidth": bandwidth}
        for key, name in {
            "plain": PLAIN,
            "latent": DESIGNED,
            "pipeline": "pipeline",
            "replicated": "replicated",
        }.items():
            row[f"{key}_s"] = plans[name].row.prediction.step_s
            row[f"{key}_kb"] = (
                dispatch_bytes(plans[name].design.shape, clusters=count, quantization="int8") / 1e3
            )
        share = plans["replicated"].design.expansion / DESIGN.expansion
        rows.append(row | {"smaller": "" if share == 1 else f" (1/{1 / share:.0f} of the experts)"})
    return rows


def main() -> None:
    options = fleet.command_line("large_sites", __doc__).parse_args()
    rows = predictions()
    fleet.answer("large_sites", {"rows": rows}, fleet.table(COLUMNS, rows), as_json=options.json)


if __name__ == "__main__":
    main()
