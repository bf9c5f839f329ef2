"""The part of a run that evaluations and samples take, with the recipe that `moe-fragment init` writes.

All times come from the log of one run. The total is the sum of the steps, evaluations and samples, without startup and
checkpoints. A busy machine slows down computation but not emulated links, and so overstates the result. Repeat the
command to resume an interrupted run.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

from benchmarks.fleet import answer, command_line, table
from moe_fragment import Recipe, RunLog
from moe_fragment.observe.samples import SAMPLES
from moe_fragment.shipped import home

NAME = "evaluation-time"
COLUMNS = {
    "cluster": "{cluster}",
    "steps": "{steps}",
    "evaluations": "{evaluations}",
    "training, s": "{training_s:.1f}",
    "held-out loss, s": "{evaluation_s:.1f}",
    "samples, s": "{samples_s:.1f}",
    "part of the run": "{fraction:.1%}",
}


def measure(run: Path) -> list[dict[str, Any]]:
    """Return each cluster's times. A step that was repeated after a restart counts once, as does its evaluation."""
    log = RunLog(run)
    rows = []
    for cluster, steps in log.steps.groupby("cluster", sort=False, observed=True):
        events = log.events[log.events.cluster == cluster]
        evaluations, samples = (
            {event.step: event.fields["took_s"] for event in events[events.kind == kind].itertuples()}
            for kind in ("evaluation", SAMPLES)
        )
        training_s = float(steps.step_s.sum())
        evaluation_s = sum(evaluations.values())
        samples_s = sum(samples.values())
        rows.append(
            {
                "cluster": cluster,
                "steps": len(steps),
                "evaluations": len(evaluations),
                "training_s": training_s,
                "evaluation_s": evaluation_s,
                "samples_s": samples_s,
                "fraction": (evaluation_s + samples_s) / (training_s + evaluation_s + samples_s),
            }
        )
    return rows


def run_command(directory: Path, *words: str) -> None:
    """Run `moe-fragment` in `directory`, with its output on standard error."""
    command = [sys.executable, "-m", "moe_fragment.cli", *words]
    subprocess.run(command, cwd=directory, stdout=sys.stderr, check=True)


def main(argv: list[str] | None = None) -> None:
    """Write the recipe unless it exists, train it to its end, and print the times."""
    parser = command_line("evaluation_time", __doc__)
    parser.epilog = "Further arguments go to init, such as --cluster=cpu or train.epochs=1."
    parser.add_argument("model", help="a directory or a name on the Hugging Face Hub")
    parser.add_argument("--data", type=Path, default=home() / "recipes" / "data" / "helpdesk.jsonl")
    parser.add_argument("--out", type=Path, default=Path("runs") / NAME, help="holds the recipe and the run")
    options, init_arguments = parser.parse_known_args(argv)
    model = str(Path(options.model).resolve()) if Path(options.model).is_dir() else options.model
    options.out.mkdir(parents=True, exist_ok=True)
    if not (options.out / NAME / "recipe.yaml").exists():
        data = options.data.resolve()
        run_command(options.out, "init", NAME, f"--model={model}", f"--data={data}", *init_arguments)
    recipe = Recipe.load(options.out / NAME)
    if recipe.model.pretrained != model:
        parser.error(f"{options.out} holds a run of {recipe.model.pretrained}; choose another --out")
    run_command(options.out, "launch", NAME)
    rows = measure(options.out / recipe.run_directory)
    settings = {
        "train.eval_every": recipe.train.eval_every,
        "data.eval_sequences": recipe.data.eval_sequences,
        "train.sample_tokens": recipe.train.sample_tokens,
    }
    heading = ", ".join(f"{name}: {value}" for name, value in settings.items())
    answer(
        "evaluation_time",
        {"settings": settings, "rows": rows},
        f"{heading}\n\n{table(COLUMNS, rows)}",
        as_json=options.json,
    )


if __name__ == "__main__":
    main()
