"""Hyperparameter sweeps: run variants of one recipe sequentially and collect their results in a table."""

from moe_fragment.sweep.config import Sweep, SweepJob
from moe_fragment.sweep.render import print_table
from moe_fragment.sweep.run import SweepError, run_sweep
from moe_fragment.sweep.table import SweepTable, build_table

Job, Table = SweepJob, SweepTable  # backward-compatible aliases

__all__ = [
    "Job",
    "Sweep",
    "SweepError",
    "SweepJob",
    "SweepTable",
    "Table",
    "build_table",
    "print_table",
    "run_sweep",
]
