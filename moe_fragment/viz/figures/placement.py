"""What another placement changes: charts from arrays; C clusters, L MoE layers."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from moe_fragment.viz.charts import Axis, Bars, Floats, Heatmap, ceiling
from moe_fragment.viz.render import palette


def visits(
    clusters: Sequence[str], visits_CC: Floats, *, top: float, proposed: bool, tokens: bool = True
) -> Heatmap:
    """Visits of tokens to clusters under a placement.

    Args:
        clusters: names.
        visits_CC: [C source, C target] per step.
        top: value of the strongest colour, the same for both placements.
        proposed: whether the run has yet to go on with it.
        tokens: whether a token counts once for all its experts in a cluster, or for each.
    """
    total, stay = float(visits_CC.sum()), float(np.trace(visits_CC))
    return Heatmap(
        title=f"Visits of {'tokens' if tokens else 'pairs of token and expert'} to clusters, "
        + ("with the proposed placement" if proposed else "now"),
        caption=f"{total - stay:,.0f} in a step cross a link." if total else "",
        x=Axis(label="to cluster", ticks=tuple(clusters)),
        y=Axis(label="from cluster", ticks=tuple(clusters)),
        values=visits_CC,
        unit="visits per step",
        top=top,
    )


def saved(names: Sequence[str], now_L: Floats, proposed_L: Floats, *, tokens: bool = True) -> Bars:
    """What crosses in each layer, and how much of it would not.

    Args:
        names: of the layers.
        now_L, proposed_L: what crosses per step.
        tokens: see `visits`.
    """
    less_L = np.maximum(now_L - proposed_L, 0.0)
    colour = palette.CHANNELS["dispatch"]
    return Bars(
        title=f"{'Tokens' if tokens else 'Pairs of token and expert'} that cross in each MoE layer",
        caption=f"{less_L.sum() / now_L.sum():.0%} of them would stay." if now_L.any() else "",
        x=Axis(label="per step", span=(0.0, ceiling(now_L))),
        names=tuple(names),
        name="layer",
        parts=(
            ("still cross", np.minimum(proposed_L, now_L), colour),
            ("would stay", less_L, palette.tint(colour, 0.5)),
        ),
    )
