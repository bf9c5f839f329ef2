"""Detection of anomalies in a run's metrics, regardless of cause. Slow steps are handled in `stragglers`.

A value is anomalous if it is far outside the local noise and also large enough to matter.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

import numpy as np
import pandas as pd

from moe_fragment.diagnosis.evidence import (
    Evidence,
    local_std,
    step_ranges,
    trailing_median,
    true_steps,
)
from moe_fragment.observe import STEP_SKIPPED, SYNC_POISONED, SYNC_REFUSED
from moe_fragment.prose import join_names
from moe_fragment.settings.recipe import Recipe

Kind = Literal["loss", "norm", "drift", "not_finite", "starving", "little", "slow"]

SIGMAS = 6.0
"""Standard deviations from the baseline beyond which a value is an outlier."""
_LOSS_RISE = 0.15
_NORM_RATIO, _DRIFT_RATIO, _CONTRIBUTION_RATIO = 10.0, 3.0, 4.0
_STARVED_FRACTION, _MIN_TOKENS = 0.02, 200
"""An expert is starved if it gets at most `_STARVED_FRACTION` of the mean tokens per expert. The test applies only if
that mean, summed over the affected steps, is at least `_MIN_TOKENS`."""
_RARELY_USED_FRACTION = 0.1
"""A pretrained expert that starts at or below this fraction of the mean is specialized in other data, not starved."""
_WINDOW_STEPS, _STARVED_STEPS = 10, 30
_CHUNK_STEPS = 200 * _WINDOW_STEPS


@dataclass(frozen=True)
class Anomaly:
    """An unusual observation over an inclusive range of steps.

    Attributes:
        kind: `loss` or `norm` (a loss or gradient norm spike), `drift` (trunk replicas differ), `not_finite` (NaN or
            inf), `starving` (an almost unused expert), `slow` (slow steps) or `little` (a cluster is absent, trains on
            few tokens or barely updates its trunk).
        clusters: the affected clusters; empty for the whole fleet.
        text: a description with the measured values.
    """

    kind: Kind
    first_step: int
    last_step: int
    clusters: tuple[str, ...]
    text: str


def find_anomalies(evidence: Evidence) -> list[Anomaly]:
    """Return all anomalies except slow steps, sorted by first step."""
    detectors = (_loss, _norm, _drift, _mismatch, _not_finite, _starving, _low_contribution)
    return sorted(
        (anomaly for detect in detectors for anomaly in detect(evidence)),
        key=lambda anomaly: anomaly.first_step,
    )


def baseline_loss(loss: pd.Series) -> pd.Series:
    """Return the baseline against which loss spikes are measured.

    The loss is smoothed with a rolling median. The baseline at each step is the lowest smoothed loss before that step.
    """
    return trailing_median(loss).cummin()


def _loss(evidence: Evidence) -> Iterator[Anomaly]:
    table = evidence.table("loss")
    baseline = table.apply(lambda series: baseline_loss(series.dropna())).reindex(table.index)
    spread = table.apply(lambda series: local_std(series.dropna())).reindex(table.index)
    rise = table - baseline
    high = (_sustained(rise > SIGMAS * spread, 2) | (rise > 2 * SIGMAS * spread)) & (
        rise > _LOSS_RISE * baseline
    )
    yield from _peaks("loss", "loss", table, baseline, high)


def _norm(evidence: Evidence) -> Iterator[Anomaly]:
    table = evidence.table("grad_norm")
    logs = np.log(table.where(table > 0))
    baseline = np.exp(logs.apply(trailing_median))
    outlier = logs - np.log(baseline) > SIGMAS * logs.apply(local_std)
    high = (_sustained(outlier, 3) & (table > _NORM_RATIO * baseline)) | (
        outlier & (table > _NORM_RATIO**2 * baseline)
    )
    yield from _peaks("norm", "gradient norm", table, baseline, high)


def is_benign_spike(evidence: Evidence, anomaly: Anomaly) -> bool:
    """Return whether `anomaly` is a harmless gradient norm spike.

    A spike is harmless if it is brief and at most 100 times the recent median. Healthy runs have such spikes too.
    """
    if anomaly.kind != "norm":
        return False
    table, first = evidence.table("grad_norm"), anomaly.first_step
    since = table.loc[first : max(anomaly.last_step, first + _WINDOW_STEPS - 1)]
    ratio = (since / table.apply(trailing_median).loc[first]).max(axis=1)
    return bool(ratio.max() <= _NORM_RATIO**2 and ratio.median() < _NORM_RATIO / 3)


def _sustained(outlier: pd.DataFrame, steps: int) -> pd.DataFrame:
    """Return a mask of the outliers that last for at least `steps` consecutive steps.

    Shorter outliers are ignored because a single difficult batch can cause one in a healthy run.
    """
    ends = outlier.rolling(steps).min().fillna(0.0)
    return ends[::-1].rolling(steps, min_periods=1).max()[::-1] > 0


def _drift(evidence: Evidence) -> Iterator[Anomaly]:
    table, rate = evidence.table("trunk_distance"), evidence.table("learning_rate").max(axis=1)
    distances = table.where(table > 0).dropna(how="all")
    # Streaming fragments alternate and differ in distance. Drift also grows during learning rate warm-up.
    baseline = distances.apply(lambda series: series.dropna().rolling(8, min_periods=2).max().shift())
    warmup_factor = (
        (rate[distances.index] / rate[distances.index].shift()).clip(lower=1.0, upper=2.0).fillna(1.0)
    )
    high = distances > _DRIFT_RATIO * baseline.reindex_like(distances).mul(warmup_factor, axis=0)
    yield from _peaks("drift", "trunk replica distance", distances, baseline, high)
    if refused := evidence.events(SYNC_REFUSED):
        yield Anomaly("drift", refused[0].step, refused[-1].step, (), refused[0].message)


def _peaks(
    kind: Kind, name: str, table: pd.DataFrame, baseline: pd.DataFrame, high: pd.DataFrame
) -> Iterator[Anomaly]:
    """Yield one anomaly for each range of steps in which the metric `name` spikes on any cluster.

    All tables are steps by clusters: `table` holds the metric, `baseline` its normal level, and `high` marks the
    spikes.
    """
    for first, last in step_ranges(true_steps(high.any(axis=1)), gap=5):
        part = table.loc[first:last].where(high.loc[first:last])
        clusters = tuple(part.columns[part.notna().any()])
        worst = part.max().idxmax()
        step = part[worst].idxmax()
        location = "" if len(clusters) == len(table.columns) else f" on {join_names(clusters)}"
        text = f"{name} {part[worst][step]:.3g}{location} (baseline {baseline[worst][step]:.3g})"
        yield Anomaly(kind, first, last, clusters, text)


def _mismatch(evidence: Evidence) -> Iterator[Anomaly]:
    """Detect trunk replicas whose checksums differ although gradient all-reduce should keep them bit-identical."""
    trunks: dict[int, dict[str, str]] = {}
    for event in evidence.events("evaluation"):
        if event.fields.get("kept_equal") is True:
            trunks.setdefault(event.step, {})[event.cluster] = str(event.fields.get("trunk"))
    steps = [step for step, hashes in trunks.items() if len(set(hashes.values())) > 1]
    if steps:
        hashes = trunks[steps[0]]
        outliers = tuple(name for name, value in hashes.items() if [*hashes.values()].count(value) == 1)
        text = f"the trunk of {join_names(outliers or hashes)} differs from other replicas despite identical updates"
        yield Anomaly("drift", steps[0], steps[-1], outliers, text)


def _not_finite(evidence: Evidence) -> Iterator[Anomaly]:
    events = evidence.events(STEP_SKIPPED, SYNC_POISONED)
    lost = evidence.table("loss").isna() & (evidence.table("tokens") > 0)
    for first, last in step_ranges({*(event.step for event in events), *true_steps(lost.any(axis=1))}, gap=5):
        clusters = tuple(lost.columns[lost.loc[first:last].any()])
        messages = [event.message for event in events if first <= event.step <= last]
        text = messages[0] if messages else "the loss is not finite"
        yield Anomaly(
            "not_finite", first, last, clusters, text + (f" on {join_names(clusters)}" * bool(clusters))
        )


def expert_loads(evidence: Evidence, layer: int) -> pd.DataFrame:
    """Return a table of how many tokens the whole fleet routed to each expert of `layer`.

    Each column is an expert. Each row sums a fixed number of consecutive steps and is indexed by the first of them.
    """
    steps, parts = evidence.steps.to_numpy(), []
    for start in range(0, len(steps), _CHUNK_STEPS):
        load_SE = evidence.log.load(layer, steps[start : start + _CHUNK_STEPS]).sum(axis=1, dtype=np.int64)
        parts.append(np.add.reduceat(load_SE, np.arange(0, len(load_SE), _WINDOW_STEPS)))
    return pd.DataFrame(np.concatenate(parts), index=steps[::_WINDOW_STEPS])


def starved_experts(evidence: Evidence) -> list[tuple[int, int, int]]:
    """Find the experts that became almost unused and never recovered.

    Return a `(step, layer, expert)` tuple for each. From `step` onward, the expert received almost no tokens.
    """
    config = evidence.config()
    is_pretrained = isinstance(config, Recipe) and config.model.pretrained is not None
    experts = []
    for layer in range(evidence.log.layers):
        load = expert_loads(evidence, layer)
        even = load.mean(axis=1)
        if is_pretrained and evidence.steps[0] == 1:
            load = load.loc[:, load.iloc[0] > _RARELY_USED_FRACTION * even.iloc[0]]
        if load.empty:
            continue
        starving = load.le(_STARVED_FRACTION * even, axis=0)[::-1].cummin()[::-1]
        for expert in starving.columns[starving.iloc[-1]]:
            since = int(starving[expert].idxmax())
            if evidence.last - since + 1 >= _STARVED_STEPS and even.loc[since:].sum() >= _MIN_TOKENS:
                experts.append((since, layer, int(expert)))
    return sorted(experts)


def _starving(evidence: Evidence) -> Iterator[Anomaly]:
    experts = starved_experts(evidence)
    for first, last in step_ranges((since for since, *_ in experts), gap=2 * _WINDOW_STEPS):
        names = [
            f"{expert} of MoE layer {layer}" for since, layer, expert in experts if first <= since <= last
        ]
        shown = join_names([*names[:4], *[f"{len(names) - 4} more"] * (len(names) > 4)])
        subject = f"expert {shown} gets" if len(names) == 1 else f"experts {shown} get"
        text = f"{subject} less than {_STARVED_FRACTION:.0%} of a balanced token load"
        yield Anomaly("starving", first, evidence.last, (), text)


def _low_contribution(evidence: Evidence) -> Iterator[Anomaly]:
    """Detect clusters that are absent, train on far fewer tokens than before, or barely update their trunk."""
    tokens, change = evidence.table("tokens"), evidence.table("trunk_change")
    for absence in evidence.absences:
        cluster = absence["cluster"]
        text = f"cluster {cluster} is absent"
        yield Anomaly("little", absence["first_step"], absence["last_step"], (cluster,), text)
    for cluster in evidence.clusters:
        series = tokens[cluster].dropna()
        peak = trailing_median(series).cummax()
        for first, last in step_ranges(true_steps((series > 0) & (series < peak / _CONTRIBUTION_RATIO))):
            if last - first >= _WINDOW_STEPS:
                text = (
                    f"cluster {cluster} drops from {peak[first]:,.0f} to {series[first]:,.0f} tokens per step"
                )
                yield Anomaly("little", first, last, (cluster,), text)
        part = change[cluster] / change.drop(columns=cluster).min(axis=1)
        if len(steps := true_steps(part < 1 / _CONTRIBUTION_RATIO)) > 1:
            text = (
                f"the pseudo-gradient norm of cluster {cluster} is {part[steps].median():.0%} of the smallest "
                "among its peers"
            )
            yield Anomaly("little", steps[0], steps[-1], (cluster,), text)
