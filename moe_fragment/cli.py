"""The `moe-fragment` command. Heavy imports happen inside the commands, so that `--help` is immediate."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Annotated

import typer

from moe_fragment import __version__
from moe_fragment.commands import (
    Interrupted,
    Json,
    Overrides,
    Quiet,
    Run,
    print_json,
    print_warnings,
    shipped_or_file,
)
from moe_fragment.commands.collect import collect
from moe_fragment.commands.cooldown import cooldown
from moe_fragment.commands.diagnose import diagnose
from moe_fragment.commands.doctor import doctor
from moe_fragment.commands.export import export
from moe_fragment.commands.init import init
from moe_fragment.commands.jobs import jobs
from moe_fragment.commands.join import join
from moe_fragment.commands.launch import demo, launch
from moe_fragment.commands.notebooks import notebooks
from moe_fragment.commands.place import place
from moe_fragment.commands.plan.command import plan
from moe_fragment.commands.prepare import prepare
from moe_fragment.commands.profile import profile
from moe_fragment.commands.retire import retire
from moe_fragment.commands.rollback import rollback
from moe_fragment.commands.script import ScriptCommand
from moe_fragment.commands.status import status
from moe_fragment.commands.trace import trace
from moe_fragment.import_speedup import heavy_imports
from moe_fragment.launch.start_method import default_to_fork

app = typer.Typer(
    name="moe-fragment",
    no_args_is_help=True,
    context_settings={"help_option_names": ["-h", "--help"]},
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
)


_INTERRUPTED = 130
"""The exit code that typer uses for KeyboardInterrupt."""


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
      moe-fragment demo                 train a small model on this machine
      moe-fragment init my-run          create a starter recipe
      moe-fragment doctor my-run        check that it can run on this host
      moe-fragment launch my-run        start or resume training
      moe-fragment COMMAND -h           show help for a command
    """


def sweep(
    file: Annotated[
        Path,
        typer.Argument(
            metavar="SWEEP",
            help="YAML file that lists the recipe variants to compare, or the name of a built-in sweep, such as "
            "smoke.",
            autocompletion=shipped_or_file("sweep"),
        ),
    ],
    overrides: Overrides = None,
    as_json: Json = False,
    quiet: Quiet = False,
    table_only: Annotated[
        bool,
        typer.Option(
            "--table-only",
            help="Do not train; only rebuild the sweep's comparison of loss and traffic (table.csv) from the "
            "runs that have finished.",
        ),
    ] = False,
) -> None:
    """Run variants of a recipe and compare loss and traffic.

    Variants run sequentially. Completed runs are skipped and interrupted runs resume. Writes table.csv (one row per
    run), curves.csv (evaluations) and merges.csv (outer steps) to OUT/NAME, given by the sweep's `out` and `name`.

    \b
      moe-fragment sweep smoke out=/tmp/sweeps

    Several sweeps are built in. `smoke` is a one-minute test. `compression` compares sync strategies and codecs.

    `travel` compares ways to send less data to remote experts. `travel-long` trains the best two for longer.

    `trunk` and `hundredth` sync the trunk with 1 % of the traffic of all-reduce.

    Five sweeps use four clusters. `four-clusters` repeats the best variants of `travel` and `trunk`.
    `hundredth-four` repeats `hundredth`, and `hundredth-narrow` does so at half the model width.
    `exchange` compares token exchange, frozen replicas, full replication and masking.
    `pinned` pre-trains pinned experts under each compression of tokens and gradients.

    `task` fine-tunes a published model on your `train.jsonl`, and reports its accuracy on your `test.jsonl`.
    It compares exact training, the mode for slow links, and one cluster alone.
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
    print_warnings(table.warnings)
    if failed:
        names = ", ".join(job.label for job in failed)
        raise SweepError(
            f"{len(failed)} of {len(loaded.jobs)} runs failed: {names}; see the sweep's table.csv for the errors"
        )


def coordinator(
    clusters: Annotated[int, typer.Option(min=1, help="Initial number of clusters in the fleet.")],
    port: Annotated[int, typer.Option(min=0, max=65535, help="Port to listen on; 0 takes a free one.")] = 0,
    host: Annotated[
        str,
        typer.Option(
            help="Name or address at which clusters reach this host. With localhost, only clusters on this "
            "machine can connect."
        ),
    ] = "localhost",
    heartbeat_timeout: Annotated[
        str,
        typer.Option(help="Drop a cluster from the fleet after this long without a heartbeat."),
    ] = "5 s",
    as_json: Json = False,
) -> None:
    """Run the rendezvous server for clusters that use `join`.

    It serves one fleet, across restarts, until interrupted. Training continues if the server dies; restart it with the
    same command. Connections are encrypted with the secret in the file named by MOE_FRAGMENT_SECRET_FILE.
    Without a secret, anyone who knows the address can join.

    \b
      moe-fragment coordinator --clusters 2 --host 10.80.1.1 --port 29400
    """
    import signal

    # Use sigwait: a handler that sets an Event can deadlock while the Event is being waited for. Block the signals
    # before the imports, so that threads started by those imports inherit the mask.
    stop = {signal.SIGTERM, signal.SIGINT}
    signal.pthread_sigmask(signal.SIG_BLOCK, stop)
    with heavy_imports():
        from moe_fragment.coordination import Coordinator
        from moe_fragment.coordination.network import is_loopback
        from moe_fragment.coordination.secret import NO_SECRET, SECRET_HINT
        from moe_fragment.coordination.tls import Credentials
        from moe_fragment.units import parse_duration

    server = Coordinator(
        clusters, host=host, port=port, heartbeat_timeout_s=parse_duration(heartbeat_timeout)
    )
    if as_json:
        print_json({"address": server.address, "clusters": clusters})
    else:
        print(f"coordinator for {clusters} clusters at {server.address}", flush=True)
    if Credentials.load().admits_anyone and not is_loopback(host):
        print_warnings([f"{NO_SECRET}; {SECRET_HINT}"])
    signal.sigwait(stop)
    server.close()


def report(
    run: Run,
    html: Annotated[
        bool,
        typer.Option(
            "--html",
            help="Write an HTML report with figures to RUN/report.html. For another file, give a path ending in "
            ".html as the last argument.",
        ),
    ] = False,
    as_json: Json = False,
) -> None:
    """Summarise a run: loss, throughput, traffic and step time.

    \b
      moe-fragment report runs/demo
      moe-fragment report runs/demo --html demo.html
    """
    if html:
        target = run.pop() if len(run) > 1 and run[-1].suffix == ".html" and not run[-1].is_dir() else None
        _write_html(run, target, as_json=as_json)
        return
    from moe_fragment.observe.report import print_report
    from moe_fragment.remote_storage.run_log import open_log
    from moe_fragment.status.report import summary_with_health

    summary = summary_with_health(open_log(run))
    if as_json:
        print_json(summary)
        print_warnings(summary["warnings"])
    else:
        print_report(summary)


_COMMANDS: tuple[Callable[..., None], ...] = (
    *(
        demo,
        init,
        doctor,
        prepare,
        launch,
        cooldown,
        rollback,
        retire,
        plan,
        profile,
        sweep,
        status,
        report,
        diagnose,
        trace,
    ),
    *(place, export, notebooks, coordinator, join, jobs, collect),
)
for _command in _COMMANDS:
    app.command(cls=ScriptCommand if _command in (launch, join, jobs, doctor, collect) else None)(_command)


def _write_html(run: list[Path], target: Path | None, *, as_json: bool) -> None:
    from moe_fragment.observe.log_warnings import log_warnings
    from moe_fragment.remote_storage.run_log import open_log
    from moe_fragment.units import format_size
    from moe_fragment.viz.errors import ViewError

    try:
        from moe_fragment.viz import write_page
    except ImportError as error:  # the message names the missing library
        raise ViewError(str(error)) from None
    path = write_page(run, target)
    size, warnings = path.stat().st_size, log_warnings(open_log(run))
    if as_json:
        print_json({"path": path, "size_bytes": size, **({"warnings": warnings} if warnings else {})})
    else:
        print(f"wrote {path} ({format_size(size)}); open it in a browser")
    print_warnings(warnings)


def _print_error(error: Exception) -> None:
    """Print an OS error or one of this package's errors as a message. Re-raise anything else, which is a bug."""
    if not isinstance(error, OSError) and not type(error).__module__.startswith("moe_fragment."):
        raise error
    sys.stderr.write(f"moe-fragment: {error}\n")


def _is_relevant(record: logging.LogRecord) -> bool:
    """Reject DeepSpeed's warning that this host has no GPU. Commands only plan; the ranks check their own devices."""
    return not record.getMessage().startswith("Setting accelerator to CPU")


def main() -> None:
    """Run the CLI. Exit with code 2 for invalid input and with code 1 for a failed run."""
    logging.getLogger("DeepSpeed").addFilter(_is_relevant)
    default_to_fork()
    try:
        app()
    except (ValueError, OSError) as error:
        _print_error(error)
        sys.exit(2)
    except RuntimeError as error:
        _print_error(error)
        sys.exit(1)
    except Interrupted as interrupt:
        sys.stderr.write(f"moe-fragment: interrupted; {interrupt}\n")
        sys.exit(_INTERRUPTED)
    except SystemExit as exit_request:
        if exit_request.code == _INTERRUPTED:
            sys.stderr.write(
                "moe-fragment: interrupted; rerun the command to resume from the last checkpoint, if there is one\n"
            )
        raise


if __name__ == "__main__":
    main()
