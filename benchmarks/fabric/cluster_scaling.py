"""Measure how step time scales with the number of clusters when training is communication-bound.

The same small model and global batch run on 2, 4 and 8 single-rank clusters, with expert dispatch and a gradient
all-reduce in every step. All clusters share this machine's cores, so the default round-trip time is high enough for
communication to dominate.
"""

from __future__ import annotations

import itertools
import tempfile
from pathlib import Path
from typing import Any

import yaml

from benchmarks import fleet
from moe_fragment.launch import launch
from moe_fragment.observe import RunLog

STEPS, SKIPPED = 14, 4
SIZES = (2, 4, 8)
COLUMNS = {
    "clusters": "{clusters}",
    "step time, s": "{step_s:.2f}",
    "communication wait, s": "{wait_s:.2f}",
    "**relative to 2 clusters**": "**{ratio:.2f}**",
}


def measure(clusters: int, rtt: str, home: Path) -> dict[str, Any]:
    """Train with `clusters` clusters and return the median step time and communication wait."""
    names = [f"c{at}" for at in range(clusters)]
    recipe = yaml.safe_load((fleet.ROOT / "recipes" / "demo.yaml").read_text())
    recipe |= {
        "name": f"clusters-{clusters}",
        "out": str(home),
        "topology": {
            "clusters": [{"name": name, "processes": 1} for name in names],
            "links": [
                {"between": [*pair], "bandwidth": "10 Gbit/s", "rtt": rtt}
                for pair in itertools.combinations(names, 2)
            ],
        },
        "deepspeed": str(fleet.ROOT / "ds_configs" / "zero1-fp32.json"),
    }
    recipe["data"] = {"sequence_length": 128}
    recipe["train"] |= {"steps": STEPS, "eval_every": 0, "checkpoint_every": 0}
    path = home / f"{clusters}.yaml"
    path.write_text(yaml.safe_dump(recipe))
    log = RunLog(launch(path, [], quiet=True)["run_dir"])
    steps = log.steps[log.steps["step"] > SKIPPED]
    return {
        "clusters": clusters,
        "step_s": float(steps["step_s"].median()),
        "wait_s": float(steps["wan_wait_s"].median()),
    }


def main() -> None:
    parser = fleet.command_line("clusters", __doc__)
    parser.add_argument("--rtt", default="100 ms", help="round-trip time between clusters (default: 100 ms)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="clusters-") as home:
        rows = [measure(clusters, options.rtt, Path(home)) for clusters in SIZES]
    for row in rows:
        row["ratio"] = row["step_s"] / rows[0]["step_s"]
    fleet.answer("clusters", {"fleets": rows}, fleet.table(COLUMNS, rows), as_json=options.json)


if __name__ == "__main__":
    main()
