"""Draws the README's picture from the recorded pre-training runs: `python -m docs.figures.pretraining`."""

from __future__ import annotations

from pathlib import Path

from moe_fragment.viz import PretrainingView
from moe_fragment.viz.render.static import png

FIGURES = Path(__file__).parent
RECORD = FIGURES.parents[1] / "notebooks" / "recorded" / "example"


def main() -> None:
    """Draw the held-out loss of the three models."""
    chart = PretrainingView(RECORD).panels["loss"]
    (FIGURES / "pretraining.png").write_bytes(png([chart], dpi=150, size=(9, 3.2)))


if __name__ == "__main__":
    main()
