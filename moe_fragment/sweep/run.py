"""Sequential execution of a sweep's jobs.

Complete runs are skipped and interrupted runs resume from their checkpoints. If a run fails, its error is saved to
`failed.txt` in its directory and the sweep continues.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence

from tqdm import tqdm

from moe_fragment.launch import LaunchError, is_complete, launch
from moe_fragment.schema import ConfigError
from moe_fragment.sweep.config import Sweep, SweepJob
from moe_fragment.sweep.scores import ScoringError, discard_scores, needs_scores, score_run

FAILED = "failed.txt"


class SweepError(RuntimeError):
    """Raised when runs of a sweep have failed. The message lists them."""


def run_sweep(sweep: Sweep, *, quiet: bool = False) -> list[SweepJob]:
    """Run all incomplete jobs and return those that failed. `quiet` hides the progress bars.

    Raises:
        ConfigError: if a run directory contains a run with different settings, or the test files are unusable.
        KeyboardInterrupt: if interrupted. Calling again resumes the sweep.
    """
    pending = [job for job in sweep.jobs if needs_scores(sweep, job) or not is_complete(job.recipe)]
    _check_existing_runs(sweep, pending)
    done = len(sweep.jobs) - len(pending)
    failed = []
    hidden = quiet or None  # with None, tqdm shows the bar only on a terminal
    name = f"sweep {sweep.config.name}"
    with tqdm(total=len(sweep.jobs), initial=done, desc=name, unit="run", disable=hidden) as bar:
        for job in pending:
            bar.set_postfix_str(job.label)
            try:
                if not is_complete(job.recipe):
                    discard_scores(job)
                    launch(sweep.recipe, job.overrides, quiet=quiet, accepted=True)
                if needs_scores(sweep, job):
                    score_run(sweep, job, quiet=quiet)
            except (LaunchError, ScoringError, ConfigError, OSError) as error:
                _record_failure(job, str(error))
                failed.append(job)
                bar.write(f"run {job.label} failed: {error}", file=sys.stderr)
            else:
                (job.recipe.run_directory / FAILED).unlink(missing_ok=True)
            bar.update()
    return failed


def failure(job: SweepJob) -> str | None:
    """Return the error message of the job's last attempt, or None if it did not fail."""
    path = job.recipe.run_directory / FAILED
    return path.read_text(encoding="utf-8").strip() if path.is_file() else None


def _check_existing_runs(sweep: Sweep, jobs: Sequence[SweepJob]) -> None:
    """Raise ConfigError if a job would resume a run with different settings, which would mix two experiments."""
    for job in jobs:
        for cluster in job.recipe.fleet().names:
            written = job.recipe.run_directory / cluster / "recipe.yaml"
            if written.is_file() and not job.recipe.is_in(written):
                raise ConfigError(
                    f"{sweep.path}: run {job.name}: {job.recipe.run_directory} holds a run with other settings; "
                    "delete that directory, or give the sweep another name"
                )


def _record_failure(job: SweepJob, reason: str) -> None:
    directory = job.recipe.run_directory
    directory.mkdir(parents=True, exist_ok=True)
    (directory / FAILED).write_text(reason + "\n", encoding="utf-8")
