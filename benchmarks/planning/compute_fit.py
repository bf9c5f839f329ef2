"""Fits the three constants of the compute model to published throughputs.

A grid descent from the current values minimizes the squared log error of full plans for the cases in
docs/data/planner/fitted.json.
"""

from __future__ import annotations

import functools
import itertools
import math
from pathlib import Path
from unittest import mock

from moe_fragment.planning import check_file, sites
from moe_fragment.planning.cost_model import compute
from moe_fragment.planning.simulator import traffic

ROWS = Path(__file__).parents[2] / "docs" / "data" / "planner" / "fitted.json"
STEPS = {"PRODUCT_SHARE": 0.05, "PASSES": 1.0, "FP8_PASSES": 0.25}


@functools.cache
def error(share: float, passes: float, fp8_passes: float) -> float:
    """Return the root mean square log error for these constants."""
    traffic._traffic_of.cache_clear()
    with (
        mock.patch.object(sites, "PRODUCT_SHARE", share),
        mock.patch.multiple(compute, PASSES=passes, FP8_PASSES=fp8_passes),
    ):
        errors = [math.log1p(outcome.error or 0.0) for outcome in check_file(ROWS)]
    return math.sqrt(sum(each**2 for each in errors) / len(errors))


def main() -> None:
    """Run the descent and print each point."""
    now: tuple[float, ...] = (sites.PRODUCT_SHARE, compute.PASSES, compute.FP8_PASSES)
    while True:
        print(dict(zip(STEPS, now, strict=True)), f"{error(*now):.4f}")
        near = [
            tuple(
                round(value + sign * step, 2)
                for value, sign, step in zip(now, signs, STEPS.values(), strict=True)
            )
            for signs in itertools.product((-1, 0, 1), repeat=len(STEPS))
        ]
        best = min(now, *near, key=lambda point: error(*point))
        if best == now:
            return
        now = best


if __name__ == "__main__":
    main()
