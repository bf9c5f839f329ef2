"""Compare the memory that `launch --dry-run` predicts with the peak resident memory of real runs.

Each case launches two clusters on the CPU, merges their updates 12 times, saves two checkpoints and evaluates. A third
of the model's parameters are in the trunk. The exit status is 1 if any prediction is off by more than 15 %.
"""

from __future__ import annotations

import contextlib
import json
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import psutil

from benchmarks import fleet
from moe_fragment.observe import RunLog

TOLERANCE, MERGES = 0.15, 12
WIDTHS = {"20M": (320, 216), "200M": (1024, 688)}
"""The hidden size and the experts' intermediate size of each model, by its parameter count."""
STRATEGIES: dict[str, tuple[dict[str, Any], int]] = {
    "allreduce": ({}, MERGES),
    "diloco": ({"every": 1}, MERGES),
    "streaming_diloco": ({"every": 5, "fragments": 4, "codec": "fp4"}, 17),
}
"""The `sync` settings and the number of steps of each strategy."""
COLUMNS = {
    "model": "{model}",
    "strategy": "{strategy}",
    "merges": "{merges}",
    "predicted, GB": "{predicted_gb:.2f}",
    "measured, GB": "{measured_gb:.2f}",
    "error": "{error:+.1%}",
}
_POLL_S = 0.05


def build_recipe(model: str, strategy: str, out: Path) -> dict[str, Any]:
    """Return the recipe of one case, which writes its run under `out`."""
    (width, expert_width), (sync, steps) = WIDTHS[model], STRATEGIES[strategy]
    config = {
        "vocab_size": 16 * width,
        "tie_word_embeddings": False,
        "hidden_size": width,
        "moe_intermediate_size": expert_width,
        "num_hidden_layers": 8,
        "num_attention_heads": width // 64,
        "num_key_value_heads": width // 64,
        "head_dim": 64,
        "num_experts": 8,
        "num_experts_per_tok": 2,
    }
    return {
        "name": "run",
        "out": str(out),
        "model": {"architecture": "moe_fragment", "config": config},
        "data": {"sequence_length": 16, "eval_sequences": 2},
        "topology": "two-local",
        "deepspeed": "zero1-fp32",
        "sync": {"strategy": strategy, **sync},
        "train": {
            "steps": steps,
            "global_batch_size": 2,
            "warmup_steps": 2,
            "checkpoint_every": 2 * steps // 3,
        },
    }


def peak_resident_bytes(command: Sequence[str]) -> dict[tuple[str, int], int]:
    """Run a launch command, and return the kernel's record of peak resident memory by cluster name and rank.

    The record is read until the rank exits, because the run log does not cover the last checkpoint and evaluation.
    """
    peaks: dict[tuple[str, int], int] = {}
    with psutil.Popen(command, stdout=sys.stderr) as launcher:
        try:
            while launcher.poll() is None:
                ranks = _find_ranks(launcher)
                for _ in range(20):  # searching for processes costs far more than reading their records
                    for rank, status in ranks.items():
                        with contextlib.suppress(OSError):
                            if found := re.search(r"VmHWM:\s*(\d+) kB", status.read_text()):
                                peaks[rank] = max(peaks.get(rank, 0), 1024 * int(found[1]))
                    time.sleep(_POLL_S)
        finally:
            if launcher.poll() is None:
                launcher.terminate()
    if launcher.returncode:
        raise subprocess.CalledProcessError(launcher.returncode, command)
    return peaks


def _find_ranks(launcher: psutil.Process) -> dict[tuple[str, int], Path]:
    ranks: dict[tuple[str, int], Path] = {}
    for child in launcher.children(recursive=True):  # a rank is listed before its own children
        with contextlib.suppress(psutil.Error, KeyError, ValueError):
            words = child.cmdline()
            rank = words[words.index("--cluster") + 1], int(child.environ()["RANK"])
            ranks.setdefault(rank, Path(f"/proc/{child.pid}/status"))
    return ranks


def measure(model: str, strategy: str, overrides: Sequence[str] = ()) -> dict[str, Any]:
    """Predict and run one case, and return its row of the table for the cluster with the larger error."""
    with tempfile.TemporaryDirectory(prefix="memory-") as folder:
        path = Path(folder, "recipe.yaml")
        path.write_text(json.dumps(build_recipe(model, strategy, Path(folder))))
        command = [sys.executable, "-m", "moe_fragment.cli", "launch", str(path), *overrides]
        report = json.loads(subprocess.check_output([*command, "--dry-run", "--json"]))
        peaks = peak_resident_bytes([*command, "--quiet"])
        steps = RunLog(report["run_dir"]).steps
        if any("checkpoints pause training" in log.read_text() for log in Path(folder).rglob("*.log")):
            fleet.say(
                "memory: this host had no room for a checkpoint snapshot, so the measured peak is too low"
            )
    merged = steps if strategy == "allreduce" else steps.dropna(subset="trunk_distance")
    pairs = [
        (cluster["memory_bytes"], max(peaks[cluster["name"], rank] for rank in range(cluster["ranks"])))
        for cluster in report["clusters"]
    ]
    predicted, measured = max(pairs, key=lambda pair: abs(pair[0] / pair[1] - 1))
    return {
        "model": model,
        "strategy": strategy,
        "parameters": report["parameters"]["total"],
        "merges": int(merged.step.nunique()),
        "rank_peak_bytes": [peaks[rank] for rank in sorted(peaks)],
        "predicted_gb": predicted / 1e9,
        "measured_gb": measured / 1e9,
        "error": predicted / measured - 1,
    }


def main() -> None:
    parser = fleet.command_line("memory", __doc__, "  error     negative if the prediction is too low")
    parser.add_argument(
        "overrides", nargs="*", metavar="section.field=value", help="recipe fields to override"
    )
    parser.add_argument(
        "--models", nargs="+", choices=WIDTHS, default=[*WIDTHS], help="200M needs 18 GB of free memory"
    )
    parser.add_argument(
        "--strategies", nargs="+", choices=STRATEGIES, default=[*STRATEGIES], help="default: all"
    )
    parser.add_argument(
        "--results",
        type=Path,
        metavar="FILE",
        help="save each case to this JSON file, and skip those already in it",
    )
    options = parser.parse_args()
    saved = json.loads(options.results.read_text()) if options.results and options.results.exists() else {}
    rows = []
    for model in options.models:
        for strategy in options.strategies:
            if (case := " ".join([model, strategy, *options.overrides])) not in saved:
                saved[case] = measure(model, strategy, options.overrides)
                fleet.say(f"memory: {saved[case]}")
                if options.results:
                    options.results.write_text(json.dumps(saved, indent=1))
            rows.append(saved[case])
    fleet.answer("memory", {"rows": rows}, fleet.table(COLUMNS, rows), as_json=options.json)
    sys.exit(any(abs(row["error"]) > TOLERANCE for row in rows))


if __name__ == "__main__":
    main()
