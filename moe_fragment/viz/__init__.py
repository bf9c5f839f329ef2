"""Pictures of runs and plans, for notebooks and pages; the only part of the package that draws.

Three layers, each usable alone: frames (numbers from a run log), figures (pure functions from numbers to charts, which
`interactive` and `static` draw), views (widgets). Nothing here imports torch. Needs `moe_fragment[notebooks]`.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from moe_fragment.viz.errors import ViewError
    from moe_fragment.viz.html_report.page import write_page
    from moe_fragment.viz.run import Run
    from moe_fragment.viz.training import Training
    from moe_fragment.viz.views.compare import CompareView
    from moe_fragment.viz.views.compression import CompressionView
    from moe_fragment.viz.views.diagnosis import DiagnosisView
    from moe_fragment.viz.views.dispatch import TravelView
    from moe_fragment.viz.views.live import LiveView
    from moe_fragment.viz.views.placement import PlaceView
    from moe_fragment.viz.views.planning import PlanView
    from moe_fragment.viz.views.sentence import SentenceView
    from moe_fragment.viz.views.traffic import TrafficView

__all__ = [
    "CompareView",
    "CompressionView",
    "DiagnosisView",
    "LiveView",
    "PlaceView",
    "PlanView",
    "Run",
    "SentenceView",
    "TrafficView",
    "Training",
    "TravelView",
    "ViewError",
    "write_page",
]

_HOMES = {
    "CompareView": "moe_fragment.viz.views.compare",
    "CompressionView": "moe_fragment.viz.views.compression",
    "DiagnosisView": "moe_fragment.viz.views.diagnosis",
    "LiveView": "moe_fragment.viz.views.live",
    "PlaceView": "moe_fragment.viz.views.placement",
    "PlanView": "moe_fragment.viz.views.planning",
    "Run": "moe_fragment.viz.run",
    "SentenceView": "moe_fragment.viz.views.sentence",
    "TrafficView": "moe_fragment.viz.views.traffic",
    "Training": "moe_fragment.viz.training",
    "TravelView": "moe_fragment.viz.views.dispatch",
    "ViewError": "moe_fragment.viz.errors",
    "write_page": "moe_fragment.viz.html_report.page",
}
_EXTRA = ("plotly", "ipywidgets", "anywidget", "matplotlib", "jinja2")


def __getattr__(name: str) -> Any:
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    try:
        return getattr(importlib.import_module(_HOMES[name]), name)
    except ModuleNotFoundError as error:
        if error.name in _EXTRA:
            raise ImportError(
                f"moe_fragment.viz needs {error.name}: pip install 'moe_fragment[notebooks]'"
            ) from error
        raise


def __dir__() -> list[str]:
    return sorted([*globals(), *_HOMES])
