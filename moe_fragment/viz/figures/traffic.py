"""Where the tokens of a run go: charts from arrays; C clusters, L MoE layers, E experts."""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from functools import lru_cache

import numpy as np
import numpy.typing as npt

from moe_fragment.units import format_rate, format_size
from moe_fragment.viz.charts import (
    Axis,
    Bars,
    Edge,
    Floats,
    Flow,
    Heatmap,
    Line,
    Lines,
    Map,
    Mark,
    ceiling,
)
from moe_fragment.viz.data.traffic import History
from moe_fragment.viz.render import palette
from moe_fragment.viz.render.geometry import circle

_CURVES = 6
"""Links that have a curve of their own, as many as there are colours; the others share one."""
_ALIKE = 0.01
"""Directions of a link that differ by no more, relative to what they carry, share a curve: it would hide the other."""
_DRAWN = 30
"""Directions of links on a map, on which more could not be told apart: all of six clusters."""
_OWNED_CELLS = 1024
"""Most experts, over all layers, whose owner is marked in a matrix of all layers."""


def fleet_map(
    clusters: Sequence[str], sent_CC: Floats, use_CC: Floats, capacity_CC: Floats, tokens_C: Floats
) -> Map:
    """Clusters, and links drawn by use against capacity.

    Args:
        clusters: names.
        sent_CC: [C source, C target] payload bytes per step.
        use_CC: [C, C] part of the capacity in use; NaN where it is not known.
        capacity_CC: [C, C] bytes per second; NaN where it is not known.
        tokens_C: [C] tokens per step, which is the size of a circle.
    """
    x, y = circle(len(clusters))
    edges = [
        Edge(
            source=source,
            target=target,
            use=float(use_CC[source, target]),
            text=_link(
                clusters[source],
                clusters[target],
                float(sent_CC[source, target]),
                float(use_CC[source, target]),
                float(capacity_CC[source, target]),
            ),
        )
        for source, target in busiest(use_CC, sent_CC)[:_DRAWN]
    ]
    largest = np.nanmax(tokens_C, initial=0.0)
    sizes = np.nan_to_num(tokens_C / largest) if largest > 0 else np.zeros(len(clusters))
    links = len(clusters) * (len(clusters) - 1)
    return Map(
        title="Clusters and links"
        if links <= _DRAWN
        else f"Clusters and the {_DRAWN} busiest of {links} links",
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
        return "How much of the links is in use is not known."
    first = edges[0]
    names = f"{clusters[first.source]} to {clusters[first.target]}"
    return f"The busiest link, {names}, is used to {first.use:.0%} of its capacity."


def busiest(use_CC: Floats, sent_CC: Floats) -> list[tuple[int, int]]:
    """Source and target of every link, first those with most of their capacity in use; where that is not known, those
    that carry most."""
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
    """Visits per step of tokens to clusters.

    Args:
        clusters: names.
        traffic_CC: [C source, C target] as `frames.traffic` has them.
        layer: name of the layer they are of; None for the sum of all.
    """
    where = "summed over all MoE layers" if layer is None else f"layer {layer}"
    total = float(np.nansum(traffic_CC))
    stay = float(np.nansum(np.diag(traffic_CC))) / total if total else math.nan
    return Heatmap(
        title=f"Visits of tokens to clusters, {where}",
        caption=f"{stay:.0%} were to the token's own cluster. In each layer a token visits a cluster once, "
        "however many of its experts it needs."
        if total
        else "",
        x=Axis(label="to cluster", ticks=tuple(clusters)),
        y=Axis(label="from cluster", ticks=tuple(clusters)),
        values=traffic_CC,
        unit="visits per step",
    )


def expert_loads(
    loads_LE: Floats,
    layer_names: Sequence[str],
    owners: Sequence[Sequence[Sequence[int]]],
    clusters: Sequence[str],
) -> Heatmap:
    """Load of every expert of every layer, its owner marked where there is room.

    Args:
        loads_LE: [L, E] tokens relative to a perfectly even load.
        layer_names: L of them.
        owners: [L][E] clusters that hold each expert; empty where that is not known.
        clusters: names.
    """
    marked = bool(owners) and loads_LE.size <= _OWNED_CELLS
    alone = [[held[0] if len(held) == 1 else -1 for held in row] for row in owners] if marked else []
    return Heatmap(
        title="Load of the experts" + (", squares in the colour of the owner" if marked else ""),
        x=Axis(label="expert", ticks=tuple(map(str, range(loads_LE.shape[1])))),
        y=Axis(label="MoE layer", ticks=tuple(layer_names)),
        values=loads_LE,
        top=max(2.0, ceiling(loads_LE)),  # even is the middle of the scale
        unit="load (1 = even)",
        owners=tuple(map(tuple, alone)),
        owner_names=tuple(clusters) if marked else (),
        caption=_most_loaded(loads_LE, layer_names),
    )


def _most_loaded(loads_LE: Floats, layer_names: Sequence[str]) -> str:
    if not np.isfinite(loads_LE).any():
        return ""
    layer, expert = divmod(int(np.nanargmax(loads_LE)), loads_LE.shape[1])
    times = float(loads_LE[layer, expert])
    return f"Expert {expert} of layer {layer_names[layer]} has most: {times:.2g} times an even share."


def layer_loads(
    flows_CE: Floats, owners: Sequence[Sequence[int]], clusters: Sequence[str], layer: str
) -> Bars:
    """Tokens of every expert of a layer, in the colour of the cluster that holds it.

    Args:
        flows_CE: [C, E] tokens per step of each cluster to each expert.
        owners: [E] clusters that hold each expert; empty where that is not known.
        clusters: names.
        layer: its name.
    """
    tokens_E = flows_CE.sum(axis=0)
    parts = []
    for label, colour, where_E in _by_owner(owners, clusters, len(tokens_E)):
        if where_E.any() and tokens_E.any():
            parts.append((label, np.where(where_E, tokens_E, 0.0), colour))
    return Bars(
        title=f"Load of the experts of layer {layer}, by owner",
        caption=_most_computed(parts),
        x=Axis(label="tokens per step", span=(0.0, ceiling(tokens_E))),
        names=tuple(map(str, range(len(tokens_E)))) if parts else (),
        name="expert",
        parts=tuple(parts),
        upright=True,
        empty="no tokens in these steps",
    )


def loads_of_layers(
    flows_CLE: Floats,
    owners: Sequence[Sequence[Sequence[int]]],
    clusters: Sequence[str],
    names: Sequence[str],
) -> Bars:
    """Work of every layer, in the colours of the clusters that hold its experts.

    Args:
        flows_CLE: [C, L, E] tokens per step of each cluster to each expert.
        owners: [L][E] clusters that hold each expert; empty where that is not known.
        clusters: names.
        names: of the layers.
    """
    tokens_LE = flows_CLE.sum(axis=0)
    held = [one for row in owners for one in row]
    parts = []
    for label, colour, where in _by_owner(held, clusters, tokens_LE.size):
        tokens_L = np.where(where.reshape(tokens_LE.shape), tokens_LE, 0.0).sum(axis=1)
        if tokens_L.any():
            parts.append((label, tokens_L, colour))
    return Bars(
        title="Load of all MoE layers, by owner of the experts",
        caption=_most_computed(parts),
        x=Axis(label="(token, expert) pairs per step", span=(0.0, ceiling(tokens_LE.sum(axis=1)))),
        names=tuple(names) if parts else (),
        name="MoE layer",
        parts=tuple(parts),
        upright=True,
        empty="no tokens in these steps",
    )


def _most_computed(parts: Sequence[tuple[str, Floats, str]]) -> str:
    if len(parts) < 2:
        return ""
    label, tokens, _ = max(parts, key=lambda part: float(part[1].sum()))
    whole = sum(float(part[1].sum()) for part in parts)
    return f"Experts of {label} do most: {float(tokens.sum()) / whole:.0%}."


def _by_owner(
    owners: Sequence[Sequence[int]], clusters: Sequence[str], experts: int
) -> list[tuple[str, str, Floats]]:
    """Label, colour and [E] mask of the experts of each cluster, of several, and of nobody knows whom."""
    if not owners:
        return [("owner not recorded", palette.GREY, np.ones(experts, dtype=bool))]
    alone = np.array([held[0] if len(held) == 1 else -1 for held in owners])
    found = [(name, palette.cluster(index), alone == index) for index, name in enumerate(clusters)]
    return [*found, ("several clusters", palette.GREY, np.array([len(held) > 1 for held in owners]))]


def token_flow(
    flows_CE: Floats, owners: Sequence[Sequence[int]], clusters: Sequence[str], layer: str | None
) -> Flow:
    """Tokens that go from the clusters where they are to the clusters that hold their experts.

    An expert with several holders is used where the token is if there is a copy, as the expert path does, and counts
    for the group "several clusters" otherwise.

    Args:
        flows_CE: [C, E] tokens per step of each cluster to each expert, of one layer or of all one after another.
        owners: [E] clusters that hold each expert; empty where that is not known.
        clusters: names.
        layer: its name; None for all.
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
    return Flow(
        title=f"Where the tokens of {'all layers' if layer is None else f'layer {layer}'} are computed",
        caption=f"{1 - float(np.trace(amounts_CG)) / total:.0%} of the (token, expert) pairs leave their cluster."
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
    """[C, E] the cluster that computes each expert for the tokens of each; the number of clusters for "several"."""
    return np.array(
        [
            [held[0] if len(held) == 1 else source if source in held else clusters for held in owners]
            for source in range(clusters)
        ]
    )


def remote_fraction(history: History, step: int | None) -> Lines:
    """Part of the (token, expert) pairs that crossed to another cluster, over time."""
    known = math.isfinite(history.whole)
    return Lines(
        title="Computed in another cluster",
        caption=f"{history.whole:.0%} of all (token, expert) pairs of the run." if known else "",
        x=_time(history),
        y=Axis(label="(token, expert) pairs (%)", span=(0.0, 100.0)),
        lines=(Line(label="remote", x=history.steps, y=100 * history.remote, colour=palette.INK),),
        marks=here(step),
    )


def link_bytes(history: History, clusters: Sequence[str], step: int | None) -> Lines:
    """Payload of each link over time; those that carry most by name.

    What two clusters send each other is often the same, because rows of tokens come back: then one curve stands for
    both directions.
    """
    found = _directions(history, clusters)
    found.sort(key=lambda one: -float(one[1].sum()))
    lines = [
        Line(label=label, x=history.steps, y=np.where(there, sent / 1e6, np.nan), colour=palette.link(index))
        for index, (label, sent, there) in enumerate(found[:_CURVES])
    ]
    if rest := found[_CURVES:]:
        mean = np.mean([sent for _, sent, _ in rest], axis=0) / 1e6
        lines.append(Line(label=f"mean of {len(rest)} others", x=history.steps, y=mean, colour=palette.GREY))
    return Lines(
        title="Payload of each link",
        caption=f"Most: {found[0][0]}, {format_size(float(found[0][1].mean()))} per step."
        if history.bytes.any()
        else "",
        x=_time(history),
        y=Axis(label="sent per step, one way (MB)"),
        lines=tuple(lines),
        marks=here(step),
    )


def _directions(history: History, clusters: Sequence[str]) -> list[tuple[str, Floats, npt.NDArray[np.bool_]]]:
    """Name and [n] payload of each direction of each link, or of both where they are alike; and [n] whether both ends
    were there."""
    found = []
    for one, other in itertools.combinations(range(len(clusters)), 2):
        there, back = history.bytes[:, one, other], history.bytes[:, other, one]
        joined = ~(history.missing[:, one] | history.missing[:, other])
        if np.abs(there - back).max(initial=0.0) <= _ALIKE * max(
            there.max(initial=0.0), back.max(initial=0.0)
        ):
            found.append((f"{clusters[one]} and {clusters[other]}, each way", there, joined))
        else:
            found += [
                (f"{clusters[one]} to {clusters[other]}", there, joined),
                (f"{clusters[other]} to {clusters[one]}", back, joined),
            ]
    return found


def _time(history: History) -> Axis:
    steps = history.steps
    return Axis(label="step", span=(float(steps[0]), float(steps[-1])) if len(steps) > 1 else None)


def here(step: int | None) -> tuple[Mark, ...]:
    """The mark of the step that the reader is looking at; none without one."""
    return () if step is None else (Mark(x=float(step), label="", colour=palette.INK),)
