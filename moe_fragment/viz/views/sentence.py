"""A notebook view of the experts and clusters that process each token of a sentence."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import ipywidgets as widgets

from moe_fragment.observe.text_routing import RoutedText
from moe_fragment.placement import Placement
from moe_fragment.topology import Topology
from moe_fragment.viz.charts import Chart
from moe_fragment.viz.data.token_routes import trace_routes
from moe_fragment.viz.errors import ViewError, user_errors
from moe_fragment.viz.figures import sentence as figures
from moe_fragment.viz.render.static import png
from moe_fragment.viz.run import Run
from moe_fragment.viz.views.base import View
from moe_fragment.viz.views.controls import ALL_LAYERS, dropdown, layer_dropdown

_HEIGHT = 300
"""Height of an interactive figure, in pixels."""
_SIZE = (12.8, 3.0)
"""Size of a figure in the static fallback image, in inches."""


class SentenceView(View):
    """A notebook view of the experts and clusters that process each token of a text.

    The `text` control sets the input, and `home` selects the cluster that the tokens start from. `layer` selects an MoE
    layer, or -1 for all layers. `first` scrolls through a long text by setting the first token shown.

    Args:
        route: `moe_fragment.models.routing.route_text` with the model and tokenizer bound.
        placement: an expert placement, or a run or run directory that has one.

    Raises:
        ViewError: if the text cannot be routed, or the placement is missing or does not match the model.
    """

    def __init__(
        self,
        route: Callable[[str], RoutedText],
        placement: Placement | Run | str | Path,
        text: str = "An expert is where you find one.",
    ) -> None:
        self._route = route
        with user_errors():
            self._placement, self._topology = _load_placement(placement)
        self._routed: tuple[str, RoutedText] | None = None
        self._text = widgets.Text(
            text,
            description="text",
            continuous_update=False,
            layout={"width": "460px"},
            style={"description_width": "36px"},
        )
        self._home = dropdown("home cluster", [(name, i) for i, name in enumerate(self._placement.clusters)])
        with user_errors():
            layers = self._route_text().layers
        self._layer = layer_dropdown(layers)
        self._first = widgets.BoundedIntText(
            1, min=1, max=10**9, step=figures.WIDTH, description="from token", layout={"width": "170px"}
        )
        controls = {"text": self._text, "home": self._home, "layer": self._layer, "first": self._first}
        super().__init__(controls, height=_HEIGHT)

    def charts(self) -> dict[str, Chart]:
        """Build the charts of experts and clusters per token."""
        routed = self._route_text()
        home = self._home.value
        near = self._topology.near(self._placement.clusters[home]) if self._topology is not None else ()
        routes = trace_routes(routed, self._placement, home, near)
        layer = None if self._layer.value == ALL_LAYERS else self._layer.value
        hidden = len(routed.tokens) - figures.WIDTH
        self._first.layout.display = "" if hidden > 0 else "none"
        first = max(0, min(self._first.value - 1, hidden))
        self.show_message("")
        clusters = self._placement.clusters
        return {
            "experts": figures.chosen_experts(routed, routes, clusters, layer, first),
            "visits": figures.cluster_usage(routed, routes, clusters, layer, first),
        }

    def picture(self) -> bytes:
        """Render both figures as one full-width PNG image."""
        return png(list(self.panels.values()), columns=1, size=_SIZE)

    def _route_text(self) -> RoutedText:
        """Return the routing of the current text, running the model only if the text has changed."""
        text = self._text.value
        if self._routed is None or self._routed[0] != text:
            self._routed = text, self._route(text)
        return self._routed[1]


def _load_placement(given: Placement | Run | str | Path) -> tuple[Placement, Topology | None]:
    if isinstance(given, Placement):
        return given, None
    run = given if isinstance(given, Run) else Run(given)
    if run.placement is None:
        raise ViewError(
            f"run {run.name} has no placement.json, which records the clusters that hold each expert"
        )
    return run.placement, run.topology
