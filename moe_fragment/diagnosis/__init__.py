"""What went wrong in a run, and why: from its log alone, without torch.

`anomalies` says what was unusual, `suspects` and `delays` for which causes there is evidence, and `findings` which of
them explains what. All are measured against the run itself: nothing here knows what a good loss or a fast step is.
"""

from moe_fragment.diagnosis.findings import Diagnosis, Finding, diagnose

__all__ = ["Diagnosis", "Finding", "diagnose"]
