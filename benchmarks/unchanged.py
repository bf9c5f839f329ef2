"""Check that existing recipes train bit-identically to an earlier commit.

The commit is unpacked into a separate directory. Both versions run its recipes for a few steps with the
installed dependencies, and every loss and final checkpoint tensor is compared. Requires a git checkout with
history.
"""

from __future__ import annotations

import io
import os
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file

from benchmarks import fleet
from moe_fragment.observe import RunLog

STEPS = 8
RARE = "sync={strategy: diloco, every: 3, codec: int8}"
STOCK = (
    "{hidden_size: 64, intermediate_size: 64, moe_intermediate_size: 32, num_hidden_layers: 2, num_attention_heads: 4, "
    "num_key_value_heads: 2, head_dim: 16, num_experts: 8, num_experts_per_tok: 2}"
)
CASES = {
    "token dispatch, all-reduce": ("demo",),
    "DiLoCo in int8, two micro-batches": ("demo", RARE, "train.accumulation=2"),
    "local routing": ("demo", RARE, "experts.exchange=local"),
    "bf16, ZeRO-3": ("demo", "deepspeed=zero3-bf16", "topology=two-plus-one"),
    "stock Qwen3-MoE": ("demo", "model.architecture=qwen3_moe", f"model.config={STOCK}"),
    "pipeline, activation checkpointing": ("pipeline", "data.sequence_length=32"),
    "expert parallelism": ("expert-parallel", "data.sequence_length=32"),
}
"""Maps a label to a shipped recipe and its overrides."""
SHORT = (f"train.steps={STEPS}", "train.warmup_steps=2", "fabric.emulate=false", "data.eval_sequences=8")


def trained(source: Path, recipe: Path, settings: list[str], out: Path) -> dict[str, torch.Tensor]:
    """Train with the package in `source`, and return the losses and the final checkpoints."""
    command = [sys.executable, "-m", "moe_fragment.cli", "launch", recipe, "--quiet"]
    command += [*settings, *SHORT, f"out={out}", "name=run"]
    environment = {**os.environ, "PYTHONPATH": str(source), "DS_ACCELERATOR": "cpu", "OMP_NUM_THREADS": "1"}
    subprocess.run(command, cwd=source, env=environment, stdout=sys.stderr, check=True)
    result = {"losses": torch.tensor(RunLog(out / "run").steps.loss.tolist(), dtype=torch.float64)}
    for path in out.rglob(f"step-{STEPS:08}/*.safetensors"):
        result |= {
            f"{path.relative_to(out)} {key}": tensor for key, tensor in load_file(path).items() if "|" in key
        }
    return result


def compared(before: Path, case: str, home: Path) -> dict[str, Any]:
    """Train one case with both versions and return its row of the table."""
    name, *settings = CASES[case]
    old, new = (
        trained(source, before / "recipes" / f"{name}.yaml", settings, Path(tempfile.mkdtemp(dir=home)))
        for source in (before, fleet.ROOT)
    )
    assert len(old) > 1, "no checkpoint was found"
    differ = [key for key, tensor in old.items() if key not in new or not torch.equal(tensor, new[key])]
    return {"case": case, "tensors": len(old), "differing": len(differ), "first": differ[:3]}


def main() -> None:
    parser = fleet.command_line("unchanged", __doc__)
    parser.add_argument("commit", help="the commit to compare with")
    parser.add_argument(
        "--only", default="", metavar="TEXT", help="run only cases whose name contains this text"
    )
    options = parser.parse_args()
    packed = subprocess.run(
        ["git", "archive", options.commit], cwd=fleet.ROOT, stdout=subprocess.PIPE, check=False
    )
    if packed.returncode:
        parser.error(f"git does not know the commit {options.commit}")
    rows = []
    with tempfile.TemporaryDirectory(prefix="unchanged-") as home:
        with tarfile.open(fileobj=io.BytesIO(packed.stdout)) as archive:
            archive.extraction_filter = getattr(tarfile, "data_filter", None)  # added in Python 3.11.4
            archive.extractall(Path(home, "before"))
        for case in (case for case in CASES if options.only in case):
            rows.append(compared(Path(home, "before"), case, Path(home)))
            fleet.say(f"unchanged: {rows[-1]}")
    table = fleet.table({heading: f"{{{heading}}}" for heading in ("case", "tensors", "differing")}, rows)
    fleet.answer("unchanged", {"rows": rows}, table, as_json=options.json)
    sys.exit(any(row["differing"] for row in rows))


if __name__ == "__main__":
    main()
