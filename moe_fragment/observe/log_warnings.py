"""Derives warnings from a run log about experts and data that missed training, for example during an outage."""

from __future__ import annotations

from collections.abc import Iterator

from moe_fragment.observe import outages
from moe_fragment.observe.expert_age import recovery_advice, staleness_warnings
from moe_fragment.observe.layout import UNTRAINED
from moe_fragment.observe.merged_log import MergedLog
from moe_fragment.prose import join_names


def log_warnings(log: MergedLog, step: int | None = None) -> list[str]:
    """Return warnings about experts that missed training steps, and about untrained data, up to `step`.

    An expert misses steps if it is reinitialized or restored from an older checkpoint. It also misses steps while the
    router is not allowed to select it, for example because its cluster is down.

    If `step` is None, the whole run is covered, and clusters that are still down are reported too.
    """
    events = {
        str(name): part.to_dict("records") for name, part in log.events.groupby("cluster", observed=True)
    }
    # A cluster that was restored at the end of the run has no metrics of its last steps.
    resumed = log.events.loc[log.events["kind"] == "resumed", "step"].tail(1)
    last = int(max([0, *log.step_numbers[-1:], *resumed])) if step is None else step
    warnings = staleness_warnings(events, last)
    if masked := [number for number in outages.masked_steps(log) if number <= last]:
        warnings.append(
            f"Experts were masked in {len(masked):,} of {last:,} steps, from step {masked[0]:,} to {masked[-1]:,}. "
            "Such steps harm a trained model; frozen replicas avoid them (experts.exchange, experts.on_cluster_loss)."
        )
    if untrained := untrained_data(log, last):
        warnings.append(untrained[1])
    return [*warnings, *(_ongoing_outages(log, last) if step is None else ())]


def untrained_data(log: MergedLog, step: int) -> tuple[int, str] | None:
    """If the run ended at `step` without training on all planned samples, return their number and the causes."""
    events = log.events[(log.events["kind"] == UNTRAINED) & (log.events["step"] == step)]
    if events.empty:
        return None
    return int(events["fields"].iloc[-1].get("samples", 0)), str(events["message"].iloc[-1])


def _ongoing_outages(log: MergedLog, last: int) -> Iterator[str]:
    absent = outages.absent_experts(log)
    # Any later start or rejoin of the cluster restores its experts, which has its own warning.
    restored = {
        str(event.fields.get("cluster", event.cluster))
        for event in log.events[log.events["step"] >= last].itertuples()
        if "experts_step" in event.fields
    }
    names = absent.loc[absent["stale"] & (absent["step"] == last), "cluster"].tolist()
    for name in names:
        if name not in restored and name in log.members:
            missed, first = set(absent.loc[absent["cluster"] == name, "step"]), last
            while first - 1 in missed:
                first -= 1
            yield (
                f"Cluster {name} has been absent since step {first:,} of {last:,}, so its experts are stale, and an "
                f"export has them as of its last checkpoint. {recovery_advice([name])}"
            )
    for wait in outages.waits(log):
        if wait.continued_from is None and wait.step >= last:
            yield (
                f"Training paused after step {wait.step:,} to wait for cluster {join_names(wait.clusters)}. "
                f"{recovery_advice(wait.clusters)}"
            )
