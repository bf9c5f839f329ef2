"""`moe-fragment join`: run one cluster of a multi-machine fleet."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from moe_fragment.commands import Json, Overrides, Quiet, print_json, print_warnings, shipped_or_file
from moe_fragment.commands.script import Script, with_script


def join(
    recipe: Annotated[
        Path,
        typer.Argument(
            metavar="RECIPE",
            help="The run's YAML config: a training recipe or, with --script, only the fleet settings. It must "
            "be the same on all clusters.",
            autocompletion=shipped_or_file("recipe"),
        ),
    ],
    cluster: Annotated[
        str,
        typer.Argument(
            metavar="CLUSTER", help="The cluster to start from this host, by its name in the topology."
        ),
    ],
    overrides: Overrides = None,
    coordinator: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT",
            help="Address of the rendezvous server (`moe-fragment coordinator`). Default: the `coordinator` "
            "field of the topology.",
        ),
    ] = None,
    hostfile: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="The cluster's hosts, one `host slots=8` per line. Default: those in the topology.",
        ),
    ] = None,
    notice: Annotated[
        str | None,
        typer.Option(
            "--grace-period",
            "--notice",
            metavar="DURATION",
            help="Time that the cluster has after SIGTERM, SIGHUP or Ctrl-C to finish its step, save a "
            "checkpoint and exit. Keep it within your scheduler's preemption notice. Default: the "
            "cluster's grace_period in the topology, or 30 s.",
        ),
    ] = None,
    as_json: Json = False,
    quiet: Quiet = False,
    script: Script = None,
) -> None:
    """Start one cluster and connect it to the rest of its fleet.

    Run this on the cluster's first host. Start `moe-fragment coordinator` first, unless the clusters communicate
    through an object store (fabric.object_store). If the cluster fails while the others keep training, it is restarted.

    On SIGTERM, SIGHUP or Ctrl-C the cluster finishes its step, saves a checkpoint and leaves within the grace period; a
    second signal kills it. The other clusters continue. Rerun the command to rejoin.

    On SkyPilot and Kubernetes (see `moe-fragment jobs`), every node runs this command. There it exits with 75 if the
    cluster left before the run was complete, so that the platform restarts it.

    \b
      moe-fragment join recipe.yaml oregon --coordinator 10.80.1.1:29400
      moe-fragment join fleet.yaml oregon --script train.py -- --lr 3e-4
    """
    from moe_fragment.launch.join import join as start
    from moe_fragment.launch.preemption import LEFT, ClusterLeftError
    from moe_fragment.launch.replacement import REPLACED, ClusterReplacedError
    from moe_fragment.launch.startup_phases import write_log
    from moe_fragment.observe.run_warnings import run_warnings
    from moe_fragment.run_directory import read_change_stop, read_finished_elsewhere
    from moe_fragment.units import parse_duration

    try:
        outcome = start(
            recipe,
            cluster,
            with_script(overrides, script),
            coordinator=coordinator,
            hostfile=hostfile,
            notice_s=None if notice is None else parse_duration(notice),
            quiet=quiet,
        )
    except ClusterLeftError as error:
        write_log(f"moe-fragment: {error}")
        raise typer.Exit(LEFT) from None
    except ClusterReplacedError as error:
        write_log(f"moe-fragment: {error}")
        raise typer.Exit(REPLACED) from None
    outcome["warnings"] = run_warnings(Path(outcome["run_dir"]))
    if as_json:
        print_json(outcome)
    elif (retired := read_change_stop(Path(outcome["run_dir"], cluster))) is not None:
        advice = (
            "it has handed over its experts, so the other clusters can continue without it"
            if cluster in retired
            else "repeat the command with the new topology, unless you already have"
        )
        print(f"cluster {cluster} stopped after step {outcome['step']} for a topology change; {advice}")
    elif read_finished_elsewhere(Path(outcome["run_dir"], cluster)):
        print(f"the run is complete; cluster {cluster} had nothing left to train")
    elif outcome["complete"]:
        print(f"the run is complete; cluster {cluster} wrote {outcome['run_dir']}/{cluster}")
    else:
        saved = (
            f"its newest checkpoint is of step {outcome['step']}" if outcome["step"] else "nothing was saved"
        )
        print(f"cluster {cluster} has left; {saved}; rerun the command to rejoin")
    print_warnings(outcome["warnings"])
