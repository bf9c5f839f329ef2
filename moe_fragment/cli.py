"""The `moe-fragment` command. Heavy imports happen inside the commands, so that `--help` is immediate."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path
from typing import Annotated

import typer

from moe_fragment import __version__
from moe_fragment.commands import (
    Json,
    Overrides,
    Owner,
    Quiet,
    Run,
    print_json,
    shipped_or_file,
)
from moe_fragment.commands.collect import collect
from moe_fragment.commands.diagnose import diagnose
from moe_fragment.commands.doctor import doctor
from moe_fragment.commands.export import export, export_command, path_argument
from moe_fragment.commands.init import init
from moe_fragment.commands.join import join
from moe_fragment.commands.notebooks import notebooks
from moe_fragment.commands.place import place
from moe_fragment.commands.plan import plan
from moe_fragment.commands.profile import profile
from moe_fragment.import_speedup import heavy_imports
from moe_fragment.shipped import shipped

app = typer.Typer(
    name="moe-fragment",
    no_args_is_help=True,
    context_settings={"help_option_names": ["-h", "--help"]},
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
)


_INTERRUPTED = 130
"""What typer makes of a KeyboardInterrupt."""


def _print_version(wanted: bool) -> None:
    if wanted:
        print(f"moe-fragment {__version__}")
        raise typer.Exit


@app.callback()
def moe_fragment(
    version: Annotated[
        bool,
        typer.Option("--version", is_eager=True, callback=_print_version, help="Show the version and exit."),
    ] = False,
) -> None:
    """Train mixture-of-experts transformers across fragmented GPU clusters.

    \b
      moe-fragment demo                 a first run on this machine, in minutes
      moe-fragment init my-run          a recipe of your own
      moe-fragment doctor my-run        whether it can run here
      moe-fragment launch my-run        its training
      moe-fragment COMMAND -h           more about a command
    """


def demo(
    overrides: Overrides = None, as_json: Json = False, quiet: Quiet = False, owner: Owner = None
) -> None:
    """Train the demo: two clusters on this machine, in minutes.

    They are joined by an emulated link, and read help texts and source code that every machine has. The run is in
    runs/demo. The same as `moe-fragment launch demo`.

    \b
      moe-fragment demo
      moe-fragment demo train.steps=20
    """
    launch(shipped("recipe")["demo"], overrides, as_json, quiet, owner)


def launch(
    recipe: Annotated[
        Path,
        typer.Argument(
            metavar="RECIPE",
            help="A YAML file, a directory of `moe-fragment init`, or a shipped one: "
            f"{', '.join(shipped('recipe'))}.",
            autocompletion=shipped_or_file("recipe"),
        ),
    ],
    overrides: Overrides = None,
    as_json: Json = False,
    quiet: Quiet = False,
    owner: Owner = None,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Check the recipe, and say what would be started where.")
    ] = False,
    detach: Annotated[
        bool, typer.Option("--detach", help="Go on without this terminal; the same command shows the run.")
    ] = False,
    stop: Annotated[
        bool, typer.Option("--stop", help="Have a launch that runs save and end, as Ctrl-C in its terminal.")
    ] = False,
) -> None:
    """Run a recipe's fleet.

    Clusters start on this machine, or by ssh or Slurm where its topology says. Each writes runs/NAME/CLUSTER; logs of
    those elsewhere come here too. A run that was interrupted goes on from its last checkpoint.

    \b
      moe-fragment launch my-run/recipe.yaml train.steps=200 name=longer
      moe-fragment launch recipe.yaml topology=fleet.yaml
    """
    if dry_run:
        with heavy_imports():
            from moe_fragment.commands.dry_run import print_dry_run
            from moe_fragment.train.preflight.dry_run import dry_run_report

            found = dry_run_report(recipe, overrides or [])
        if as_json:
            print_json(found)
        else:
            print_dry_run(found)
        return
    if detach or stop:
        _launch_elsewhere(recipe, overrides or [], ends=stop, as_json=as_json, quiet=quiet)
        return
    if owner is not None:
        from moe_fragment.launch.parent_watch import end_with

        end_with(owner)
    with heavy_imports():
        from moe_fragment.launch import launch as start
        from moe_fragment.launch.attach import GoesOnError

    try:
        outcome = start(recipe, overrides or [], quiet=quiet)
    except GoesOnError as left:
        sys.stderr.write(f"{left}\n")
        return
    if as_json:
        print_json(outcome)
        return
    from moe_fragment.observe.report import print_report
    from moe_fragment.observe.report import report as summarise

    run = outcome["run_dir"]
    print_report(summarise(run))
    if outcome["elsewhere"]:
        print(f"next: moe-fragment collect {shlex.join([path_argument(recipe), *(overrides or [])])}")
    else:
        print(f"next: {export_command(run)}")


def _launch_elsewhere(recipe: Path, overrides: list[str], *, ends: bool, as_json: bool, quiet: bool) -> None:
    """Begin or end a launch without a terminal."""
    from moe_fragment.launch import attach
    from moe_fragment.settings.recipe import Recipe

    loaded = Recipe.load(recipe, overrides)
    if ends:
        attach.stop(loaded, quiet=quiet or as_json)
        if as_json:
            print_json({"run_dir": loaded.run_directory})
        else:
            print(
                f"run {loaded.name} has ended; the same command without --stop goes on from its last checkpoint"
            )
        return
    process, log = attach.detach(recipe, loaded, overrides)
    if as_json:
        print_json({"run_dir": loaded.run_directory, "process": process, "log": log})
        return
    print(f"run {loaded.name} is launched by process {process}, which writes {log}")
    print("the same command without --detach shows it, and with --stop has it save and end")


def sweep(
    file: Annotated[
        Path,
        typer.Argument(
            metavar="SWEEP",
            help=f"A YAML file, or a shipped one: {', '.join(shipped('sweep'))}.",
            autocompletion=shipped_or_file("sweep"),
        ),
    ],
    overrides: Overrides = None,
    as_json: Json = False,
    quiet: Quiet = False,
    table_only: Annotated[
        bool, typer.Option("--table-only", help="Run nothing; rebuild the table from complete runs.")
    ] = False,
) -> None:
    """Run variants of a recipe, and tabulate loss and traffic.

    One after another; complete runs are skipped, interrupted ones go on. Writes OUT/NAME/table.csv, curves.csv and
    merges.csv.

    \b
      moe-fragment sweep smoke out=/tmp/sweeps
    """
    with heavy_imports():
        from moe_fragment.sweep import Sweep, SweepError, build_table, print_table, run_sweep
        from moe_fragment.sweep.render import as_json as to_json

    loaded = Sweep.load(file, overrides or [])
    failed = [] if table_only else run_sweep(loaded, quiet=quiet)
    table = build_table(loaded)
    table.write(loaded.directory)
    if as_json:
        print_json(to_json(loaded, table))
    else:
        print_table(loaded, table)
    if failed:
        names = ", ".join(job.label for job in failed)
        raise SweepError(
            f"{len(failed)} of {len(loaded.jobs)} runs failed: {names}; the table has the reasons"
        )


def coordinator(
    clusters: Annotated[int, typer.Option(min=1, help="How many clusters the fleet has.")],
    port: Annotated[int, typer.Option(min=0, max=65535, help="Port to listen on; 0 takes a free one.")] = 0,
    host: Annotated[
        str,
        typer.Option(
            help="Name or address under which clusters reach this host; localhost only serves this machine."
        ),
    ] = "localhost",
    heartbeat_timeout: Annotated[
        str,
        typer.Option(
            help="Silence after which a cluster leaves the membership, as fabric.heartbeat_timeout."
        ),
    ] = "5 s",
    as_json: Json = False,
) -> None:
    """Run the meeting point of clusters that are started apart.

    It serves a fleet, start after start, until it is interrupted. Training goes on without it: if it dies, start it
    again with the same command. Clusters prove the secret in the file that MOE_FRAGMENT_SECRET_FILE names; without one
    it takes in whoever knows the address.

    \b
      moe-fragment coordinator --clusters 2 --host 10.80.1.1 --port 29400
    """
    import signal

    # Waited for, not handled: a handler that sets an Event deadlocks when it comes while the Event is being waited for.
    # Before the imports, because the threads that some of them start would not know, and be told to end.
    stop = {signal.SIGTERM, signal.SIGINT}
    signal.pthread_sigmask(signal.SIG_BLOCK, stop)
    with heavy_imports():
        from moe_fragment.coordination import Coordinator
        from moe_fragment.units import parse_duration

    server = Coordinator(
        clusters, host=host, port=port, heartbeat_timeout_s=parse_duration(heartbeat_timeout)
    )
    if as_json:
        print_json({"address": server.address, "clusters": clusters})
    else:
        print(f"coordinator for {clusters} clusters at {server.address}", flush=True)
    signal.sigwait(stop)
    server.close()


def report(
    run: Run,
    html: Annotated[
        bool,
        typer.Option(
            "--html",
            help="Write a page with figures instead: report.html in the run directory, or a FILE.html named last.",
        ),
    ] = False,
    as_json: Json = False,
) -> None:
    """Summarise a run: loss, speed, traffic, where the time went.

    \b
      moe-fragment report runs/demo
      moe-fragment report runs/demo --html demo.html
    """
    if html:
        target = run.pop() if len(run) > 1 and run[-1].suffix == ".html" and not run[-1].is_dir() else None
        _write_page(run, target, as_json=as_json)
        return
    from moe_fragment.observe.report import print_report
    from moe_fragment.observe.report import report as summarise

    summary = summarise(run if len(run) > 1 else run[0])
    if as_json:
        print_json(summary)
    else:
        print_report(summary)


for _command in (
    demo,
    init,
    doctor,
    launch,
    plan,
    profile,
    sweep,
    report,
    diagnose,
    place,
    export,
    notebooks,
    coordinator,
    join,
    collect,
):
    app.command()(_command)  # in the order of the help


def _write_page(run: list[Path], target: Path | None, *, as_json: bool) -> None:
    from moe_fragment.units import format_size
    from moe_fragment.viz.errors import ViewError

    try:
        from moe_fragment.viz import write_page
    except ImportError as error:  # names the package and the extra that has it
        raise ViewError(str(error)) from None
    path = write_page(run, target)
    size = path.stat().st_size
    if as_json:
        print_json({"path": path, "size_bytes": size})
    else:
        print(f"wrote {path} ({format_size(size)}); open it in a browser, or send it on")


def _say(error: Exception) -> None:
    """One sentence for what a person can cause (our own errors, the system's); a mistake of ours keeps its trace."""
    if not isinstance(error, OSError) and not type(error).__module__.startswith("moe_fragment."):
        raise error
    sys.stderr.write(f"moe-fragment: {error}\n")


def main() -> None:
    """Run the command; bad input ends with one sentence and code 2, a failed run with code 1."""
    try:
        app()
    except (ValueError, OSError) as error:
        _say(error)
        sys.exit(2)
    except RuntimeError as error:
        _say(error)
        sys.exit(1)
    except SystemExit as ended:
        if ended.code == _INTERRUPTED:
            sys.stderr.write(
                "moe-fragment: interrupted; the same command goes on from the last checkpoint, if there is one\n"
            )
        raise


if __name__ == "__main__":
    main()
