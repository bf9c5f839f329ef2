"""Run a study of the task benchmark, and add each run's results to the recorded tables as soon as it ends.

A study is a sweep that reads a folder written by `benchmarks.task.data`. Runs that are already recorded are skipped, so
a study can be continued on another machine. To measure them again, name an empty folder with `--record`.
"""

from __future__ import annotations

import argparse
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import pandas as pd
from filelock import FileLock

from benchmarks.fleet import say
from benchmarks.task.baselines import BASELINES
from moe_fragment.observe.task_results import HEADINGS, task_results
from moe_fragment.sweep import Sweep, SweepJob, build_table, run_sweep
from moe_fragment.sweep.exact_match import Scores
from moe_fragment.sweep.scores import stored_scores
from moe_fragment.sweep.table import CURVES_FILE, MERGES_FILE, TABLE_FILE

HERE = Path(__file__).resolve().parent
RECORDED = HERE.parents[1] / "notebooks" / "recorded" / "task"
EXAMPLES_FILE = "examples.csv"
"""The loss and the exact match of each test example, by its position. It holds no text."""


class Study(NamedTuple):
    """A sweep, and the runs without a fleet that it is compared with."""

    sweep: Path
    baselines: tuple[str, ...] = ()
    """Keys of `BASELINES`, which use the recipe of the sweep's first job."""


STUDIES = {
    "four-sites": Study(HERE / "four-sites.yaml"),
    "screening": Study(HERE / "screening.yaml"),
    "adapters": Study(HERE / "adapters.yaml"),
    "snips": Study(HERE / "snips.yaml", baselines=("trl", "untuned")),
}


def load_study(name: str, data: Path, out: Path) -> Sweep:
    """Return the sweep of a study on the files in `data`."""
    return Sweep.load(STUDIES[name].sweep, [f"name={name}", f"out={out}", f"data.data_dir={data.resolve()}"])


def is_recorded(directory: Path, run: str, seed: int) -> bool:
    """Return whether the tables in `directory` have the results of a run."""
    if not (directory / TABLE_FILE).exists():
        return False
    rows = pd.read_csv(directory / TABLE_FILE)
    return bool(((rows["run"] == run) & (rows["seed"] == seed)).any())


def record(sweep: Sweep, directory: Path, tables: dict[str, pd.DataFrame], scores: Scores) -> None:
    """Add one run's rows to the CSV files that `tables` names, in the order of the sweep's runs."""
    run, seed = tables[TABLE_FILE].loc[0, ["run", "seed"]]
    losses = " ".join(f"{loss:.3f}" for loss in scores.losses)
    exact = " ".join(str(int(match)) for match in scores.exact)
    examples = pd.DataFrame([{"run": run, "seed": seed, "losses": losses, "exact": exact}])
    order = {job.name: index for index, job in enumerate(sweep.jobs)}
    directory.mkdir(parents=True, exist_ok=True)
    with FileLock(sweep.directory / "record.lock"):
        # The table is written last, because its rows mark a run as recorded.
        for name, added in sorted(
            (tables | {EXAMPLES_FILE: examples}).items(), key=lambda item: item[0] == TABLE_FILE
        ):
            path = directory / name
            earlier = pd.read_csv(path) if path.exists() else added
            kept = earlier[(earlier["run"] != run) | (earlier["seed"] != seed)]
            rows = pd.concat([kept, added]).infer_objects()
            rows = rows.sort_values("run", key=lambda runs: runs.map(order), kind="stable")
            rows.to_csv(path, index=False, float_format="%.6g")
    say(f"{run}-s{seed}: loss {scores.loss:.4f}, accuracy {scores.accuracy:.1%}")


def measure(sweep: Sweep, job: SweepJob, directory: Path) -> None:
    """Train and score one job, and record its results in `directory`."""
    single = replace(sweep, jobs=(job,))
    if run_sweep(single):
        raise SystemExit(f"run {job.label} failed")
    results = build_table(single)
    scores = stored_scores(single, job)
    assert scores is not None
    # The budgets of these columns depend on the other runs of the table.
    rows = results.rows.drop(columns=results.rows.filter(like="loss_at_").columns)
    record(
        sweep, directory, {TABLE_FILE: rows, CURVES_FILE: results.curves, MERGES_FILE: results.merges}, scores
    )


def measure_baseline(sweep: Sweep, job: SweepJob, directory: Path) -> None:
    """Like `measure`, for a job that is named after one of `BASELINES`."""
    assert sweep.config.test_files is not None
    test_file = Path(job.recipe.data.resolve(sweep.config.test_files))
    scores = BASELINES[job.name](job.recipe, test_file, sweep.config.test_examples)
    row = {"run": job.name, "seed": job.seed, "status": "complete", "clusters": 1, "wan_bytes": 0}
    record(sweep, directory, {TABLE_FILE: pd.DataFrame([row | scores.columns()])}, scores)


def markdown_table(directory: Path) -> str:
    """Return the recorded results of a study as the manual shows them."""
    results = task_results(pd.read_csv(directory / TABLE_FILE)).values()
    rows = [HEADINGS, ("---",) * len(HEADINGS), *(result.cells() for result in results)]
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("study", choices=STUDIES, help="the study to run")
    parser.add_argument("data", type=Path, help="a folder written by benchmarks.task.data")
    parser.add_argument("--only", nargs="+", metavar="RUN", help="only these runs, such as exact or exact-s0")
    parser.add_argument(
        "--out", type=Path, default=Path("runs/task-benchmark"), help="where to write the runs"
    )
    parser.add_argument("--record", type=Path, default=RECORDED, help="where to write the tables")
    options = parser.parse_args()
    sweep = load_study(options.study, options.data, options.out)
    jobs = sorted(sweep.jobs, key=lambda job: job.seed)
    jobs += [replace(jobs[0], name=name) for name in STUDIES[options.study].baselines]
    chosen = [job for job in jobs if not options.only or {job.name, job.label} & set(options.only)]
    if not chosen:
        parser.error(f"--only: expected some of {', '.join(job.label for job in jobs)}")
    directory = options.record / options.study
    for job in chosen:
        if not is_recorded(directory, job.name, job.seed):
            function = measure_baseline if job.name in BASELINES else measure
            function(sweep, job, directory)
    print(markdown_table(directory))


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        raise SystemExit("interrupted; run the same command to continue") from None
