"""The set of routing traffic charts shared by `TrafficView` and the HTML report."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from moe_fragment.observe.absences import Absence
from moe_fragment.observe.summary import has_replica_exchange
from moe_fragment.viz.charts import Chart
from moe_fragment.viz.data import traffic as traffic_data
from moe_fragment.viz.figures import traffic as figures
from moe_fragment.viz.figures.outages import mark_outages, outage_spans
from moe_fragment.viz.run import Run


def traffic_charts(
    run: Run,
    steps: traffic_data.Steps,
    layer: int | None,
    history: traffic_data.History,
    marked_step: int | None = None,
    absences: Sequence[Absence] = (),
) -> dict[str, Chart]:
    """Build all routing traffic charts of a run, keyed by chart name.

    Args:
        steps: the steps to average over. The charts that plot traffic over time use `history` instead.
        layer: the MoE layer of the `matrix`, `experts` and `flow` charts; None for all layers.
        marked_step: the step to mark with a vertical line in the charts over time.
        absences: the outages to mark in the charts over time.
    """
    log, clusters, names = run.log, run.clusters, run.layer_names
    sent = traffic_data.sent(log, steps)
    seconds = float(traffic_data.elapsed(log, steps).mean()) if len(steps) else np.nan
    flows = traffic_data.flows(log, steps, layer)
    traffic = traffic_data.traffic(log, steps, layer)
    use = traffic_data.utilisation(sent, seconds, run.capacity)
    name = None if layer is None else names[layer]
    if layer is None:
        owners = tuple(holders for row in run.owners for holders in row)
        experts = figures.loads_of_layers(flows, run.owners, clusters, names)
    else:
        owners = run.owners[layer] if run.owners else ()
        experts = figures.layer_loads(flows, owners, clusters, names[layer])
    outages = outage_spans(absences, clusters)
    return {
        "map": figures.fleet_map(clusters, sent, use, run.capacity, traffic_data.tokens(log, steps)),
        "matrix": figures.token_matrix(clusters, traffic, name),
        "loads": figures.expert_loads(traffic_data.loads(log, steps), names, run.owners, clusters),
        "experts": experts,
        "flow": figures.token_flow(
            flows.reshape(len(clusters), -1), owners, clusters, name, replicas=has_replica_exchange(log)
        ),
        "remote": mark_outages(figures.remote_fraction(history, marked_step), outages),
        "links": mark_outages(figures.link_bytes(history, clusters, marked_step), outages),
    }
