"""Type a sentence and see, token by token, which experts it uses and where they are."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import ipywidgets as widgets

from moe_fragment.observe.text_routing import RoutedText
from moe_fragment.placement import Placement
from moe_fragment.topology import Topology
from moe_fragment.viz.charts import Chart
from moe_fragment.viz.data.token_routes import journeys
from moe_fragment.viz.errors import ViewError, sentences
from moe_fragment.viz.figures import sentence as figures
from moe_fragment.viz.render.static import png
from moe_fragment.viz.run import Run
from moe_fragment.viz.views.base import View

ALL = -1
"""Value of the layer control that stands for all layers."""
_HEIGHT = 300
"""Height of a figure, pixels."""
_SIZE = (12.8, 3.0)
"""Size of a figure without a kernel, inches."""


class SentenceView(View):
    """Experts of each token by layer, and the clusters it visits.

    Controls: `text`, `home` (the cluster that reads it), `layer` (-1 for all), `first` (token to begin with, where the
    text is too long to be seen at once).

    Args:
        route: makes a `RoutedText` of a text; `moe_fragment.models.routing.route_text` with a model and its tokenizer.
        placement: of the experts, or a run that has one (as `viz.Run` takes it).
        text: to begin with.

    Raises:
        ViewError: the text cannot be routed, or the placement is missing or of another model.
    """

    def __init__(
        self,
        route: Callable[[str], RoutedText],
        placement: Placement | Run | str | Path,
        text: str = "An expert is where you find one.",
    ) -> None:
        self._route = route
        with sentences():
            self._placement, self._topology = _placed(placement)
        self._routed: tuple[str, RoutedText] | None = None
        self._text = widgets.Text(
            text,
            description="text",
            continuous_update=False,
            layout={"width": "460px"},
            style={"description_width": "36px"},
        )
        self._home = _choice(
            "home cluster", [(name, i) for i, name in enumerate(self._placement.clusters)], 90
        )
        with sentences():
            layers = [(str(layer), index) for index, layer in enumerate(self._route_text().layers)]
        self._layer = _choice("layer", [("all", ALL), *layers], 40)
        self._first = widgets.BoundedIntText(
            1, min=1, max=10**9, step=figures.WIDTH, description="from token", layout={"width": "170px"}
        )
        controls = {"text": self._text, "home": self._home, "layer": self._layer, "first": self._first}
        super().__init__(controls, height=_HEIGHT)

    def charts(self) -> dict[str, Chart]:
        """Experts of each token, and the clusters it visits."""
        routed = self._route_text()
        home = self._home.value
        near = self._topology.near(self._placement.clusters[home]) if self._topology is not None else ()
        ways = journeys(routed, self._placement, home, near)
        layer = None if self._layer.value == ALL else self._layer.value
        hidden = len(routed.tokens) - figures.WIDTH
        self._first.layout.display = "" if hidden > 0 else "none"
        first = max(0, min(self._first.value - 1, hidden))
        self.say("")
        clusters = self._placement.clusters
        return {
            "experts": figures.chosen_experts(routed, ways, clusters, layer, first),
            "visits": figures.visits(routed, ways, clusters, layer, first),
        }

    def picture(self) -> bytes:
        """Both figures as a PNG file, as wide as a page."""
        return png(list(self.panels.values()), columns=1, size=_SIZE)

    def _route_text(self) -> RoutedText:
        """What was made of the text; the model runs once for each."""
        text = self._text.value
        if self._routed is None or self._routed[0] != text:
            self._routed = text, self._route(text)
        return self._routed[1]


def _placed(given: Placement | Run | str | Path) -> tuple[Placement, Topology | None]:
    if isinstance(given, Placement):
        return given, None
    run = given if isinstance(given, Run) else Run(given)
    if run.placement is None:
        raise ViewError(f"run {run.name} has no placement of its experts (placement.json)")
    return run.placement, run.topology


def _choice(name: str, options: list[tuple[str, int]], width: int) -> Any:
    return widgets.Dropdown(
        options=options,
        value=options[0][1],
        description=name,
        layout={"width": f"{width + 110}px"},
        style={"description_width": f"{width}px"},
    )
