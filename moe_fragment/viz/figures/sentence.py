"""Charts of per-token routing for one text. Shapes: L MoE layers, T tokens, K experts per token, C clusters."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from moe_fragment.observe.text_routing import RoutedText
from moe_fragment.viz.charts import Axis, Floats, Tiles
from moe_fragment.viz.data.token_routes import TokenRoutes
from moe_fragment.viz.render import palette

WIDTH = 40
"""Number of tokens that a chart shows at once."""
_MAX_TILE_CHARS = 4
_MAX_TOKEN_CHARS = 12


def chosen_experts(
    routed: RoutedText, routes: TokenRoutes, clusters: Sequence[str], layer: int | None, first: int = 0
) -> Tiles:
    """Plot a grid of the experts that each token selects, with one column per token.

    If `layer` is given, there is one row for each of the top-k choices in that layer. A cell's colour shows the cluster
    that runs the expert. If `layer` is None, there is one row per layer, and the highest-weighted expert determines the
    colour. `first` is the index of the first token shown.
    """
    shown = slice(first, first + WIDTH)
    share_LTK = routed.weights_LTK / np.maximum(routed.weights_LTK.sum(-1, keepdims=True), 1e-30)
    if layer is None:
        rows, ticks = range(len(routed.layers)), tuple(map(str, routed.layers))
        kind, weight = routes.cluster_LTK[:, shown, 0], share_LTK[:, shown, 0]
        texts = [[_ids(ids_K) for ids_K in ids_TK] for ids_TK in routed.ids_LTK[:, shown].tolist()]
        subtitle, axis = "coloured by the top expert's cluster (paler: lower weight)", "MoE layer"
    else:
        rows, ticks = range(routed.ids_LTK.shape[-1]), tuple(map(_ordinal, range(routed.ids_LTK.shape[-1])))
        kind, weight = routes.cluster_LTK[layer, shown].T, share_LTK[layer, shown].T
        texts = [[str(expert) for expert in ids_T] for ids_T in routed.ids_LTK[layer, shown].T.tolist()]
        subtitle, axis = f"layer {routed.layers[layer]}, by routing weight (paler: lower)", "choice"
    tokens, transfers_LT = range(len(routed.tokens))[shown], routes.transfers_LTC.sum(-1)
    layers = rows if layer is None else [layer] * len(rows)
    return Tiles(
        title=f"Experts of each token, {subtitle}{_range_suffix(routed, first)}",
        x=Axis(label="", ticks=tuple(token_label(routed.tokens[token]) for token in tokens)),
        y=Axis(label=axis, ticks=ticks),
        kinds=_kinds(clusters),
        kind=kind,
        strength=weight / max(share_LTK.max(), 1e-30),
        texts=tuple(map(tuple, texts)),
        hover=tuple(
            tuple(
                _hover_text(
                    routed, routes, clusters, (at, token), share_LTK[at, token], transfers_LT[at, token]
                )
                for token in tokens
            )
            for at in layers
        ),
    )


def cluster_usage(
    routed: RoutedText, routes: TokenRoutes, clusters: Sequence[str], layer: int | None, first: int = 0
) -> Tiles:
    """Plot which clusters process each token, and how often the token is sent to a remote cluster.

    If `layer` is None, counts are summed over all MoE layers. `first` is the index of the first token shown.
    """
    shown = slice(first, first + WIDTH)
    layers = slice(None) if layer is None else slice(layer, layer + 1)
    count = len(routed.layers) if layer is None else 1
    visits_CT = routes.visited_LTC[layers].sum(0).T
    transfers_CT = routes.transfers_LTC[layers].sum(0).T
    transfers_T = transfers_CT.sum(0)
    amounts = np.vstack([visits_CT, transfers_T])[:, shown]
    limits = np.array([*[count] * len(clusters), max(1, count * (len(clusters) - 1))])[:, None]
    home = clusters[routes.home]
    names = [f"{name} (home)" if name == home else name for name in clusters]
    where = "summed over MoE layers" if layer is None else f"in layer {routed.layers[layer]}"
    return Tiles(
        title=f"Clusters that each token uses, {where}: {int(transfers_T.sum()):,} WAN transfers, "
        f"{transfers_T.mean():.1f} per token",
        x=Axis(label="", ticks=tuple(map(token_label, routed.tokens[shown]))),
        y=Axis(label="", ticks=(*names, "WAN transfers")),
        kinds=tuple(("", colour) for _, colour in (*_kinds(clusters), ("", palette.GREY))),
        kind=np.where(amounts > 0, np.arange(len(amounts))[:, None], -1),
        strength=amounts / limits,
        texts=tuple(tuple(str(amount) if amount else "" for amount in row) for row in amounts.tolist()),
        hover=tuple(
            tuple(
                f"{name}: {amount} of {limit} for token {first + column + 1}"
                for column, amount in enumerate(row)
            )
            for name, row, limit in zip(
                (*names, "WAN transfers"), amounts.tolist(), limits[:, 0].tolist(), strict=True
            )
        ),
    )


def token_label(token: str) -> str:
    """Format a token as an axis label, making whitespace visible and truncating long tokens."""
    shown = "".join(_VISIBLE.get(letter, letter if letter.isprintable() else "·") for letter in token)
    return shown if len(shown) <= _MAX_TOKEN_CHARS else f"{shown[: _MAX_TOKEN_CHARS - 1]}…"


_VISIBLE = {" ": "␣", "\n": "↵", "\t": "⇥"}


def _kinds(clusters: Sequence[str]) -> tuple[tuple[str, str], ...]:
    return tuple((name, palette.cluster(index)) for index, name in enumerate(clusters))


def _ids(ids_K: Sequence[int]) -> str:
    """Format the ids of a token's selected experts as the label of a heatmap cell.

    If the label would be too long, only the first id is shown.
    """
    every = " ".join(map(str, ids_K))
    return every if len(every) <= _MAX_TILE_CHARS else str(ids_K[0])


def _ordinal(index: int) -> str:
    return {0: "1st", 1: "2nd", 2: "3rd"}.get(index, f"{index + 1}th")


def _range_suffix(routed: RoutedText, first: int) -> str:
    """Return a title suffix with the visible token range, or an empty string if the whole text is visible."""
    count = len(routed.tokens)
    suffix = f"; tokens {first + 1} to {min(first + WIDTH, count)} of {count}" if count > WIDTH else ""
    return suffix + (f" ({routed.left_out} more exceed the context)" if routed.left_out else "")


def _hover_text(
    routed: RoutedText,
    routes: TokenRoutes,
    clusters: Sequence[str],
    place: tuple[int, int],
    share_K: Floats,
    num_transfers: int,
) -> str:
    """Return the tooltip for one token in one MoE layer.

    `place` is (layer index, token index). The tooltip lists the selected experts with their clusters and routing
    weights. It also says how many remote clusters the token is sent to.
    """
    layer, token = place
    experts = zip(
        routed.ids_LTK[place].tolist(), routes.cluster_LTK[place].tolist(), share_K.tolist(), strict=True
    )
    chosen = ", ".join(
        f"expert {expert} in {clusters[cluster]} {share:.0%}" for expert, cluster, share in experts
    )
    transfers = f"{num_transfers} WAN transfers" if num_transfers != 1 else "1 WAN transfer"
    label = token_label(routed.tokens[token])
    return f"token {token + 1} '{label}', layer {routed.layers[layer]}: {chosen}; {transfers}"
