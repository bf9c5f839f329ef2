"""`moe-fragment status`: a run's state at a glance."""

from __future__ import annotations

from moe_fragment.commands import Json, RunLocation, print_json


def status(run: RunLocation, as_json: Json = False) -> None:
    """Show who is training, the step, loss and time left.

    Also shows the throughput, the step from which the run would resume, and all restorable steps.

    \b
      moe-fragment status runs/demo
      moe-fragment status s3://bucket/prefix/demo --json
    """
    from moe_fragment.status import fleet_status, render_status

    result = fleet_status(run)
    if as_json:
        print_json(result)
    else:
        print(render_status(result))
