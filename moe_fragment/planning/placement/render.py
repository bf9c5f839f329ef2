"""A proposal as tables for people, and as one JSON object for programs."""

from __future__ import annotations

from typing import Any

from rich import box
from rich.console import Console
from rich.markup import escape
from rich.table import Table

from moe_fragment.planning.placement.proposal import Proposal
from moe_fragment.units import format_size


def as_json(proposal: Proposal) -> dict[str, Any]:
    """Everything, counts per step: `steps` looked at, `counted` (tokens or pairs), `crossing` and `bytes` now and
    proposed, `copies`, `copies_bytes`, `clusters`, `layers`, and the `placement` itself."""
    now, proposed = proposal.now, proposal.proposed
    return {
        "steps": proposal.steps,
        "counted": _unit(proposal),
        "crossing": {"now": now.crossing, "proposed": proposed.crossing},
        "bytes": None
        if proposal.row_bytes is None
        else {
            "now": now.crossing * proposal.row_bytes,
            "proposed": proposed.crossing * proposal.row_bytes,
        },
        "copies": proposal.copies,
        "copies_bytes": proposal.copies_bytes,
        "clusters": _clusters(proposal),
        "layers": _layers(proposal),
        "placement": proposed.placement.to_dict(),
    }


def print_proposal(proposal: Proposal, *, verbose: bool) -> None:
    """What a run sends between clusters now, and would send; `verbose`: layer by layer too."""
    console, counted = Console(emoji=False), _unit(proposal)
    table = Table(title=f"{counted} sent to other clusters in a step", box=box.SIMPLE_HEAD)
    for heading in ("cluster", "now", "proposed", "work now", "proposed", "experts", "of them new"):
        table.add_column(heading, justify="left" if heading == "cluster" else "right")
    for one in _clusters(proposal):
        table.add_row(
            escape(one["name"]),
            *(f"{one['sends'][side]:,.0f}" for side in ("now", "proposed")),
            *(f"{one['work'][side]:.0%}" for side in ("now", "proposed")),
            f"{one['experts']:,}",
            f"{one['new']:,}",
        )
    console.print(table)
    if verbose:
        table = Table(title=f"{counted} that cross in a layer", box=box.SIMPLE_HEAD)
        for heading in ("layer", "now", "proposed", "experts that move"):
            table.add_column(heading, justify="right")
        for one in _layers(proposal):
            crossing = (f"{one['crossing'][side]:,.0f}" for side in ("now", "proposed"))
            table.add_row(str(one["layer"]), *crossing, str(one["new"]))
        console.print(table)
    for sentence in _summary(proposal):
        console.print(escape(sentence))


def _summary(proposal: Proposal) -> list[str]:
    now, proposed = proposal.now.crossing, proposal.proposed.crossing
    if not sum(map(sum, proposal.moved())) and not proposal.copies:
        said = ["No expert has a better place than its own."]
    else:
        size = ""
        if proposal.row_bytes is not None:
            sizes = [format_size(crossing * proposal.row_bytes) for crossing in (now, proposed)]
            size = f", {sizes[1]} a step in place of {sizes[0]}"
        said = [f"{1 - proposed / now:.0%} less traffic for tokens{size}."]
    if proposal.copies:
        said.append(
            f"To keep {proposal.copies:,} copies of busy experts equal takes {format_size(proposal.copies_bytes)} "
            f"a step."
        )
    if not proposal.chosen:
        said.append(
            "This log does not say which experts a token chose together, so that each of them is counted for itself."
        )
    return said


def _unit(proposal: Proposal) -> str:
    return "Tokens" if proposal.chosen else "Pairs of token and expert"


def _clusters(proposal: Proposal) -> list[dict[str, Any]]:
    """By cluster; `work` is its part of all pairs, `experts` are those of all layers."""
    sides, new_LC = {"now": proposal.now, "proposed": proposal.proposed}, proposal.moved()
    found = []
    for at, name in enumerate(proposal.now.placement.clusters):
        held = [experts[at] for experts in proposal.proposed.placement.counts().values()]
        found.append(
            {
                "name": name,
                "sends": {side: float(one.crossing_LC[:, at].sum()) for side, one in sides.items()},
                "work": {
                    side: float(one.work_LC[:, at].sum() / max(one.work_LC.sum(), 1e-9))
                    for side, one in sides.items()
                },
                "experts": sum(held),
                "new": sum(new_C[at] for new_C in new_LC),
            }
        )
    return found


def _layers(proposal: Proposal) -> list[dict[str, Any]]:
    sides = {"now": proposal.now, "proposed": proposal.proposed}
    return [
        {
            "layer": layer,
            "crossing": {side: float(one.crossing_LC[at].sum()) for side, one in sides.items()},
            "new": sum(new_C),
        }
        for at, (layer, new_C) in enumerate(zip(proposal.now.placement.layers, proposal.moved(), strict=True))
    ]
