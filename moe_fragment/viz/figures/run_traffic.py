"""Charts of a run's routing traffic over some of its steps, for the view and for the page."""

from __future__ import annotations

import numpy as np

from moe_fragment.viz.charts import Chart
from moe_fragment.viz.data import traffic as frames
from moe_fragment.viz.figures import traffic as figures
from moe_fragment.viz.run import Run


def traffic_charts(
    run: Run, steps: frames.Steps, layer: int | None, history: frames.History, here: int | None = None
) -> dict[str, Chart]:
    """Map, token matrix, loads of experts, flow of tokens, and what crossed over time.

    Args:
        run: whose tokens.
        steps: over which the first five are means.
        layer: of the matrix, of `experts` and of `flow`; None for all.
        history: the whole run over time.
        here: a step to mark in it.
    """
    log, clusters, names = run.log, run.clusters, run.layer_names
    sent = frames.sent(log, steps)
    seconds = float(frames.elapsed(log, steps).mean()) if len(steps) else np.nan
    flows = frames.flows(log, steps, layer)
    traffic = frames.traffic(log, steps, layer)
    use = frames.use(sent, seconds, run.capacity)
    name = None if layer is None else names[layer]
    if layer is None:
        owners = tuple(held for row in run.owners for held in row)
        experts = figures.loads_of_layers(flows, run.owners, clusters, names)
    else:
        owners = run.owners[layer] if run.owners else ()
        experts = figures.layer_loads(flows, owners, clusters, names[layer])
    return {
        "map": figures.fleet_map(clusters, sent, use, run.capacity, frames.tokens(log, steps)),
        "matrix": figures.token_matrix(clusters, traffic, name),
        "loads": figures.expert_loads(frames.loads(log, steps), names, run.owners, clusters),
        "experts": experts,
        "flow": figures.token_flow(flows.reshape(len(clusters), -1), owners, clusters, name),
        "remote": figures.remote_fraction(history, here),
        "links": figures.link_bytes(history, clusters, here),
    }
