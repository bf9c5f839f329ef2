"""A notebook view of the findings of `moe-fragment diagnose`, with charts of their evidence."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from moe_fragment.diagnosis import diagnose
from moe_fragment.diagnosis.evidence import Evidence
from moe_fragment.diagnosis.render import headline
from moe_fragment.observe.absences import find_absences
from moe_fragment.viz.charts import Chart
from moe_fragment.viz.errors import ViewError, user_errors
from moe_fragment.viz.figures import diagnosis as figures
from moe_fragment.viz.figures.outages import mark_outages, outage_spans
from moe_fragment.viz.run import Run
from moe_fragment.viz.views.base import View
from moe_fragment.viz.views.controls import dropdown

ALL = 0
"""The value of the `finding` control that selects the overview."""


class DiagnosisView(View):
    """Shows the problems (findings) that `moe-fragment diagnose` detects in a run.

    The view shows an overview, or one finding with its evidence. The `diagnosis` attribute holds the raw result.

    Control: `finding` (1 for the most severe, 2 for the next, and so on; 0 for the overview).

    Raises:
        ViewError: if the run cannot be read or has no such finding.
    """

    def __init__(self, run: Run | str | Path | Sequence[str | Path], finding: int = ALL) -> None:
        with user_errors():
            log = (run if isinstance(run, Run) else Run(run)).log
            self._evidence = Evidence(log)
            self.diagnosis = diagnose(log)
            self._outages = outage_spans(find_absences(log), log.clusters)
        findings = self.diagnosis.findings
        if finding not in range(len(findings) + 1):
            raise ViewError(
                f"finding: expected 0 (overview) to {len(findings)} (the number of problems found), got {finding!r}"
            )
        options = [(f"{number}. {headline(item)}", number) for number, item in enumerate(findings, 1)]
        self._finding = dropdown("finding", [("all", ALL), *options], 550, value=finding)
        super().__init__({"finding": self._finding})

    def charts(self) -> dict[str, Chart]:
        """Build two charts and a table for the selected problem.

        The charts show the symptom and the evidence for its cause, and the table gives details. If no problem is
        selected, the charts show loss and step time, and the table lists all problems.
        """
        evidence, findings = self._evidence, self.diagnosis.findings
        if self._finding.value == ALL:
            seen = figures.scalar(evidence, "loss", [item for item in findings if not item.lost_s])
            cause = figures.scalar(evidence, "step_s", [item for item in findings if item.lost_s])
            table = figures.overview(findings, self.diagnosis.unseen)
        else:
            finding = findings[self._finding.value - 1]
            seen = figures.anomaly_chart(evidence, finding)
            cause = figures.evidence_chart(evidence, finding)
            table = figures.details_table(finding, self._finding.value)
        return {
            "seen": mark_outages(seen, self._outages),
            "evidence": mark_outages(cause, self._outages),
            "words": table,
        }
