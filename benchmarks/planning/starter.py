"""Measures the CPU time of `init` on a million rows, and of the checks that `launch` runs on a recipe.

The model has the shape of Qwen3-30B-A3B. With --data, the reference model is also fine-tuned on that file for a few
steps, to compare the dry run's traffic with the run's.
"""

from __future__ import annotations

import json
import os
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from unittest import mock

from huggingface_hub import constants

from benchmarks import fleet
from moe_fragment.observe import RunLog
from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.preflight.validate import validate_recipe
from tests.starter.workspace import FLEETS, QWEN, write_chats, write_hub_cache, write_topologies

ROWS = 1_000_000
STEPS = 4


def run(*words: str) -> tuple[dict, float]:
    """Run a command, and return its JSON output and its CPU seconds."""
    before_s = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    output = subprocess.check_output([sys.executable, "-m", "moe_fragment.cli", *words, "--json"])
    return json.loads(output), sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before_s


def measure_time() -> None:
    """Time `init` from a cold start, and the checks in a process that has validated the model, as in `launch`."""
    write_chats(Path("chats.jsonl"), ROWS, longest=1200)
    write_topologies(Path())
    _, init_s = run("init", "tune", f"--model={QWEN}", "--data=chats.jsonl", *FLEETS["two-clouds"])
    print(
        f"init on {ROWS:,} rows: {init_s:.1f} CPU s, {Path('tune/recipe.yaml').read_text().count(' # ')} fields"
    )
    validate_recipe(Path("tune"))
    bad = ["topology=distant.yaml", "train.shares=null", "fabric={}", "placement={}", "experts={}", "sync={}"]
    for overrides in ([], bad):
        started_s = time.process_time()
        from moe_fragment.train.preflight.review import check_recipe

        warnings = check_recipe(Recipe.load("tune", overrides))
        print(f"checks: {time.process_time() - started_s:.1f} CPU s; {warnings or 'no problem'}")


def compare_traffic(data: Path, layers: int | None) -> None:
    """Print the predicted and the measured bytes per step with token dispatch, whose traffic depends on the data."""
    overrides = [f"train.steps={STEPS}", "data.eval_sequences=2", "placement.policy=even"]
    if layers:
        overrides.append(f"model.config.num_hidden_layers={layers}")
    run("init", "traffic", f"--data={data}", *overrides)
    report, _ = run("launch", "traffic", "--dry-run")
    run("launch", "traffic", "--quiet")
    predicted = sum(link["bytes_per_step"] for link in report["links"])
    measured = RunLog(Path("runs/traffic")).wan_bytes()[..., 0].sum() / STEPS
    print(
        f"predicted {predicted / 1e6:.1f} MB per step, measured {measured / 1e6:.1f} "
        f"({predicted / measured - 1:+.1%}); predicted step time: {report['step_s']}"
    )


def main() -> None:
    """Run the measurements in a temporary directory."""
    parser = fleet.command_line("starter", __doc__)
    parser.add_argument("--data", type=os.path.abspath, help="conversations for the traffic comparison")
    parser.add_argument("--layers", type=int, help="cut the reference model to this many layers")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as home:
        os.chdir(home)
        write_hub_cache(Path("hub"))
        with (
            mock.patch.dict(os.environ, HF_HUB_OFFLINE="1", HF_HUB_CACHE=f"{home}/hub"),
            mock.patch.multiple(constants, HF_HUB_OFFLINE=True, HF_HUB_CACHE=f"{home}/hub"),
        ):
            measure_time()
        if options.data:
            compare_traffic(Path(options.data), options.layers)


if __name__ == "__main__":
    main()
