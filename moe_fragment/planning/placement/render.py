"""Formats a placement proposal as tables or JSON."""

from __future__ import annotations

from typing import Any

from rich import box
from rich.console import Console
from rich.markup import escape
from rich.table import Table

from moe_fragment.planning.placement.proposal import Proposal
from moe_fragment.units import format_size


def as_json(proposal: Proposal) -> dict[str, Any]:
    """Return the proposal as the JSON object of `place --json`. Traffic figures are per step."""
    now, proposed, size = proposal.now, proposal.proposed, proposal.row_bytes
    return {
        "steps": proposal.steps,
        "counted": _unit(proposal),
        "crossing": {"now": now.crossing, "proposed": proposed.crossing},
        "bytes": None if size is None else {"now": now.crossing * size, "proposed": proposed.crossing * size},
        "copies": proposal.copies,
        "copies_bytes": proposal.copies_bytes,
        "clusters": _clusters(proposal),
        "layers": _layers(proposal),
        "placement": proposed.placement.to_dict(),
    }


def print_proposal(proposal: Proposal, *, verbose: bool) -> None:
    """Print the current and proposed cross-cluster traffic per cluster, and per layer if `verbose` is set."""
    console, counted = Console(emoji=False), _unit(proposal)
    table = Table(title=f"{counted} sent to other clusters per step", box=box.SIMPLE_HEAD)
    for heading in ("cluster", "now", "proposed", "load now", "proposed", "experts", "new experts"):
        table.add_column(heading, justify="left" if heading == "cluster" else "right")
    for entry in _clusters(proposal):
        table.add_row(
            escape(entry["name"]),
            *(f"{entry['sends'][side]:,.0f}" for side in ("now", "proposed")),
            *(f"{entry['work'][side]:.0%}" for side in ("now", "proposed")),
            f"{entry['experts']:,}",
            f"{entry['new']:,}",
        )
    console.print(table)
    if verbose:
        table = Table(title=f"{counted} sent per layer", box=box.SIMPLE_HEAD)
        for heading in ("layer", "now", "proposed", "experts moved"):
            table.add_column(heading, justify="right")
        for entry in _layers(proposal):
            crossing = (f"{entry['crossing'][side]:,.0f}" for side in ("now", "proposed"))
            table.add_row(str(entry["layer"]), *crossing, str(entry["new"]))
        console.print(table)
    for sentence in _summary(proposal):
        console.print(escape(sentence))


def _summary(proposal: Proposal) -> list[str]:
    now, proposed = proposal.now.crossing, proposal.proposed.crossing
    if not sum(map(sum, proposal.moved())) and not proposal.copies:
        lines = ["No better placement was found."]
    else:
        size = ""
        if proposal.row_bytes is not None:
            sizes = [format_size(crossing * proposal.row_bytes) for crossing in (now, proposed)]
            size = f": {sizes[1]} per step instead of {sizes[0]}"
        lines = [f"{1 - proposed / now:.0%} less token traffic{size}."]
    if proposal.copies:
        lines.append(
            f"Syncing {proposal.copies:,} expert replicas adds {format_size(proposal.copies_bytes)} per step."
        )
    if not proposal.chosen:
        lines.append("This log lacks per-token routing, so each (token, expert) pair is counted separately.")
    return lines


def _unit(proposal: Proposal) -> str:
    return "Tokens" if proposal.chosen else "Pairs of token and expert"


def _clusters(proposal: Proposal) -> list[dict[str, Any]]:
    """Compare the current and proposed expert placements, and return one dict per cluster.

    The keys are:

    * `name`: the cluster's name.
    * `sends`: the tokens sent to other clusters, under each placement.
    * `work`: the cluster's fraction of the fleet's expert load, under each placement.
    * `experts`: the number of experts that the cluster would hold, summed over layers.
    * `new`: how many of those experts the cluster does not hold yet.
    """
    sides, new_LC = {"now": proposal.now, "proposed": proposal.proposed}, proposal.moved()
    rows = []
    for index, name in enumerate(proposal.now.placement.clusters):
        held = [experts[index] for experts in proposal.proposed.placement.counts().values()]
        rows.append(
            {
                "name": name,
                "sends": {side: float(entry.crossing_LC[:, index].sum()) for side, entry in sides.items()},
                "work": {
                    side: float(entry.work_LC[:, index].sum() / max(entry.work_LC.sum(), 1e-9))
                    for side, entry in sides.items()
                },
                "experts": sum(held),
                "new": sum(new_C[index] for new_C in new_LC),
            }
        )
    return rows


def _layers(proposal: Proposal) -> list[dict[str, Any]]:
    sides = {"now": proposal.now, "proposed": proposal.proposed}
    return [
        {
            "layer": layer,
            "crossing": {side: float(entry.crossing_LC[index].sum()) for side, entry in sides.items()},
            "new": sum(new_C),
        }
        for index, (layer, new_C) in enumerate(
            zip(proposal.now.placement.layers, proposal.moved(), strict=True)
        )
    ]
