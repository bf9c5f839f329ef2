"""Draws the README's picture from the recorded comparison at equal time: `python -m docs.figures.equal_time`."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pandas as pd

from benchmarks.architecture.equal_time import FINAL, RECORDED
from moe_fragment.viz.charts import Axis, Line, Lines
from moe_fragment.viz.render import palette
from moe_fragment.viz.render.static import png


def main() -> None:
    """Draw the held-out loss of the two final runs over their training time."""
    rows = pd.read_csv(RECORDED)
    lines = []
    for index, run in enumerate(rows[rows["stage"] == FINAL].itertuples()):
        times_s, losses = np.array(json.loads(run.curve)).T
        label = f"{run.side}: {run.candidate}"
        lines.append(Line(label=label, x=times_s / 60, y=losses, colour=palette.run(index)))
    chart = Lines(
        title="Held-out loss at equal time, on the same four sites and links",
        x=Axis(label="training time (min)"),
        y=Axis(label="loss (nats per token)"),
        lines=tuple(lines),
    )
    Path(__file__).with_suffix(".png").write_bytes(png([chart], dpi=150, size=(9, 3.2)))


if __name__ == "__main__":
    main()
