"""Root-cause analysis of training anomalies. It needs only the run log and does not import torch.

`anomalies` detects symptoms, `detectors` and `stragglers` collect evidence for causes, and `findings` matches the two.
All baselines come from the run itself; there is no absolute notion of a good loss or a fast step.
"""

from moe_fragment.diagnosis.findings import Diagnosis, Finding, diagnose

__all__ = ["Diagnosis", "Finding", "diagnose"]
