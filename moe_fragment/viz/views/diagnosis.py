"""What `moe-fragment diagnose` finds in a run, each finding with the picture of its evidence."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import ipywidgets as widgets

from moe_fragment.diagnosis import diagnose
from moe_fragment.diagnosis.evidence import Evidence
from moe_fragment.diagnosis.render import headline
from moe_fragment.viz.charts import Chart
from moe_fragment.viz.errors import ViewError, sentences
from moe_fragment.viz.figures import diagnosis as figures
from moe_fragment.viz.run import Run
from moe_fragment.viz.views.base import View

ALL = 0
"""Value of the control that stands for all findings."""


class DiagnosisView(View):
    """All findings over loss and time, or one beside its evidence; `diagnosis` has them.

    Control: `finding` (its number from 1, the gravest first; 0 for all).

    Args:
        run: as `viz.Run` takes it, or one.
        finding: shown at first.

    Raises:
        ViewError: it cannot be read, or has no such finding.
    """

    def __init__(self, run: Run | str | Path | Sequence[str | Path], finding: int = ALL) -> None:
        with sentences():
            log = (run if isinstance(run, Run) else Run(run)).log
            self._evidence = Evidence(log)
            self.diagnosis = diagnose(log)
        findings = self.diagnosis.findings
        if finding not in range(len(findings) + 1):
            raise ViewError(
                f"finding: expected 0 for all, or one of the {len(findings)} of the run, got {finding!r}"
            )
        self._finding = widgets.Dropdown(
            options=[("all", ALL), *((f"{at}. {headline(each)}", at) for at, each in enumerate(findings, 1))],
            value=finding,
            description="finding",
            layout={"width": "600px", "max_width": "100%"},
            style={"description_width": "50px"},
        )
        super().__init__({"finding": self._finding})

    def charts(self) -> dict[str, Chart]:
        """What was seen, what tells its cause, and the words."""
        evidence, findings = self._evidence, self.diagnosis.findings
        if self._finding.value == ALL:
            return {
                "seen": figures.scalar(evidence, "loss", [each for each in findings if not each.lost_s]),
                "evidence": figures.scalar(evidence, "step_s", [each for each in findings if each.lost_s]),
                "words": figures.overview(findings, self.diagnosis.unseen),
            }
        finding = findings[self._finding.value - 1]
        return {
            "seen": figures.seen(evidence, finding),
            "evidence": figures.telling(evidence, finding),
            "words": figures.words(finding, self._finding.value),
        }
