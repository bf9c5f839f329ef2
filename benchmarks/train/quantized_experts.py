"""Memory, speed and test loss of a LoRA fine-tune with quantized and with unquantized frozen experts.

Each variant runs `init`, `launch` and `export` on the same examples, with the same seed. The merged export is then
evaluated in plain transformers, in fp32. Speed counts the CPU time of all processes between the first and last step.
A second call with the same `--out` skips the variants that have finished.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import statistics
import subprocess
import sys
import time
from dataclasses import asdict
from pathlib import Path
from typing import Any

import psutil

from benchmarks.fleet import answer, command_line, table
from moe_fragment import Recipe
from moe_fragment.observe import RunLog
from moe_fragment.observe.follow import Follower
from moe_fragment.observe.paired_comparison import margin_of_error
from moe_fragment.sweep.exact_match import Scores
from moe_fragment.sweep.scores import read_test_examples, score_export

COLUMNS = {
    "expert_quantization": "{variant}",
    "peak memory of a rank, GB": "{peak_gb:.2f}",
    "tokens per CPU second": "{rate:.1f}",
    "test loss per token": "{loss:.4f}",
    "difference from the first row": "{difference:+.4f} ± {margin:.4f}",
    "exact answers": "{accuracy:.0%}",
}
LEGEND = """\
  difference: with a 95 % interval over the test examples; it does not cover other seeds
  exact answers: the share of answers in which every token is the most likely one"""
COMMAND = [sys.executable, "-m", "moe_fragment.cli"]
POLL_S = 0.25


def cpu_seconds(launcher: psutil.Process) -> float:
    """Return the CPU time that the launcher's running descendants have used."""
    total = 0.0
    for process in launcher.children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):
            times = process.cpu_times()
            total += times.user + times.system
    return total


def train(project: Path, run: Path) -> dict[str, float]:
    """Launch the recipe in `project`, and return its speed and peak memory."""
    follower = Follower(run, Recipe.load(project / "recipe.yaml").fleet().names, since=0.0)
    clock_s: dict[int, float] = {}
    with psutil.Popen([*COMMAND, "launch", project], cwd=project, stdout=sys.stderr) as launcher:
        while launcher.poll() is None:
            status = follower.latest_status()
            if status is not None and status.step not in clock_s:
                clock_s[status.step] = cpu_seconds(launcher)
            time.sleep(POLL_S)
    if launcher.returncode:
        raise subprocess.CalledProcessError(launcher.returncode, launcher.args)
    steps = RunLog(run).steps
    first = min(clock_s)
    last = max(clock_s)
    tokens = steps.loc[steps["step"].between(first + 1, last), "input_tokens"].sum()
    return {
        "rate": float(tokens / (clock_s[last] - clock_s[first])),
        "peak_gb": float(steps["peak_memory_bytes"].max() / 1e9),
    }


def measure(variant: str, options: argparse.Namespace) -> dict[str, Any]:
    """Train, export and evaluate one variant, unless its result is already stored."""
    project = options.out.resolve() / variant
    result_file = project / "result.json"
    run = project / "runs" / variant
    if not (project / "recipe.yaml").exists():
        overrides = [
            f"model.expert_quantization={variant}",
            f"train.steps={options.steps}",
            "train.eval_every=0",
            "data.eval_sequences=2",
            *options.overrides,
        ]
        command = [*COMMAND, "init", project, "--data", options.data / "train.jsonl", *overrides]
        subprocess.run(command, stdout=sys.stderr, check=True)
    if not result_file.exists():
        result_file.write_text(json.dumps(train(project, run)))
    result = json.loads(result_file.read_text())
    if "scores" not in result:
        recipe = Recipe.load(project / "recipe.yaml")
        examples = read_test_examples(recipe, str(options.data / "test.jsonl"), options.test_examples)
        result["scores"] = asdict(score_export(run, examples))
        result_file.write_text(json.dumps(result))
    return {"variant": variant, **result}


def summarize(result: dict[str, Any], baseline: dict[str, Any]) -> dict[str, Any]:
    """Return a variant's row of the table."""
    scores = Scores(**result["scores"])
    length = statistics.mean(scores.tokens)
    pairs = zip(scores.losses, baseline["scores"]["losses"], strict=True)
    differences = [(ours - theirs) / length for ours, theirs in pairs]
    return {
        **{name: value for name, value in result.items() if name != "scores"},
        "loss": scores.loss,
        "difference": statistics.mean(differences),
        "margin": margin_of_error(differences),
        "accuracy": scores.accuracy,
    }


def main() -> None:
    parser = command_line("quantized_experts", __doc__, LEGEND)
    parser.add_argument("data", type=Path, help="a folder written by benchmarks.task.data")
    parser.add_argument("overrides", nargs="*", help="settings to pass to `init`")
    parser.add_argument("--out", type=Path, default=Path("runs/quantized-experts"), help="where to write")
    parser.add_argument("--variants", nargs="+", default=["none", "int4"], help="the formats to compare")
    parser.add_argument("--steps", type=int, default=30, help="training steps")
    parser.add_argument("--test-examples", type=int, default=1000, help="the most examples to evaluate")
    options = parser.parse_args()
    results = [measure(variant, options) for variant in options.variants]
    rows = [summarize(result, results[0]) for result in results]
    answer("quantized_experts", {"rows": rows}, table(COLUMNS, rows), as_json=options.json)


if __name__ == "__main__":
    main()
