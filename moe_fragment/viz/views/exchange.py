"""A notebook view that compares expert exchange modes by loss, traffic and memory."""

from __future__ import annotations

from pathlib import Path

from moe_fragment.viz.charts import Chart
from moe_fragment.viz.data.exchange import run_costs
from moe_fragment.viz.figures import exchange as figures
from moe_fragment.viz.views.base import View


class ExchangeView(View):
    """Compares the finished runs of a sweep by loss, traffic and memory.

    The `runs` attribute holds these results for each run, averaged over random seeds.

    Args:
        sweep: a sweep directory or its `table.csv`.

    Raises:
        ViewError: if the sweep cannot be read or has no complete run.
    """

    def __init__(self, sweep: str | Path) -> None:
        self.runs = run_costs(sweep)
        super().__init__({})

    def charts(self) -> dict[str, Chart]:
        """Plot loss, traffic and memory, and tabulate them relative to the first run."""
        return {
            "loss": figures.loss(self.runs),
            "traffic": figures.traffic(self.runs),
            "memory": figures.memory(self.runs),
            "relative": figures.relative(self.runs),
        }
