"""One more vote at the end of a run, which shows that every cluster has applied the last step.

If a link breaks during a vote, one cluster may receive all votes while its peers do not. In the middle of a run, that
cluster's next vote fails, and it learns what its peers have decided. After the last step it would instead exit with a
model that its peers discard when they repeat the step without it.
"""

from __future__ import annotations

from moe_fragment.fabric import FAILED, Fabric, FleetError
from moe_fragment.settings.fleet import FleetConfig


def confirm_last_step(config: FleetConfig, fabric: Fabric, step: int) -> None:
    """Return once the members of the fleet are known to have the same model. Collective over the fleet.

    Raises:
        FleetError: the fleet has dropped this cluster, or the links keep failing.
    """
    if config.mode.needs_all_clusters or config.min_clusters == fabric.clusters:
        return  # no cluster can repeat the step without the others
    attempts = config.fabric.max_retries + 1
    for _ in range(attempts):
        with fabric.commit_scope(step) as scope:
            if scope.vote().outcome != FAILED:
                return
    raise FleetError(
        f"confirming the last step failed {attempts} times (fabric.max_retries is {attempts - 1}): "
        f"{fabric.failure_reason() or 'see the logs of the other clusters'}"
    )
