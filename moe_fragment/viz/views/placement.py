"""A notebook view that compares dispatch traffic under the current and the proposed expert placement."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import ipywidgets as widgets

from moe_fragment.planning.placement import Proposal
from moe_fragment.viz.charts import Chart, ceiling
from moe_fragment.viz.data.placement import proposal_for
from moe_fragment.viz.errors import user_errors
from moe_fragment.viz.figures import placement as figures
from moe_fragment.viz.run import Run
from moe_fragment.viz.views.base import View

ALL = -1
"""Value of the layer control that stands for all layers."""


class PlaceView(View):
    """Shows the traffic that the placement proposed by `moe-fragment place` would save. `proposal` holds the result.

    Control: `layer` (-1 for all).

    Raises:
        ViewError: if the run cannot be read or has no cross-cluster dispatch.
    """

    def __init__(self, run: Run | str | Path | Sequence[str | Path]) -> None:
        with user_errors():
            self.run = run if isinstance(run, Run) else Run(run)
            self.proposal: Proposal = proposal_for(self.run)
        self._layer = widgets.Dropdown(
            options=[("all", ALL), *((name, index) for index, name in enumerate(self.run.layer_names))],
            value=ALL,
            description="layer",
            layout={"width": "150px"},
            style={"description_width": "40px"},
        )
        super().__init__({"layer": self._layer})

    def charts(self) -> dict[str, Chart]:
        """Build both dispatch matrices on one colour scale, and the chart of savings per layer."""
        now, proposed, tokens = self.proposal.now, self.proposal.proposed, self.proposal.chosen
        layers = slice(None) if self._layer.value == ALL else slice(self._layer.value, self._layer.value + 1)
        before_CC, after_CC = (one.visits_LCC[layers].sum(axis=0) for one in (now, proposed))
        top = max(ceiling(before_CC), ceiling(after_CC))
        return {
            "now": figures.dispatch_matrix(
                self.run.clusters, before_CC, top=top, proposed=False, tokens=tokens
            ),
            "proposed": figures.dispatch_matrix(
                self.run.clusters, after_CC, top=top, proposed=True, tokens=tokens
            ),
            "layers": figures.savings_by_layer(
                self.run.layer_names,
                now.crossing_LC.sum(axis=1),
                proposed.crossing_LC.sum(axis=1),
                tokens=tokens,
            ),
        }
