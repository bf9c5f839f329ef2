"""Detectors for causes that change a run's numerics, such as memory corruption, bad data or compression error.

Each detector uses a signal specific to its cause, because the loss curve looks similar for most causes.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from itertools import groupby
from statistics import median_low

import numpy as np
import pandas as pd

from moe_fragment.diagnosis.anomalies import SIGMAS
from moe_fragment.diagnosis.causes import Suspect
from moe_fragment.diagnosis.evidence import (
    Event,
    Evidence,
    as_float,
    local_std,
    step_ranges,
    trailing_median,
    true_steps,
)
from moe_fragment.diagnosis.outages import find_outages
from moe_fragment.observe import STEP_DISCARDED, SYNC_FAILED, SYNC_REFUSED
from moe_fragment.observe.layout import WEIGHTS_CHANGED
from moe_fragment.prose import join_names

_LOSS_RTOL = {32: 1e-3, 16: 3e-2}
"""Relative tolerance for the loss of the same sequence on different devices, by floating-point width in bits."""
_MAX_ERROR, _MAX_ERROR_WITH_EF, _MAX_RESIDUAL = 0.5, 0.995, 20.0
"""Thresholds for reporting compression as too lossy: the relative error without and with error feedback (EF), and the
EF residual relative to the update. The EF limits are high because a run with an error of 0.98 and a residual of 9 still
matched the loss of an uncompressed run."""
_STALE_ROUNDS, _STALE_STEPS = 4, 16
_MIN_ORDER_DROP = 0.3
"""Minimum drop in the `data_order` metric, in nats, that indicates shuffled text.

The metric measures how much more predictable adjacent token pairs are than random pairs. The minimum prevents false
alarms on random-token data, where the metric is always near zero.
"""
_RATE_JUMP = 2.5
"""Step-to-step learning rate ratio that counts as a jump. Linear warm-up at most doubles the rate."""


def find_suspects(evidence: Evidence) -> list[Suspect]:
    """Run all detectors and return the candidate causes that they find."""
    detectors = (
        _memory,
        _rates,
        find_outages,
        _data,
        _arithmetic,
        _lr_jump,
        _stale,
        _codec,
        _outer,
        _failures,
    )
    return [suspect for detect in detectors for suspect in detect(evidence)]


def _memory(evidence: Evidence) -> Iterator[Suspect]:
    by_rank: dict[tuple[str, int], list[Event]] = {}
    for event in evidence.events(WEIGHTS_CHANGED):
        if math.isfinite(rank := as_float(event.fields.get("rank"))):
            by_rank.setdefault((event.cluster, int(rank)), []).append(event)
    for (cluster, rank_id), events in by_rank.items():
        first = events[0]
        bit = as_float(first.fields.get("bit"))
        how = "more than one bit" if math.isnan(bit) else f"bit {bit:.0f} of one element"
        detail = f"{how} of {first.fields.get('weights')} changed in step {first.step} outside any update"
        yield Suspect(
            "flipped_bit",
            first.step,
            events[-1].step,
            (detail, *[f"corruption occurred in {len(events)} steps"] * (len(events) > 1)),
            evidence.rank(cluster, rank_id),
            (cluster,),
        )


def _rates(evidence: Evidence) -> Iterator[Suspect]:
    """Detect clusters whose optimizer used a learning rate that differs from the fleet's median scheduled rate.

    Older logs do not record the rate that was used, so the cluster's scheduled rate is compared instead.
    """
    scheduled = evidence.table("learning_rate")
    applied = evidence.table("applied_learning_rate").fillna(scheduled)
    agreed = scheduled.median(axis=1)
    for cluster in evidence.clusters:
        series = applied[cluster]
        if steps := true_steps((series - agreed).abs() > 0.01 * agreed):
            first = steps[0]
            detail = [
                f"the optimizer used {series[first]:.3g} in step {first} (scheduled: {agreed[first]:.3g})"
            ]
            change = evidence.table("trunk_change").loc[first : steps[-1]]
            ratio = (change[cluster] / change.drop(columns=cluster).mean(axis=1)).dropna()
            if len(ratio):
                detail.append(f"its pseudo-gradient norm was {ratio.median():.2g} times that of its peers")
            yield _cluster_suspect(cluster, "wrong_rate", first, steps[-1], *detail)


def _data(evidence: Evidence) -> Iterator[Suspect]:
    for cluster, column in evidence.table("data_surprise").items():
        series = column.dropna()
        order = evidence.table("data_order")[cluster][series.index]
        baseline, ordered, shuffled = (
            trailing_median(series, 31),
            trailing_median(order, 31),
            _is_shuffled(series, order),
        )
        for first, last in step_ranges(true_steps(_is_outlier(series) | shuffled)):
            if steps := true_steps(shuffled.loc[first:last]):
                detail = (
                    f"the tokens look shuffled: adjacent pairs score {order[steps[0]]:.1f} nats better than "
                    f"random pairs in step {steps[0]} (baseline {ordered[steps[0]]:.1f})"
                )
            else:
                how = "rarer" if series[first] > baseline[first] else "more common"
                detail = (
                    f"token bigrams were {how} than in earlier batches: model-independent surprisal of "
                    f"{series[first]:.1f} nats in step {first} (baseline {baseline[first]:.1f})"
                )
            yield _cluster_suspect(str(cluster), "bad_data", first, last, detail, standalone=bool(steps))


def _is_outlier(surprise: pd.Series) -> pd.Series:
    baseline = trailing_median(surprise, 31)
    return (surprise - baseline).abs() > np.maximum(SIGMAS * local_std(surprise), 0.1 * baseline)


def _is_shuffled(surprise: pd.Series, order: pd.Series) -> pd.Series:
    """Flag steps whose training text looks shuffled: token frequencies are normal, but token order is random.

    Such data harms a model before the loss shows it. Two consecutive steps must look shuffled, because a single small
    batch, such as a line of repeated characters, can do so by chance.
    """
    baseline = trailing_median(order, 31)
    lost = (order < baseline / 3) & (
        baseline - order > np.maximum(SIGMAS / 2 * local_std(order), _MIN_ORDER_DROP)
    )
    lost &= ~_is_outlier(surprise + order)
    return lost & (lost.shift(fill_value=False) | lost.shift(-1, fill_value=False))


def recomputations(evidence: Evidence) -> Iterator[tuple[int, dict[tuple[str, int], float], float]]:
    """Yield the losses that different ranks computed for the same input.

    To detect faulty hardware, ranks compute the loss of the same sequence at each evaluation. Ranks with identical
    trunk weights should agree. For each such group, yield (step, {(cluster, rank): loss}, relative tolerance).
    """
    diverged = bool(evidence.events(SYNC_REFUSED))  # expert replicas may differ even if trunks match
    for step, events in groupby(evidence.events("evaluation"), key=lambda event: event.step):
        groups: dict[str, dict[tuple[str, int], float]] = {}
        rounding = 0.0
        for event in events:
            losses = event.fields.get("recomputed")
            rounding = max(rounding, _LOSS_RTOL[32 if as_float(event.fields.get("bits")) >= 32 else 16])
            group = groups.setdefault(f"{event.fields.get('trunk')} {event.cluster * diverged}", {})
            for rank, loss in enumerate(map(as_float, losses if isinstance(losses, list) else [])):
                if math.isfinite(loss):
                    group[event.cluster, rank] = loss
        yield from ((step, group, rounding) for group in groups.values() if len(group) > 1)


def _arithmetic(evidence: Evidence) -> Iterator[Suspect]:
    agreed: dict[tuple[str, int], int] = {}
    faults: dict[tuple[str, int], tuple[int, int, str]] = {}
    for step, losses, rounding in recomputations(evidence):
        reference = median_low(losses.values())  # of two, trust the lower: faults rarely reduce loss
        for rank, loss in losses.items():
            if abs(loss - reference) <= rounding * reference:
                agreed[rank] = step
                continue
            detail = (
                f"after step {step} the rank computed a loss of {loss:.4f}, against {reference:.4f} on "
                f"{len(losses) - 1} other rank(s) with the same sequence and weights"
            ) + (f"; it last agreed after step {agreed[rank]}" if rank in agreed else "")
            first, _, detail = faults.get(rank, (agreed.get(rank, 0) + 1, step, detail))
            faults[rank] = first, step, detail
    for (cluster, rank_id), (first, last, detail) in faults.items():
        yield Suspect("wrong_arithmetic", first, last, (detail,), evidence.rank(cluster, rank_id), (cluster,))


def _lr_jump(evidence: Evidence) -> Iterator[Suspect]:
    rate = evidence.table("learning_rate").median(axis=1).dropna()
    earlier, resumed = rate.shift(), {event.step + 1 for event in evidence.events("resumed")}
    for step in true_steps(rate > _RATE_JUMP * earlier):
        if step == 2 and earlier[step] == 0:  # a script's warm-up may start from zero
            continue
        detail = f"the learning rate rose from {earlier[step]:.3g} to {rate[step]:.3g} on all clusters"
        detail += ", when the run was resumed" * (step in resumed)
        yield Suspect("raised_rate", step, step, (detail,), standalone=False)


def _stale(evidence: Evidence) -> Iterator[Suspect]:
    """Detect clusters whose asynchronous updates were computed from outdated weights.

    An update is reported if the cluster missed many outer steps while computing it. A lower threshold applies if the
    cluster also took unusually many local steps between syncs. This catches fast clusters, which can train for many
    steps while missing few outer steps.
    """
    others, behind = max(1, len(evidence.log.clusters) - 1), evidence.table("trunk_behind")
    trained = (evidence.table("tokens") > 0).cumsum()
    for cluster, column in behind.items():
        series = column.dropna()
        gaps = trained[cluster][series.index].diff()
        delayed = (gaps >= max(_STALE_ROUNDS * gaps.quantile(0.5), _STALE_STEPS)) & (series >= others)
        if steps := true_steps(delayed | (series >= _STALE_ROUNDS * others)):
            worst = int(series[steps].idxmax())
            detail = [
                f"the update that completed after step {worst} was {series[worst]:.0f} outer steps stale (baseline "
                f"{behind.stack().median():.0f})"
            ]
            if delayed.any():
                detail.append(
                    f"{gaps[delayed].max():.0f} steps passed without a sync (baseline {gaps.median():.0f})"
                )
            detail += [f"{len(steps)} of {len(series)} updates were stale"] * (len(steps) > 1)
            since = max((int(step) for step in series.index if step < steps[0]), default=0) + 1
            standalone = bool(delayed.any() or series[worst] >= 2 * _STALE_ROUNDS * others)
            yield _cluster_suspect(
                str(cluster), "stale_merge", since, steps[-1], *detail, standalone=standalone
            )


def _update_scale(evidence: Evidence) -> pd.Series:
    """Estimate each outer step's update relative to the largest so far, from the learning rates. Other steps get 1.

    Without this factor, a constant residual would seem to grow as the learning rate decays.
    """
    is_outer_step = evidence.table("trunk_distance").notna().any(axis=1)
    totals = evidence.table("learning_rate").max(axis=1).cumsum()[is_outer_step]
    per_round = totals.diff().fillna(totals)
    return (per_round / per_round.cummax()).reindex(is_outer_step.index).fillna(1.0)


def _codec(evidence: Evidence) -> Iterator[Suspect]:
    error = evidence.table("codec_error").max(axis=1)
    residual = evidence.table("error_feedback_norm").max(axis=1)
    compensated = residual > error / 2  # otherwise the decay discards most of the residual
    residual = residual * _update_scale(evidence)
    coarse = (error >= np.where(compensated, _MAX_ERROR_WITH_EF, _MAX_ERROR)) | (residual >= _MAX_RESIDUAL)
    sudden = (error.dropna() > np.maximum(3 * trailing_median(error.dropna()), 0.2)).reindex(
        error.index, fill_value=False
    )
    for steps, standalone in ((true_steps(coarse), True), (true_steps(sudden & ~coarse), False)):
        if not steps:
            continue
        detail = []
        if error[steps].notna().any():
            lost = f"the relative L2 error was {error[steps].median():.0%}"
            detail.append(f"{lost} in {len(steps)} of {error.count()} syncs")
        if residual[steps].notna().any():
            detail.append(f"the error-feedback residual reached {residual[steps].max():.2g} times the update")
        else:
            detail.append("error feedback is disabled")
        for first, last in [(steps[0], steps[-1])] if standalone else step_ranges(steps):
            yield Suspect("coarse_codec", first, last, tuple(detail), standalone=standalone)


def _outer(evidence: Evidence) -> Iterator[Suspect]:
    """Detect harmful outer optimizer steps.

    An outer step is reported if it raised every cluster's loss. It is also reported if it was rejected because the
    trunk replicas were too far apart.
    """
    loss, distance = evidence.table("loss"), evidence.table("trunk_distance").mean(axis=1)
    earlier = loss.rolling(3).median()
    rise = loss.shift(-1) - earlier
    harmed = (rise > np.maximum(SIGMAS / 2 * loss.apply(local_std), 0.05 * earlier)).all(axis=1)
    if steps := true_steps(harmed & distance.notna()):
        worst = int(rise.loc[steps].mean(axis=1).idxmax())
        previous, cosine = earlier.loc[worst].mean(), evidence.table("trunk_cosine").loc[worst].mean()
        detail = (
            f"the loss of all clusters rose after {len(steps)} of {distance.count()} outer steps, from {previous:.3g} "
            f"to {previous + rise.loc[worst].mean():.3g} at step {worst}",
            f"the relative replica distance was {distance[worst]:.2g} and the pseudo-gradient cosine {cosine:.2f}",
        )
        yield Suspect("harmful_merge", steps[0], steps[-1], detail, standalone=False)
    if refused := evidence.events(SYNC_REFUSED):
        yield Suspect(
            "harmful_merge",
            refused[0].step,
            refused[-1].step,
            (f"the divergence guard rejected {len({event.step for event in refused})} outer steps",),
            standalone=False,
        )


def _failures(evidence: Evidence) -> Iterator[Suspect]:
    """Detect failed cross-cluster exchanges that do not coincide with the loss of a cluster."""
    lost = pd.Series([event.step for event in evidence.events("gone")], dtype=float)
    events = [
        event
        for event in evidence.events(STEP_DISCARDED, SYNC_FAILED)
        if not ((lost - event.step).abs() <= 1).any()
    ]
    if events:
        steps = sorted({event.step + (event.kind == STEP_DISCARDED) for event in events})
        detail = dict.fromkeys(
            f"{event.cluster}: {event.message}" for event in events if event.step == events[0].step
        )
        more = [f"failures occurred in steps {join_names(map(str, steps[:8]))}"] * (len(steps) > 1)
        yield Suspect("failing_link", steps[0], steps[-1], (*detail, *more))


def _cluster_suspect(
    cluster: str, cause: str, first: int, last: int, *detail: str, standalone: bool = True
) -> Suspect:
    return Suspect(cause, first, last, detail, f"cluster {cluster}", (cluster,), standalone=standalone)
