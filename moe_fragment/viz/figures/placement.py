"""Charts that compare the current and the proposed expert placement. Shapes: C clusters, L MoE layers."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from moe_fragment.viz.charts import Axis, Bars, Floats, Heatmap, ceiling
from moe_fragment.viz.render import palette


def dispatch_matrix(
    clusters: Sequence[str], visits_CC: Floats, *, top: float, proposed: bool, tokens: bool = True
) -> Heatmap:
    """Plot a heatmap of the tokens dispatched per step from each cluster (row) to each cluster (column).

    Args:
        top: upper limit of the colour scale, shared by the charts of the current and proposed expert placements.
        proposed: whether the title says "proposed" rather than "current" placement.
        tokens: the unit of `visits_CC`. True means tokens, and False means (token, expert) pairs.
    """
    total, stay = float(visits_CC.sum()), float(np.trace(visits_CC))
    return Heatmap(
        title=f"Dispatch matrix, {'proposed' if proposed else 'current'} placement",
        caption=f"{total - stay:,.0f} per step cross a link." if total else "",
        x=Axis(label="to cluster", ticks=tuple(clusters)),
        y=Axis(label="from cluster", ticks=tuple(clusters)),
        values=visits_CC,
        unit=f"{'tokens' if tokens else '(token, expert) pairs'} per step",
        top=top,
    )


def savings_by_layer(names: Sequence[str], now_L: Floats, proposed_L: Floats, *, tokens: bool = True) -> Bars:
    """Plot each layer's cross-cluster dispatch volume and how much of it the proposed expert placement saves.

    The volume is counted in tokens if `tokens` is True, and in (token, expert) pairs otherwise.
    """
    less_L = np.maximum(now_L - proposed_L, 0.0)
    colour = palette.CHANNELS["dispatch"]
    return Bars(
        title=f"Cross-cluster {'tokens' if tokens else '(token, expert) pairs'} per MoE layer",
        caption=f"The proposal saves {less_L.sum() / now_L.sum():.0%}." if now_L.any() else "",
        x=Axis(label="per step", span=(0.0, ceiling(now_L))),
        names=tuple(names),
        name="MoE layer",
        upright=True,
        parts=(
            ("remaining", np.minimum(proposed_L, now_L), colour),
            ("saved", less_L, palette.tint(colour, 0.5)),
        ),
    )
