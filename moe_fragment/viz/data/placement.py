"""A better placement for a run that was recorded, as the command and the view ask for it."""

from __future__ import annotations

from moe_fragment.observe import RunLogError
from moe_fragment.planning.placement import CopyCost, Proposal, propose
from moe_fragment.viz.run import Run


def proposal_for(run: Run, *, budget_bytes: float = 0.0, cost: CopyCost | None = None) -> Proposal:
    """See `propose`.

    Raises:
        RunLogError: a cluster's log or another file is missing, or no token ever crosses.
        PlacementError: see `propose`.
    """
    where = run.log.paths[0]
    if run.recipe.get("chain") is not None:
        raise RunLogError(
            f"{where}: in a chain all experts of a layer are where the layer is, so that none can move; chain.layers "
            f"says where layers are"
        )
    if missing := [name for name in run.clusters if name not in run.log.present]:
        raise RunLogError(
            f"{where}: the log of {', '.join(missing)} is not there; copy the run directories of all clusters together"
        )
    if run.placement is None or run.topology is None:
        raise RunLogError(f"{where}: expected placement.json and topology.yaml in the directory of a cluster")
    if (exchange := run.recipe.get("experts", {}).get("exchange", "tokens")) != "tokens":
        raise RunLogError(
            f"{where}: its tokens stay in their clusters (experts.exchange: {exchange}), so that none crosses"
        )
    return propose(
        run.log,
        run.placement,
        sizes=run.topology.sizes,
        near=[run.topology.near(name) for name in run.clusters],
        budget_bytes=budget_bytes,
        cost=cost,
    )
