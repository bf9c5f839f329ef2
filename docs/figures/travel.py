"""Draws loss against dispatch traffic for the recorded sweep: `python docs/figures/travel.py`."""

from pathlib import Path

from moe_fragment.viz.data.dispatch import savings
from moe_fragment.viz.figures.dispatch import trade_off
from moe_fragment.viz.render.static import png

if __name__ == "__main__":
    here = Path(__file__).parent
    chart = trade_off(savings(here.parents[1] / "notebooks" / "recorded" / "travel"))
    (here / "travel.png").write_bytes(png([chart], dpi=110, size=(8.5, 4.6)))
