"""A notebook view that compares dispatch traffic under the current and the proposed expert placement."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from moe_fragment.planning.placement import Proposal
from moe_fragment.viz.charts import Chart, ceiling
from moe_fragment.viz.data.placement import proposal_for
from moe_fragment.viz.errors import ViewError, user_errors
from moe_fragment.viz.figures import placement as figures
from moe_fragment.viz.run import Run
from moe_fragment.viz.views.base import View
from moe_fragment.viz.views.controls import ALL_LAYERS, layer_dropdown


class PlaceView(View):
    """Shows how much cross-cluster traffic a run would save by moving experts as `moe-fragment place` proposes.

    Control: `layer` (-1 for all). The `proposal` attribute holds the proposed placement and its traffic.

    Raises:
        ViewError: if the run cannot be read, has expert replicas, or has no cross-cluster dispatch.
    """

    def __init__(self, run: Run | str | Path | Sequence[str | Path]) -> None:
        with user_errors():
            self.run = run if isinstance(run, Run) else Run(run)
            if self.run.placement is not None and not self.run.placement.is_pinned:
                raise ViewError(
                    f"{self.run.log.paths[0]}: this run has expert replicas, which this view cannot place; "
                    "use `moe-fragment place` with --copies"
                )
            self.proposal: Proposal = proposal_for(self.run)
        self._layer = layer_dropdown(self.run.layer_names)
        super().__init__({"layer": self._layer})

    def charts(self) -> dict[str, Chart]:
        """Build charts that compare token traffic under the current and the proposed expert placement.

        Each placement gets a heatmap, with the same colour scale. A third chart shows the traffic saved in each layer.
        """
        now, proposed, tokens = self.proposal.now, self.proposal.proposed, self.proposal.chosen
        layer, clusters = self._layer.value, self.run.clusters
        layers = slice(None) if layer == ALL_LAYERS else slice(layer, layer + 1)
        before_L, after_L = (one.crossing_LC.sum(axis=1) for one in (now, proposed))
        before_CC, after_CC = (one.visits_LCC[layers].sum(axis=0) for one in (now, proposed))
        top = max(ceiling(before_CC), ceiling(after_CC))
        return {
            "now": figures.dispatch_matrix(clusters, before_CC, top=top, proposed=False, tokens=tokens),
            "proposed": figures.dispatch_matrix(clusters, after_CC, top=top, proposed=True, tokens=tokens),
            "layers": figures.savings_by_layer(self.run.layer_names, before_L, after_L, tokens=tokens),
        }
