"""`moe-fragment diagnose`. Heavy imports happen inside, so that `--help` is immediate."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated

import typer

from moe_fragment.commands import Json, Quiet, Run, print_json


class How(StrEnum):
    """Ways to take a step again."""

    exact = "exact"
    uncompressed = "uncompressed"
    elsewhere = "elsewhere"


def diagnose(
    run: Run,
    replay: Annotated[
        int | None,
        typer.Option(metavar="STEP", help="Have the run's fleet take this step again, and say what changes."),
    ] = None,
    how: Annotated[
        How | None,
        typer.Option(
            case_sensitive=False,
            help="Of a replay: as it was (the default), without compression, or with each cluster's micro-batches on "
            "another cluster.",
        ),
    ] = None,
    as_json: Json = False,
    quiet: Quiet = False,
) -> None:
    """Say what went wrong in a run, and why.

    It finds spikes of loss and gradient norm, trunk copies that drift apart, steps that took long, experts that starve
    and clusters that contribute little. For each it names the likely cause (data, memory, arithmetic, learning rate,
    codec, merge, disk, link or host), the evidence, and what to do. It reads the log alone, also of a run that goes on.

    A replay trains from the last checkpoint before the step, in a directory beside the run, which stays as it is. Start
    it where the run was launched.

    \b
      moe-fragment diagnose runs/demo
      moe-fragment diagnose runs/demo --replay 230
      moe-fragment diagnose runs/demo --replay 230 --how elsewhere
    """
    from moe_fragment import diagnosis
    from moe_fragment.diagnosis import replay_comparison as replayed
    from moe_fragment.diagnosis.render import print_diagnosis, print_replay
    from moe_fragment.observe import RunLog
    from moe_fragment.schema import ConfigError

    if how is not None and replay is None:
        raise ConfigError("--how: has no effect without --replay STEP")
    log = RunLog(run)
    if replay is None:
        found = diagnosis.diagnose(log)
        if as_json:
            print_json(found.to_dict())
        else:
            print_diagnosis(found)
        return
    from moe_fragment.launch.replay import replay as take_again

    way: replayed.How = (how or How.exact).value
    compared = replayed.compare(log, RunLog(take_again(log, replay, way, quiet=quiet)), replay, way)
    if as_json:
        print_json(compared.to_dict())
    else:
        print_replay(compared)
