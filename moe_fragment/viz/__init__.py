"""Visualization of runs and plans for notebooks and HTML reports. This package does not import torch.

The layers can be used separately: `data` extracts arrays from run logs, `figures` turns arrays into charts, `render`
draws charts, and `views` wraps them in widgets. Widgets need plotly, ipywidgets and anywidget.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from moe_fragment.viz.errors import ViewError
    from moe_fragment.viz.html_report.page import write_page
    from moe_fragment.viz.run import Run
    from moe_fragment.viz.views.compare import CompareView
    from moe_fragment.viz.views.compression import CompressionView
    from moe_fragment.viz.views.design import DesignView
    from moe_fragment.viz.views.diagnosis import DiagnosisView
    from moe_fragment.viz.views.dispatch import DispatchView, TravelView
    from moe_fragment.viz.views.exchange import ExchangeView
    from moe_fragment.viz.views.live import LiveView
    from moe_fragment.viz.views.placement import PlaceView
    from moe_fragment.viz.views.planning import PlanView
    from moe_fragment.viz.views.pretraining import PretrainingView, SpecializationView
    from moe_fragment.viz.views.sentence import SentenceView
    from moe_fragment.viz.views.sites import SitesView
    from moe_fragment.viz.views.task import TaskView
    from moe_fragment.viz.views.traffic import TrafficView
    from moe_fragment.viz.views.training import Training

__all__ = [
    "CompareView",
    "CompressionView",
    "DesignView",
    "DiagnosisView",
    "DispatchView",
    "ExchangeView",
    "LiveView",
    "PlaceView",
    "PlanView",
    "PretrainingView",
    "Run",
    "SentenceView",
    "SitesView",
    "SpecializationView",
    "TaskView",
    "TrafficView",
    "Training",
    "TravelView",
    "ViewError",
    "write_page",
]

_MODULES = {
    "CompareView": "moe_fragment.viz.views.compare",
    "CompressionView": "moe_fragment.viz.views.compression",
    "DesignView": "moe_fragment.viz.views.design",
    "DiagnosisView": "moe_fragment.viz.views.diagnosis",
    "DispatchView": "moe_fragment.viz.views.dispatch",
    "ExchangeView": "moe_fragment.viz.views.exchange",
    "LiveView": "moe_fragment.viz.views.live",
    "PlaceView": "moe_fragment.viz.views.placement",
    "PlanView": "moe_fragment.viz.views.planning",
    "PretrainingView": "moe_fragment.viz.views.pretraining",
    "Run": "moe_fragment.viz.run",
    "SentenceView": "moe_fragment.viz.views.sentence",
    "SitesView": "moe_fragment.viz.views.sites",
    "SpecializationView": "moe_fragment.viz.views.pretraining",
    "TaskView": "moe_fragment.viz.views.task",
    "TrafficView": "moe_fragment.viz.views.traffic",
    "Training": "moe_fragment.viz.views.training",
    "TravelView": "moe_fragment.viz.views.dispatch",
    "ViewError": "moe_fragment.viz.errors",
    "write_page": "moe_fragment.viz.html_report.page",
}
_OPTIONAL_LIBRARIES = ("plotly", "ipywidgets", "anywidget", "matplotlib", "jinja2")


def __getattr__(name: str) -> Any:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    try:
        return getattr(importlib.import_module(_MODULES[name]), name)
    except ModuleNotFoundError as error:
        if error.name in _OPTIONAL_LIBRARIES:
            raise ImportError(f"moe_fragment.viz needs {error.name}: pip install {error.name}") from error
        raise


def __dir__() -> list[str]:
    return sorted([*globals(), *_MODULES])
