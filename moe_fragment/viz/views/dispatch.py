"""A notebook view of how reducing cross-cluster dispatch traffic affects the loss."""

from __future__ import annotations

from pathlib import Path

import ipywidgets as widgets

from moe_fragment.viz.charts import Chart
from moe_fragment.viz.data.dispatch import savings
from moe_fragment.viz.figures import dispatch as figures
from moe_fragment.viz.views.base import View


class DispatchView(View):
    """Compares the runs of a sweep by token dispatch traffic and loss.

    The sweep's first run is the baseline. The `runs` attribute maps each run's name to its results.

    The `budget` slider selects the run to show in detail. The slider's values are run names, ordered by cross-cluster
    bytes per token.

    Args:
        sweep: a sweep directory or its `table.csv`.

    Raises:
        ViewError: if the sweep cannot be read or its runs share no seeds.
    """

    def __init__(self, sweep: str | Path) -> None:
        self._savings = savings(sweep)
        self.runs = {run.name: run for run in self._savings.runs}
        self._budget = widgets.SelectionSlider(
            options=[(f"{run.bytes_per_token:,.0f} B", name) for name, run in self.runs.items()],
            value=max(self._savings.runs, key=lambda run: run.means == "budget").name,
            description="budget per token",
            layout={"width": "480px"},
            style={"description_width": "110px"},
        )
        super().__init__({"budget": self._budget})

    def charts(self) -> dict[str, Chart]:
        """Plot loss increase against dispatch traffic for all runs, and the selected run's increase for each seed."""
        chosen = self.runs[self._budget.value]
        return {
            "trade": figures.trade_off(self._savings, chosen),
            "pairs": figures.loss_by_seed(self._savings, chosen),
        }

    def clicked(self, panel: str, key: str) -> None:
        """Select the run whose point was clicked."""
        if key in self.runs:
            self.set(budget=key)


TravelView = DispatchView  # backward-compatible alias
