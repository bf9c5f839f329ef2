"""Notebook views of a recorded comparison of pre-training runs."""

from __future__ import annotations

from pathlib import Path

from moe_fragment.viz.charts import Chart
from moe_fragment.viz.data.pretraining import read_record
from moe_fragment.viz.figures import pretraining as figures
from moe_fragment.viz.views.base import View
from moe_fragment.viz.views.controls import dropdown


class PretrainingView(View):
    """Compares the held-out loss of a model with pinned experts with those of its alternatives.

    The control `first_step` hides the start of training. The attribute `results` has the final results by model.

    Args:
        record: the output directory of `benchmarks.architecture.example`.

    Raises:
        ViewError: if the record cannot be read.
    """

    def __init__(self, record: str | Path) -> None:
        self.results = read_record(record, "results")
        self._curves = read_record(record, "curves")
        self._phases = read_record(record, "phases")
        last_step = int(self._curves["step"].max())
        steps = (0, last_step // 5, last_step * 3 // 5)
        super().__init__({"first_step": dropdown("from step", steps, 80, value=steps[1])})

    def charts(self) -> dict[str, Chart]:
        """Plot the curves, and tabulate the final results."""
        return {
            "loss": figures.held_out_loss(self._curves, self._phases, self.state["first_step"]),
            "results": figures.final_results(self.results),
        }


class SpecializationView(View):
    """Shows which experts the held-out text of each source selects.

    The control `layer` selects an MoE layer. The attribute `experts` counts the selections by expert and source.

    Args:
        record: the output directory of `benchmarks.architecture.example`.

    Raises:
        ViewError: if the record cannot be read.
    """

    def __init__(self, record: str | Path) -> None:
        self.experts = read_record(record, "experts")
        layers = self.experts.index.unique("layer").tolist()
        super().__init__({"layer": dropdown("layer", layers, 70, value=layers[-1])})

    def charts(self) -> dict[str, Chart]:
        """Plot the sources of each expert's load, and of each cluster's."""
        experts = self.experts.loc[[self.state["layer"]]]
        return {
            "experts": figures.sources_by_expert(experts),
            "clusters": figures.sources_by_cluster(experts),
        }
