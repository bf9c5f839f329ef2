"""Bytes per token and loss, as what tokens may take of the links goes down."""

from __future__ import annotations

from pathlib import Path

import ipywidgets as widgets

from moe_fragment.viz.charts import Chart
from moe_fragment.viz.data.dispatch import savings
from moe_fragment.viz.figures import dispatch as figures
from moe_fragment.viz.views.base import View


class TravelView(View):
    """The runs of a sweep against its first, and the seeds of one of them; `runs` has the numbers.

    Control: `budget`, the name of a run; they are in the order of their bytes.

    Args:
        sweep: its directory, or its `table.csv`.

    Raises:
        ViewError: it cannot be read, or has no runs with seeds in common.
    """

    def __init__(self, sweep: str | Path) -> None:
        self._found = savings(sweep)
        self.runs = {run.name: run for run in self._found.runs}
        self._budget = widgets.SelectionSlider(
            options=[(f"{run.bytes_per_token:,.0f} B", name) for name, run in self.runs.items()],
            value=max(self._found.runs, key=lambda run: run.means == "budget").name,
            description="budget per token",
            layout={"width": "480px"},
            style={"description_width": "110px"},
        )
        super().__init__({"budget": self._budget})

    def charts(self) -> dict[str, Chart]:
        """All runs, and the chosen one."""
        chosen = self.runs[self._budget.value]
        return {"trade": figures.trade(self._found, chosen), "pairs": figures.pairs(self._found, chosen)}

    def clicked(self, panel: str, key: str) -> None:
        """A point chooses its run."""
        if key in self.runs:
            self.set(budget=key)
