"""The dialogue of `moe-fragment jobs --submit` and `--cancel`. Only results go to standard output."""

from __future__ import annotations

import os
import shlex
import sys
from pathlib import Path
from typing import Any

import typer

from moe_fragment.commands import print_warnings
from moe_fragment.commands.export import export_command
from moe_fragment.launch.platforms.cancellation import cancel_all, find_jobs
from moe_fragment.launch.platforms.clients.tool import PlatformError
from moe_fragment.launch.platforms.job_set import JobOptions, JobSet, build_jobs
from moe_fragment.launch.platforms.record import lock_run
from moe_fragment.launch.platforms.submission import Submission
from moe_fragment.launch.platforms.summary import describe_submission
from moe_fragment.schema import ConfigError
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.recipe import Recipe
from moe_fragment.topology.platforms import PlatformName


def submit_run(
    config: FleetConfig, recipe: Path, options: JobOptions, cancel_command: str, *, yes: bool
) -> dict[str, Any]:
    """Show what would be rented, ask for confirmation unless `yes`, and start the jobs that are not running."""
    job_set = build_jobs(config, options, for_submission=True)
    with lock_run(config.name):
        _report("checking the bucket and looking for running jobs")
        submission = Submission(job_set, recipe)
        if submission.pending:
            submission.warnings += _check_model_and_data(job_set)
            _report(describe_submission(submission))
            for note in _traffic_cost(job_set.deployment.config):
                _report(f"{note[0].upper()}{note[1:]}.")
            print_warnings(submission.warnings)
            _confirm("Start these jobs?", yes)
            try:
                submission.start(_report)
            except PlatformError as error:
                raise PlatformError(f"{error}\nTo stop all jobs of the run: {cancel_command}") from None
    return {
        "directory": str(job_set.directory),
        "submitted": submission.pending,
        "already_running": submission.running,
        "final_step": submission.final_step,
        "secret_file": str(submission.secret_file),
        "commands": [] if submission.final_step else submission.manual_commands(),
        "logs": {name: shlex.join(client.logs_command()) for name, client in submission.clients.items()},
        "next": _next_commands(config, cancel_command),
        "warnings": submission.warnings,
    }


def print_submission(outcome: dict[str, Any]) -> None:
    """Print the result of `submit_run`."""
    if outcome["final_step"]:
        print(
            f"the run has already finished at step {outcome['final_step']}, so nothing was submitted; to train on, "
            "raise its length, or set another `name` to start a new run"
        )
    if outcome["already_running"]:
        print(f"already running, and left unchanged: {', '.join(outcome['already_running'])}")
    if outcome["submitted"]:
        print(f"submitted {', '.join(outcome['submitted'])}")
        print(f"keep {outcome['secret_file']}: the stored run cannot be read without this secret")
    for command in outcome["commands"]:
        print(f"now run: {command}")
    for name in (*outcome["already_running"], *outcome["submitted"]):
        print(f"logs:    {outcome['logs'][name]}")
    for purpose, command in outcome["next"].items():
        print(f"{purpose}:  {command}")


def cancel_run(config: FleetConfig, recipe: Path, platform: PlatformName | None, *, yes: bool) -> list[str]:
    """Cancel the run's jobs after a confirmation, and return their descriptions."""
    with lock_run(config.name):
        clients, problems = find_jobs(config, recipe, platform)
        if clients:
            _report("\n".join(map(str, clients)))
            _confirm("Cancel these jobs? Steps since the last stored checkpoint may be lost.", yes)
            problems += cancel_all(clients, _report)
    if problems:
        raise PlatformError("\n".join([*problems, "Repeat this command when the platform is available."]))
    return [*map(str, clients)]


def _check_model_and_data(job_set: JobSet) -> list[str]:
    """Check a recipe as its jobs will at startup, unless some of its inputs may exist only on other machines."""
    config = job_set.deployment.config
    has_own_hosts = any(
        not (cluster.is_local or cluster.is_on_platform) for cluster in config.fleet().clusters
    )
    if (
        not isinstance(config, Recipe)
        or has_own_hosts
        or any(job.inputs.has_remote_paths for job in job_set.jobs)
    ):
        return []
    from moe_fragment.train.preflight.submission import check_before_renting

    return check_before_renting(config)


def _traffic_cost(config: FleetConfig) -> list[str]:
    """Return notes on the price of a recipe's traffic, which the price of its machines does not include."""
    if not isinstance(config, Recipe) or not config.fleet().has_accelerators:
        return []
    from moe_fragment.train.preflight.data_lengths import find_sample, sampled_job
    from moe_fragment.train.preflight.traffic_cost import describe_traffic_cost

    try:
        return describe_traffic_cost(config, sampled_job(config, find_sample(config)))
    except ValueError:  # The review has warned that the planner cannot describe this recipe.
        return ["the cost of traffic is not predicted"]


def _next_commands(config: FleetConfig, cancel_command: str) -> dict[str, str]:
    address = config.remote_storage_path
    if address is None:
        return {"cancel": cancel_command}
    export = export_command(address)
    base = config.model.pretrained if isinstance(config, Recipe) else None
    if base and os.path.isdir(base) and not os.path.isabs(base):  # checkpoints name the machine's copy
        export += f" --base {shlex.quote(os.path.abspath(base))}"
    return {
        "status": shlex.join(["moe-fragment", "status", address]),
        "cancel": cancel_command,
        "export": export,
    }


def _confirm(question: str, yes: bool) -> None:
    if yes:
        return
    if sys.stdin is None or not sys.stdin.isatty():
        raise ConfigError("there is no terminal to confirm this on, so nothing was changed; add --yes")
    sys.stderr.write(f"{question} [y/N] ")
    sys.stderr.flush()
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        _report("nothing was changed")
        raise typer.Exit(1)


def _report(message: str) -> None:
    print(message, file=sys.stderr, flush=True)
