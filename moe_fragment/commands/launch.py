"""`moe-fragment launch` and `demo`: train on all clusters of a fleet."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from moe_fragment.commands import (
    Detach,
    Json,
    Overrides,
    ParentPid,
    Quiet,
    print_json,
    print_warnings,
    shipped_or_file,
)
from moe_fragment.commands.export import best_export_command, path_argument
from moe_fragment.commands.script import Script, with_script
from moe_fragment.import_speedup import heavy_imports
from moe_fragment.prose import join_names
from moe_fragment.shipped import shipped

if TYPE_CHECKING:
    from moe_fragment.settings.fleet import FleetConfig


def demo(
    overrides: Overrides = None, as_json: Json = False, quiet: Quiet = False, parent_pid: ParentPid = None
) -> None:
    """Train a small demo model on two local clusters.

    Takes a few minutes. The clusters are joined by an emulated link and train on help texts and source code found on
    this machine. Results go to runs/demo. Equivalent to `moe-fragment launch demo`.

    \b
      moe-fragment demo
      moe-fragment demo train.steps=20
    """
    launch(shipped("recipe")["demo"], overrides, as_json, quiet, parent_pid)


def launch(
    recipe: Annotated[
        Path,
        typer.Argument(
            metavar="RECIPE",
            help="A YAML config, a directory created by `init`, or the name of a built-in example such as "
            "demo. With --script, the config holds only the fleet settings.",
            autocompletion=shipped_or_file("recipe"),
        ),
    ],
    overrides: Overrides = None,
    as_json: Json = False,
    quiet: Quiet = False,
    parent_pid: ParentPid = None,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Validate the config and show what would be started.")
    ] = False,
    detach: Detach = False,
    stop: Annotated[
        bool, typer.Option("--stop", help="Tell a running launch to save a checkpoint and exit.")
    ] = False,
    script: Script = None,
) -> None:
    """Train a recipe, or your own script, on all clusters.

    Clusters start on this machine, over ssh or through Slurm, as the topology specifies. Each writes to
    runs/NAME/CLUSTER, and remote logs are copied here. An interrupted run resumes from its last checkpoint.

    A script receives the arguments after `--`. It must exist on every host, at the same absolute path or at the same
    relative path from the cluster's start.directory.

    The built-in examples are demo (a small MoE on two local clusters), finetune (LoRA on a 1.3B MoE) and many-experts
    (top-8 of 64 experts). Four more show parallelism: expert-parallel, tensor-parallel and pipeline within a cluster,
    and chain (one pipeline across three clusters).

    \b
      moe-fragment launch my-run/recipe.yaml train.steps=200 name=longer
      moe-fragment launch recipe.yaml topology=fleet.yaml
      moe-fragment launch fleet.yaml --script train.py -- --lr 3e-4
    """
    from moe_fragment.observe.run_warnings import run_warnings
    from moe_fragment.settings.recipe import load_config

    overrides = with_script(overrides, script)
    config = load_config(recipe, overrides)
    if dry_run and config.script:
        _dry_run_script(config, as_json=as_json)
        return
    if dry_run:
        with heavy_imports():
            from moe_fragment.commands.dry_run import print_dry_run
            from moe_fragment.train.preflight.dry_run import dry_run_report

            report = dry_run_report(recipe, overrides)
        if as_json:
            print_json(report)
        else:
            print_dry_run(report)
        print_warnings(report["warnings"])
        return
    if detach or stop:
        _detach_or_stop(recipe, config, overrides, stop=stop, as_json=as_json, quiet=quiet)
        return
    if parent_pid is not None:
        from moe_fragment.launch.parent_watch import exit_with_parent

        exit_with_parent(parent_pid)
    with heavy_imports():
        from moe_fragment.launch import launch as start
        from moe_fragment.launch.attach import DetachInterrupt

    try:
        outcome = start(recipe, overrides, quiet=quiet)
    except DetachInterrupt as interrupt:
        sys.stderr.write(f"{interrupt}\n")
        print_warnings(run_warnings(config.run_directory))
        return
    if as_json:
        print_json(outcome)
    else:
        _print_outcome(recipe, config, overrides, outcome)
    print_warnings(outcome.get("warnings", ()))


def _print_outcome(recipe: Path, config: FleetConfig, overrides: list[str], outcome: dict[str, Any]) -> None:
    """Print a summary of a finished run, and suggest what the user should do next.

    The summary omits the run's warnings.
    """
    from moe_fragment.catalog.early_stop import EarlyStop
    from moe_fragment.observe.report import print_report
    from moe_fragment.observe.runlog import RunLog
    from moe_fragment.status.report import summary_with_health

    run = outcome["run_dir"]
    print_report({**summary_with_health(RunLog(run)), "warnings": []})
    stop = EarlyStop.of_run(Path(run))
    if stop is not None:
        print(f"{stop.message}. To train on, raise the patience")
    if retiring := join_names(config.placement.hand_over):
        print(f"next: remove {retiring} from the topology, and launch without placement.hand_over")
    elif outcome["elsewhere"] and config.script:
        print(f"next: moe-fragment collect {shlex.join([path_argument(recipe), *overrides])}")
    elif not config.script:
        print(f"next: {best_export_command(run, saves_best=config.train.saves_best)}")


def _dry_run_script(config: FleetConfig, *, as_json: bool) -> None:
    """Run the pre-launch checks for a script, and show where its ranks would start."""
    from moe_fragment.doctor import before_start
    from moe_fragment.launch import place_ranks
    from moe_fragment.launch.preflight import count_gpus
    from moe_fragment.launch.remote.ssh import host_of

    before_start(config, say=lambda warning: print(warning, file=sys.stderr))
    topology, command = config.fleet(), [str(config.script), *config.script_args]
    if any(spec.is_local and spec.accelerator != "cpu" for spec in topology.clusters):
        place_ranks(topology, count_gpus())
    clusters = [
        {"name": spec.name, "host": host_of(spec) or "this machine", "ranks": spec.size}
        for spec in topology.clusters
    ]
    if as_json:
        print_json({"run_dir": config.run_directory, "command": command, "clusters": clusters})
        return
    print(f"Every rank would run: {shlex.join(command)}")
    for cluster in clusters:
        print("  cluster {name}: {ranks} rank(s), started on {host}".format_map(cluster))
    print("Memory and traffic are not estimated, because the script builds the model.")
    print(f"Results go to {config.run_directory}. Nothing was started.")


def _detach_or_stop(
    recipe: Path, config: FleetConfig, overrides: list[str], *, stop: bool, as_json: bool, quiet: bool
) -> None:
    """Start a launcher in the background, or stop a running one."""
    from moe_fragment.launch import attach
    from moe_fragment.observe.run_warnings import run_warnings

    outcome: dict[str, Any] = {"run_dir": config.run_directory}
    if stop:
        attach.stop(config, quiet=quiet or as_json)
        text = f"run {config.name} has stopped; rerun the command without --stop to resume"
    else:
        process, log = attach.detach(recipe, config, overrides)
        outcome |= {"process": process, "log": log}
        text = (
            f"run {config.name} is running as process {process}; its log is {log}\n"
            "rerun without --detach to see its progress, or with --stop to save and stop it"
        )
    if warnings := run_warnings(config.run_directory):
        outcome["warnings"] = warnings
    if as_json:
        print_json(outcome)
    else:
        print(text)
    print_warnings(warnings)
