"""Excluding imports from garbage collection has no visible effect."""

from __future__ import annotations

import subprocess
import sys
from importlib.util import find_spec

import pytest

PROGRAM = """
from moe_fragment.import_speedup import heavy_imports
with heavy_imports():
    import triton
"""


@pytest.mark.skipif(find_spec("triton") is None, reason="Triton comes only with torch's GPU builds")
def test_triton_reports_no_leaks_at_exit() -> None:
    result = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True)
    assert result.stderr == ""
