"""Experts and clusters of the tokens of a text; L MoE layers, T tokens, K experts per token, C clusters."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from moe_fragment.observe.text_routing import RoutedText
from moe_fragment.viz.charts import Axis, Floats, Tiles
from moe_fragment.viz.data.token_routes import Journeys
from moe_fragment.viz.render import palette

WIDTH = 40
"""Tokens that a chart shows at once."""
_LETTERS = 4
"""Letters of the ids written in a tile, spaces included."""
_LONGEST = 12
"""Letters of a token's name."""


def chosen_experts(
    routed: RoutedText, ways: Journeys, clusters: Sequence[str], layer: int | None, first: int = 0
) -> Tiles:
    """Experts of each token by layer, or of one layer by rank, in the colours of the clusters that compute them.

    Args:
        routed: the text.
        ways: of its tokens.
        clusters: names.
        layer: position of the one to show; None for all, each with the cluster of the heaviest expert.
        first: token to begin with.
    """
    shown = slice(first, first + WIDTH)
    share_LTK = routed.weights_LTK / np.maximum(routed.weights_LTK.sum(-1, keepdims=True), 1e-30)
    if layer is None:
        rows, ticks = range(len(routed.layers)), tuple(map(str, routed.layers))
        kind, weight = ways.cluster_LTK[:, shown, 0], share_LTK[:, shown, 0]
        texts = [[_ids(ids_K) for ids_K in ids_TK] for ids_TK in routed.ids_LTK[:, shown].tolist()]
        about, axis = "heaviest first, in the colour of its cluster (paler: less weight)", "MoE layer"
    else:
        rows, ticks = range(routed.ids_LTK.shape[-1]), tuple(map(_place, range(routed.ids_LTK.shape[-1])))
        kind, weight = ways.cluster_LTK[layer, shown].T, share_LTK[layer, shown].T
        texts = [[str(expert) for expert in ids_T] for ids_T in routed.ids_LTK[layer, shown].T.tolist()]
        about, axis = f"layer {routed.layers[layer]}, heaviest first (paler: less weight)", "choice"
    tokens, trips_LT = range(len(routed.tokens))[shown], ways.trips_LTC.sum(-1)
    layers = rows if layer is None else [layer] * len(rows)
    return Tiles(
        title=f"Experts of each token, {about}{_part(routed, first)}",
        x=Axis(label="", ticks=tuple(named(routed.tokens[token]) for token in tokens)),
        y=Axis(label=axis, ticks=ticks),
        kinds=_kinds(clusters),
        kind=kind,
        strength=weight / max(share_LTK.max(), 1e-30),
        texts=tuple(map(tuple, texts)),
        more=tuple(
            tuple(
                _story(routed, ways, clusters, (at, token), share_LTK[at, token], trips_LT[at, token])
                for token in tokens
            )
            for at in layers
        ),
    )


def visits(
    routed: RoutedText, ways: Journeys, clusters: Sequence[str], layer: int | None, first: int = 0
) -> Tiles:
    """Clusters that each token uses, and its trips over the WAN; arguments as of `chosen_experts`."""
    shown = slice(first, first + WIDTH)
    layers = slice(None) if layer is None else slice(layer, layer + 1)
    count = len(routed.layers) if layer is None else 1
    visits_CT = ways.visited_LTC[layers].sum(0).T
    trips_CT = ways.trips_LTC[layers].sum(0).T
    trips_T = trips_CT.sum(0)
    amounts = np.vstack([visits_CT, trips_T])[:, shown]
    most = np.array([*[count] * len(clusters), max(1, count * (len(clusters) - 1))])[:, None]
    home = clusters[ways.home]
    names = [f"{name} (home)" if name == home else name for name in clusters]
    where = "in how many MoE layers" if layer is None else f"in layer {routed.layers[layer]}"
    return Tiles(
        title=f"Clusters that each token uses, {where}: {int(trips_T.sum()):,} trips over the WAN, "
        f"{trips_T.mean():.1f} per token",
        x=Axis(label="", ticks=tuple(map(named, routed.tokens[shown]))),
        y=Axis(label="", ticks=(*names, "WAN trips")),
        kinds=tuple(("", colour) for _, colour in (*_kinds(clusters), ("", palette.GREY))),
        kind=np.where(amounts > 0, np.arange(len(amounts))[:, None], -1),
        strength=amounts / most,
        texts=tuple(tuple(str(amount) if amount else "" for amount in row) for row in amounts.tolist()),
        more=tuple(
            tuple(
                f"{name}: {amount} of {of} for token {first + column + 1}"
                for column, amount in enumerate(row)
            )
            for name, row, of in zip(
                (*names, "WAN trips"), amounts.tolist(), most[:, 0].tolist(), strict=True
            )
        ),
    )


def named(token: str) -> str:
    """A token as it is written below a column: spaces can be seen, and it is not long."""
    shown = "".join(_VISIBLE.get(letter, letter if letter.isprintable() else "·") for letter in token)
    return shown if len(shown) <= _LONGEST else f"{shown[: _LONGEST - 1]}…"


_VISIBLE = {" ": "␣", "\n": "↵", "\t": "⇥"}


def _kinds(clusters: Sequence[str]) -> tuple[tuple[str, str], ...]:
    return tuple((name, palette.cluster(index)) for index, name in enumerate(clusters))


def _ids(ids_K: Sequence[int]) -> str:
    """The ids if a tile has room for all, else the first."""
    every = " ".join(map(str, ids_K))
    return every if len(every) <= _LETTERS else str(ids_K[0])


def _place(index: int) -> str:
    return {0: "1st", 1: "2nd", 2: "3rd"}.get(index, f"{index + 1}th")


def _part(routed: RoutedText, first: int) -> str:
    """Which part of the text is shown, unless it is all of it."""
    count = len(routed.tokens)
    told = f"; tokens {first + 1} to {min(first + WIDTH, count)} of {count}" if count > WIDTH else ""
    return told + (f" ({routed.left_out} more exceed the context)" if routed.left_out else "")


def _story(
    routed: RoutedText,
    ways: Journeys,
    clusters: Sequence[str],
    place: tuple[int, int],
    share_K: Floats,
    trips: int,
) -> str:
    """All about a token in a layer, the two of `place`."""
    layer, token = place
    experts = zip(
        routed.ids_LTK[place].tolist(), ways.cluster_LTK[place].tolist(), share_K.tolist(), strict=True
    )
    chosen = ", ".join(
        f"expert {expert} in {clusters[cluster]} {share:.0%}" for expert, cluster, share in experts
    )
    travels = f"{trips} trips over the WAN" if trips != 1 else "1 trip over the WAN"
    return f"token {token + 1} '{named(routed.tokens[token])}', layer {routed.layers[layer]}: {chosen}; {travels}"
