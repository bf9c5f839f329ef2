"""A notebook view of model quality against the number of sites and the link."""

from __future__ import annotations

from pathlib import Path

from moe_fragment.units import parse_duration
from moe_fragment.viz.charts import Chart
from moe_fragment.viz.data.sites import SyncMethod, read_site_results
from moe_fragment.viz.figures import sites as figures
from moe_fragment.viz.views.base import View
from moe_fragment.viz.views.controls import dropdown

_MILLIONS_OF_PARAMETERS = (3, 10, 30, 100, 300, 1000)
_STEP_TIMES = ("0.3 s", "1 s", "3 s", "10 s", "30 s")
_ROUND_TRIPS = ("1 ms", "10 ms", "30 ms", "100 ms", "300 ms")


class SitesView(View):
    """Compares sync methods by the quality of the trained model, on different numbers of sites.

    The controls `sites`, `parameters`, `step_time` and `rtt` show which method each bandwidth allows. The `results`
    attribute maps each method's name and each number of sites to its test results.

    Args:
        screening: the `screening.csv` of `benchmarks.sites.screen`, or its directory.

    Raises:
        ViewError: if the file cannot be read or has no test results.
    """

    def __init__(self, screening: str | Path) -> None:
        self.results = read_site_results(screening)
        self._quality = {"loss": figures.loss(self.results), "accuracy": figures.accuracy(self.results)}
        self._summary = figures.summary(self.results)
        counts = figures.site_counts(self.results)
        sizes = [(f"{millions:,} million", millions * 1e6) for millions in _MILLIONS_OF_PARAMETERS]
        super().__init__(
            {
                "sites": dropdown("sites", counts, width=70, value=counts[len(counts) // 2]),
                "parameters": dropdown("trained parameters", sizes, value=100e6),
                "step_time": dropdown("compute per step", _STEP_TIMES, value="3 s"),
                "rtt": dropdown("round trip", _ROUND_TRIPS, value="100 ms"),
            }
        )

    def charts(self) -> dict[str, Chart]:
        """Plot quality against the number of sites, and against the bandwidth for the selected job."""
        state = self.state

        def kept(method: SyncMethod, bytes_per_s: float) -> float:
            return method.throughput(
                sites=state["sites"],
                parameters=state["parameters"],
                step_s=parse_duration(state["step_time"]),
                bytes_per_s=bytes_per_s,
                rtt_s=parse_duration(state["rtt"]),
            )

        return {
            **self._quality,
            "link": figures.loss_by_link(self.results, state["sites"], kept),
            "throughput": figures.throughput(kept),
            "summary": self._summary,
        }
