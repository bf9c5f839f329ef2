"""Only `moe_fragment.backends.deepspeed` may import DeepSpeed or use its internals."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

import moe_fragment

PACKAGE = Path(moe_fragment.__file__).parent
INTERNALS = re.compile(
    r"^\s*(import|from) deepspeed\b|import_module\(.deepspeed"
    r"|\b(ds_(?!config)[a-z_]+|_hp_mapping|_z3_\w+|__compatible_ops__|_INSTRUCTION_MAP|averaged_gradients)\b"
    r"|\b_?(engine|backend)\.deepspeed\b|\.zero\.optimizer\b"
)


def test_deepspeed_internals_stay_in_their_package() -> None:
    uses = [
        f"{path.relative_to(PACKAGE)}: {line.strip()}"
        for path in PACKAGE.rglob("*.py")
        for line in path.read_text().splitlines()
        if INTERNALS.search(line)
    ]
    assert uses
    assert [use for use in uses if not use.startswith("backends/deepspeed/")] == []


@pytest.mark.slow
def test_pytorch_back_end_does_not_import_deepspeed() -> None:
    code = (
        "import sys; from moe_fragment.backends import pytorch, wrap; assert 'deepspeed' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", code], check=True)
