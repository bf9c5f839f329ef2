"""Charts of token dispatch, expert load and link traffic. Shapes: C clusters, L MoE layers, E experts.

`owners` arguments list the clusters that hold each expert, and are empty if the placement was not recorded.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from dataclasses import replace
from functools import lru_cache

import numpy as np
import numpy.typing as npt

from moe_fragment.units import format_rate, format_size
from moe_fragment.viz.charts import Axis, Bars, Edge, Floats, Flow, Heatmap, Line, Lines, Map, Mark, ceiling
from moe_fragment.viz.data.traffic import History
from moe_fragment.viz.render import palette
from moe_fragment.viz.render.geometry import circle
from moe_fragment.viz.render.labels import has_cell_labels

Owners = Sequence[Sequence[int]]
_MAX_CURVES = 6
"""Maximum number of links with their own curve, limited by the palette. The rest are averaged."""
_SYMMETRY_RTOL = 0.01
"""Both directions of a link share one curve if their traffic matches within this relative tolerance."""
_MAX_EDGES = 30
"""Maximum number of directed links on a map, enough for six clusters. More would be illegible."""
_MAX_OWNER_MARKS = 1024
"""The expert load heatmap shows owners only if a layer has at most this many experts."""
_MAX_LOAD_SHOWN = 4.0
"""Upper limit of the expert load colour scale. Without it, one hot expert would leave all others equally dark."""


def fleet_map(
    clusters: Sequence[str], sent_CC: Floats, use_CC: Floats, capacity_CC: Floats, tokens_C: Floats
) -> Map:
    """Plot clusters sized by tokens per step, and links styled by utilisation.

    Args:
        sent_CC: payload bytes per step, indexed by [source cluster, target cluster] like the other two matrices.
        use_CC: link utilisation from 0 to 1; NaN if unknown.
        capacity_CC: link bandwidth in bytes per second; NaN if unknown.
    """
    x, y = circle(len(clusters))
    edges = []
    for source, target in busiest(use_CC, sent_CC)[:_MAX_EDGES]:
        sent, use, capacity = (float(matrix[source, target]) for matrix in (sent_CC, use_CC, capacity_CC))
        text = _link(clusters[source], clusters[target], sent, use, capacity)
        edges.append(Edge(source=source, target=target, use=use, text=text))
    largest = np.nanmax(tokens_C, initial=0.0)
    sizes = np.nan_to_num(tokens_C / largest) if largest > 0 else np.zeros(len(clusters))
    links = len(clusters) * (len(clusters) - 1)
    return Map(
        title="Clusters and links"
        if links <= _MAX_EDGES
        else f"Clusters and the {_MAX_EDGES} busiest of {links} links",
        names=tuple(clusters),
        x=x,
        y=y,
        sizes=sizes,
        texts=tuple(
            f"{name}: {tokens:,.0f} tokens per step" for name, tokens in zip(clusters, tokens_C, strict=True)
        ),
        edges=tuple(edges),
        caption=_busiest_link(clusters, edges),
    )


def _busiest_link(clusters: Sequence[str], edges: Sequence[Edge]) -> str:
    if not edges or math.isnan(edges[0].use):
        return "Link utilisation is unknown."
    first = edges[0]
    names = f"{clusters[first.source]} to {clusters[first.target]}"
    return f"The busiest link, {names}, runs at {first.use:.0%} of its capacity."


def busiest(use_CC: Floats, sent_CC: Floats) -> list[tuple[int, int]]:
    """Return all links as (source cluster, target cluster) pairs, busiest first.

    Links are sorted by their utilisation, `use_CC`. Links with unknown utilisation come last and are sorted by the
    bytes sent, `sent_CC`.
    """
    order = np.lexsort((-np.nan_to_num(sent_CC).ravel(), -np.nan_to_num(use_CC, nan=-1.0).ravel()))
    pairs = [divmod(int(place), len(sent_CC)) for place in order]
    return [(source, target) for source, target in pairs if source != target]


def _link(source: str, target: str, sent: float, use: float, capacity: float) -> str:
    if math.isnan(sent):
        return f"{source} to {target}: nothing recorded"
    rate = "capacity not known" if math.isnan(capacity) else f"of {format_rate(capacity)}"
    part = "" if math.isnan(use) else f"{use:.1%} "
    return f"{source} to {target}: {format_size(sent)} per step, {part}{rate}"


def token_matrix(clusters: Sequence[str], traffic_CC: Floats, layer: str | None) -> Heatmap:
    """Plot a heatmap of the tokens dispatched per step from each cluster (row) to each cluster (column).

    `layer` names the MoE layer in the title. None means that `traffic_CC` is summed over all layers.
    """
    where = "summed over all MoE layers" if layer is None else f"layer {layer}"
    total = float(np.nansum(traffic_CC))
    local = float(np.nansum(np.diag(traffic_CC))) / total if total else math.nan
    return Heatmap(
        title=f"Dispatch matrix, {where}",
        caption=f"{local:.0%} are local. A token counts once per layer and destination cluster."
        if total
        else "",
        x=Axis(label="to cluster", ticks=tuple(clusters)),
        y=Axis(label="from cluster", ticks=tuple(clusters)),
        values=traffic_CC,
        unit="tokens per step",
    )


def expert_loads(
    loads_LE: Floats, layer_names: Sequence[str], owners: Sequence[Owners], clusters: Sequence[str]
) -> Heatmap:
    """Plot a heatmap of the load on each expert, where 1 is a perfectly balanced load.

    The owners of the experts are shown if that hides no cell.
    """
    chart = Heatmap(
        title="Expert load",
        x=Axis(label="expert", ticks=tuple(map(str, range(loads_LE.shape[1])))),
        y=Axis(label="MoE layer", ticks=tuple(layer_names)),
        values=loads_LE,
        top=min(max(2.0, ceiling(loads_LE)), _MAX_LOAD_SHOWN),  # at 2, a balanced load is the middle
        unit="load (1 = balanced)",
        caption=_load_caption(loads_LE, layer_names),
    )
    return _mark_owners(chart, owners, tuple(clusters))


def _mark_owners(chart: Heatmap, owners: Sequence[Owners], clusters: tuple[str, ...]) -> Heatmap:
    """Mark the experts that have one owner: in their cells if these are large, or else above their columns."""
    sole_owners = tuple(tuple(holders[0] if len(holders) == 1 else -1 for holders in row) for row in owners)
    if all(max(row) < 0 for row in sole_owners) or chart.values.shape[1] > _MAX_OWNER_MARKS:
        return chart
    if has_cell_labels(chart.values):
        title = f"{chart.title} (squares show the owner)"
        return replace(chart, title=title, owners=sole_owners, owner_names=clusters)
    if len(set(sole_owners)) > 1:
        return replace(chart, title=f"{chart.title} (owners differ by layer)")
    title = f"{chart.title} (the strip shows the owner)"
    return replace(chart, title=title, column_owners=sole_owners[0], owner_names=clusters)


def _load_caption(loads_LE: Floats, layer_names: Sequence[str]) -> str:
    if not np.isfinite(loads_LE).any():
        return ""
    layer, expert = divmod(int(np.nanargmax(loads_LE)), loads_LE.shape[1])
    times = float(loads_LE[layer, expert])
    factor = f"{times:.2g}" if times < 10 else f"{times:.0f}"
    caption = f"Expert {expert} of layer {layer_names[layer]} is the busiest, at {factor}x a balanced load."
    if float(factor) > _MAX_LOAD_SHOWN:
        caption += f" The colour scale ends at {_MAX_LOAD_SHOWN:g}x."
    return caption


def layer_loads(flows_CE: Floats, owners: Owners, clusters: Sequence[str], layer: str) -> Bars:
    """Plot the tokens per step of each expert in one layer, coloured by the cluster that holds the expert."""
    tokens_E = flows_CE.sum(axis=0)
    parts = []
    for label, colour, where_E in _by_owner(owners, clusters, len(tokens_E)):
        if where_E.any() and tokens_E.any():
            parts.append((label, np.where(where_E, tokens_E, 0.0), colour))
    return Bars(
        title=f"Expert load in layer {layer}, by owner",
        caption=_owner_caption(parts),
        x=Axis(label="tokens per step", span=(0.0, ceiling(tokens_E))),
        names=tuple(map(str, range(len(tokens_E)))) if parts else (),
        name="expert",
        parts=tuple(parts),
        upright=True,
        empty="no tokens in these steps",
    )


def loads_of_layers(
    flows_CLE: Floats, owners: Sequence[Owners], clusters: Sequence[str], names: Sequence[str]
) -> Bars:
    """Plot the (token, expert) pairs per step in each layer, split by the cluster that holds the expert."""
    tokens_LE = flows_CLE.sum(axis=0)
    holders = [one for row in owners for one in row]
    parts = []
    for label, colour, where in _by_owner(holders, clusters, tokens_LE.size):
        tokens_L = np.where(where.reshape(tokens_LE.shape), tokens_LE, 0.0).sum(axis=1)
        if tokens_L.any():
            parts.append((label, tokens_L, colour))
    return Bars(
        title="Expert load per MoE layer, by owner",
        caption=_owner_caption(parts),
        x=Axis(label="(token, expert) pairs per step", span=(0.0, ceiling(tokens_LE.sum(axis=1)))),
        names=tuple(names) if parts else (),
        name="MoE layer",
        parts=tuple(parts),
        upright=True,
        empty="no tokens in these steps",
    )


def _owner_caption(parts: Sequence[tuple[str, Floats, str]]) -> str:
    if len(parts) < 2:
        return ""
    label, tokens, _ = max(parts, key=lambda part: float(part[1].sum()))
    total = sum(float(part[1].sum()) for part in parts)
    return f"Experts of {label} have the largest share: {float(tokens.sum()) / total:.0%}."


def _by_owner(
    owners: Owners, clusters: Sequence[str], experts: int
) -> list[tuple[str, str, npt.NDArray[np.bool_]]]:
    """Group experts by the cluster that holds them, returning (label, colour, mask over experts) for each group.

    Experts that are replicated or whose cluster is unknown form one additional group.
    """
    if not owners:
        return [("owner not recorded", palette.GREY, np.ones(experts, dtype=bool))]
    sole_owner = np.array([holders[0] if len(holders) == 1 else -1 for holders in owners])
    series = [(name, palette.cluster(index), sole_owner == index) for index, name in enumerate(clusters)]
    return [*series, ("several clusters", palette.GREY, np.array([len(holders) > 1 for holders in owners]))]


def token_flow(
    flows_CE: Floats, owners: Owners, clusters: Sequence[str], layer: str | None, *, replicas: bool = False
) -> Flow:
    """Plot a Sankey diagram of tokens, from their source cluster to the clusters that hold their experts.

    An expert may have copies on several clusters. Its tokens count as local if their source cluster has a copy.
    Otherwise they flow to a node labelled "several clusters".

    Args:
        flows_CE: tokens per step, indexed by [source cluster, expert].
        layer: the layer name for the title. None means that `flows_CE` covers the experts of all layers.
        replicas: whether the run uses frozen local copies of remote experts. Affects only the caption.
    """
    count = len(clusters)
    groups = [*clusters, "several clusters"]
    amounts_CG = np.zeros((count, len(groups)))
    if owners:
        np.add.at(amounts_CG, (np.arange(count)[:, None], _computed_by(tuple(owners), count)), flows_CE)
    pairs = [(s, g) for s in range(count) for g in range(len(groups)) if amounts_CG[s, g] > 0]
    used = sorted({g for _, g in pairs})
    names = [*(f"tokens of {name}" for name in clusters), *(f"experts of {groups[g]}" for g in used)]
    colours = [
        *map(palette.cluster, range(count)),
        *(palette.cluster(g) if g < count else palette.GREY for g in used),
    ]
    total = float(amounts_CG.sum())
    remote = "use frozen replicas in their own cluster" if replicas else "leave their cluster"
    return Flow(
        title=f"Token flow in {'all layers' if layer is None else f'layer {layer}'}",
        caption=f"{1 - float(np.trace(amounts_CG)) / total:.0%} of the (token, expert) pairs {remote}."
        if total
        else "",
        names=tuple(names),
        colours=tuple(colours),
        sides=(0,) * count + (1,) * len(used),
        source=tuple(s for s, _ in pairs),
        target=tuple(count + used.index(g) for _, g in pairs),
        amounts=np.array([amounts_CG[pair] for pair in pairs]),
        unit="(token, expert) pairs per step",
        empty="nothing was recorded yet" if owners else "the placement of the experts was not recorded",
    )


@lru_cache(maxsize=64)
def _computed_by(owners: tuple[tuple[int, ...], ...], clusters: int) -> npt.NDArray[np.int64]:
    """Return which cluster processes the tokens that each source cluster routes to each expert.

    `owners[e]` lists the clusters that hold expert e. The result has shape [source clusters, experts] and contains
    cluster indices. If only remote clusters hold an expert and there are several, the destination is unknown. Such
    entries are set to `clusters`, one past the last valid index.
    """
    return np.array(
        [
            [
                holders[0] if len(holders) == 1 else source if source in holders else clusters
                for holders in owners
            ]
            for source in range(clusters)
        ]
    )


def remote_fraction(history: History, step: int | None) -> Lines:
    """Plot the fraction of (token, expert) pairs computed on a remote cluster over time, marking `step` if given."""
    known = math.isfinite(history.overall_remote)
    return Lines(
        title="Remote expert computation",
        caption=f"{history.overall_remote:.0%} of all (token, expert) pairs of the run." if known else "",
        x=_time(history),
        y=Axis(label="(token, expert) pairs (%)", span=(0.0, 100.0)),
        lines=(Line(label="remote", x=history.steps, y=100 * history.remote, colour=palette.INK),),
        marks=_step_marker(step),
    )


def link_bytes(history: History, clusters: Sequence[str], step: int | None) -> Lines:
    """Plot the bytes that each link carries per step, over time.

    The busiest links get their own curves, and the rest are averaged into one curve. The two directions of a link share
    a curve if their traffic is nearly equal. This is common, because an output comes back for each dispatched token. If
    `step` is given, a vertical line marks it.
    """
    series = _directions(history, clusters)
    series.sort(key=lambda one: -float(one[1].sum()))
    lines = [
        Line(label=label, x=history.steps, y=np.where(online, sent / 1e6, np.nan), colour=palette.link(index))
        for index, (label, sent, online) in enumerate(series[:_MAX_CURVES])
    ]
    if rest := series[_MAX_CURVES:]:
        mean = np.mean([sent for _, sent, _ in rest], axis=0) / 1e6
        lines.append(Line(label=f"mean of {len(rest)} others", x=history.steps, y=mean, colour=palette.GREY))
    return Lines(
        title="Traffic per link",
        caption=f"Busiest: {series[0][0]}, {format_size(float(series[0][1].mean()))} per step."
        if history.bytes.any()
        else "",
        x=_time(history),
        y=Axis(label="sent per step, one way (MB)"),
        lines=tuple(lines),
        marks=_step_marker(step),
    )


def _directions(history: History, clusters: Sequence[str]) -> list[tuple[str, Floats, npt.NDArray[np.bool_]]]:
    """Return a traffic time series for each direction of each link.

    Each item is (label, bytes per step, online mask). The mask is True at times when both ends of the link were online.
    The two directions share one item if their traffic is nearly equal.
    """
    series = []
    for first, second in itertools.combinations(range(len(clusters)), 2):
        forward, reverse = history.bytes[:, first, second], history.bytes[:, second, first]
        online = ~(history.missing[:, first] | history.missing[:, second])
        if np.abs(forward - reverse).max(initial=0.0) <= _SYMMETRY_RTOL * max(
            forward.max(initial=0.0), reverse.max(initial=0.0)
        ):
            series.append((f"{clusters[first]} and {clusters[second]}, each way", forward, online))
        else:
            series += [
                (f"{clusters[first]} to {clusters[second]}", forward, online),
                (f"{clusters[second]} to {clusters[first]}", reverse, online),
            ]
    return series


def _time(history: History) -> Axis:
    steps = history.steps
    return Axis(label="step", span=(float(steps[0]), float(steps[-1])) if len(steps) > 1 else None)


def _step_marker(step: int | None) -> tuple[Mark, ...]:
    """Return a chart marker for the selected step, or no markers if `step` is None."""
    return () if step is None else (Mark(x=float(step), label="", colour=palette.INK),)
