"""Evidence for what changes a run's numbers: memory, arithmetic, data, learning rates, codecs, merges, lost clusters.

Each function looks at what tells its cause from all others, and not at the loss, which looks alike for most of them.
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
from moe_fragment.diagnosis.evidence import Event, Evidence, before, episodes, listed, noise, number, where
from moe_fragment.observe import STEP_DISCARDED, SYNC_FAILED, SYNC_REFUSED
from moe_fragment.observe.layout import WEIGHTS_CHANGED

_ROUNDING = {32: 1e-3, 16: 3e-2}
"""How far losses of the same sequence may be apart on different devices, relative, by the bits that they compute in."""
_LOSES, _LOSES_WITH_FEEDBACK, _OWES = 0.5, 0.995, 20.0
"""Error of a codec that is too coarse; with error feedback runs end at the exact loss that lose 0.98 and owe 9."""
_STALE_ROUNDS, _STALE_STEPS = 4, 16
_ORDER = 0.3
"""Nats of order that a shuffled text loses at least; random tokens have none to lose."""
_RATE_JUMP = 2.5
"""More than from the first step of a warm-up to the second."""


def suspects(evidence: Evidence) -> list[Suspect]:
    """All that there is evidence for."""
    finders = (_memory, _rates, _away, _data, _arithmetic, _raised, _stale, _codec, _merges, _failures)
    return [suspect for find in finders for suspect in find(evidence)]


def _memory(evidence: Evidence) -> Iterator[Suspect]:
    by_rank: dict[tuple[str, int], list[Event]] = {}
    for event in evidence.events(WEIGHTS_CHANGED):
        if math.isfinite(rank := number(event.fields.get("rank"))):
            by_rank.setdefault((event.cluster, int(rank)), []).append(event)
    for (cluster, own), events in by_rank.items():
        first = events[0]
        bit = number(first.fields.get("bit"))
        how = "more than one bit" if math.isnan(bit) else f"bit {bit:.0f} of one number"
        said = f"{how} of {first.fields.get('weights')} changed in step {first.step}, while nothing wrote to them"
        yield Suspect(
            cause="flipped_bit",
            first_step=first.step,
            last_step=events[-1].step,
            place=evidence.rank(cluster, own),
            clusters=(cluster,),
            evidence=(said, *[f"that happened in {len(events)} steps"] * (len(events) > 1)),
        )


def _rates(evidence: Evidence) -> Iterator[Suspect]:
    """What an optimizer had against its schedule; and schedules against each other, which is all that old logs have."""
    scheduled = evidence.table("learning_rate")
    applied = evidence.table("applied_learning_rate").fillna(scheduled)
    agreed = scheduled.median(axis=1)
    for cluster in evidence.clusters:
        own = applied[cluster]
        if steps := where((own - agreed).abs() > 0.01 * agreed):
            first = steps[0]
            said = [
                f"its optimizer had {own[first]:.3g} in step {first}, where the schedule says {agreed[first]:.3g}"
            ]
            change = evidence.table("trunk_change").loc[first : steps[-1]]
            times = (change[cluster] / change.drop(columns=cluster).mean(axis=1)).dropna()
            if len(times):
                said.append(f"it brought {times.median():.2g} times as much to merges as the others")
            yield _of(cluster, "wrong_rate", first, steps[-1], *said)


def _away(evidence: Evidence) -> Iterator[Suspect]:
    gone = evidence.events("gone")
    for cluster, away in evidence.log.absent.groupby("cluster", observed=True):
        for first, last in episodes(away["step"], gap=1):
            told = [
                each.message
                for each in gone
                if abs(each.step - first) <= 1 and f" {cluster} " in each.message
            ]
            said = told[0] if told else f"the others took {last - first + 1} steps without it"
            yield _of(str(cluster), "lost_cluster", first, last, said)


def _data(evidence: Evidence) -> Iterator[Suspect]:
    for cluster, column in evidence.table("data_surprise").items():
        own = column.dropna()
        order = evidence.table("data_order")[cluster][own.index]
        usual, ordered, shuffled = before(own, 31), before(order, 31), _is_shuffled(own, order)
        for first, last in episodes(where(_is_odd(own) | shuffled)):
            if steps := where(shuffled.loc[first:last]):
                said = (
                    f"it read the usual tokens in no order: neighbours fit {order[steps[0]]:.1f} nats better than "
                    f"tokens paired by chance in step {steps[0]}, where {ordered[steps[0]]:.1f} is usual"
                )
            else:
                how = "rarer" if own[first] > usual[first] else "more common"
                said = (
                    f"its pairs of tokens were {how} than in what it had read before: a surprise of {own[first]:.1f} "
                    f"nats in step {first}, where {usual[first]:.1f} is usual, whatever the model makes of them"
                )
            yield _of(str(cluster), "bad_data", first, last, said, by_itself=bool(steps))


def _is_odd(surprise: pd.Series) -> pd.Series:
    usual = before(surprise, 31)
    return (surprise - usual).abs() > np.maximum(SIGMAS * noise(surprise), 0.1 * usual)


def _is_shuffled(surprise: pd.Series, order: pd.Series) -> pd.Series:
    """The usual tokens in no order are no other topic or language, and do harm before a young model's loss shows it.

    A step of few tokens may have read one ruled line: it takes two on end.
    """
    usual = before(order, 31)
    lost = (order < usual / 3) & (usual - order > np.maximum(SIGMAS / 2 * noise(order), _ORDER))
    lost &= ~_is_odd(surprise + order)
    return lost & (lost.shift(fill_value=False) | lost.shift(-1, fill_value=False))


def recomputations(evidence: Evidence) -> Iterator[tuple[int, dict[tuple[str, int], float], float]]:
    """Step, loss by cluster and rank, and what rounding explains, for all who computed the same with the same trunk."""
    apart = bool(evidence.events(SYNC_REFUSED))  # copies of experts may differ where trunks do not
    for step, events in groupby(evidence.events("evaluation"), key=lambda event: event.step):
        groups: dict[str, dict[tuple[str, int], float]] = {}
        rounding = 0.0
        for event in events:
            losses = event.fields.get("recomputed")
            rounding = max(rounding, _ROUNDING[32 if number(event.fields.get("bits")) >= 32 else 16])
            group = groups.setdefault(f"{event.fields.get('trunk')} {event.cluster * apart}", {})
            for rank, loss in enumerate(map(number, losses if isinstance(losses, list) else [])):
                if math.isfinite(loss):
                    group[event.cluster, rank] = loss
        yield from ((step, group, rounding) for group in groups.values() if len(group) > 1)


def _arithmetic(evidence: Evidence) -> Iterator[Suspect]:
    agreed: dict[tuple[str, int], int] = {}
    found: dict[tuple[str, int], tuple[int, int, str]] = {}
    for step, losses, rounding in recomputations(evidence):
        most = median_low(losses.values())  # of two the better one: what goes wrong seldom lowers a loss
        for rank, loss in losses.items():
            if abs(loss - most) <= rounding * most:
                agreed[rank] = step
                continue
            others = (
                f"the other {len(losses) - 1} ranks find" if len(losses) > 2 else "the only other rank finds"
            )
            said = (
                f"after step {step} it finds a loss of {loss:.4f} for a sequence for which {others} {most:.4f} with "
                f"the same weights"
                + (f"; after step {agreed[rank]} it still agreed" if rank in agreed else "")
            )
            first, _, said = found.get(rank, (agreed.get(rank, 0) + 1, step, said))
            found[rank] = first, step, said
    for (cluster, own), (first, last, said) in found.items():
        yield Suspect(
            cause="wrong_arithmetic",
            first_step=first,
            last_step=last,
            place=evidence.rank(cluster, own),
            clusters=(cluster,),
            evidence=(said,),
        )


def _raised(evidence: Evidence) -> Iterator[Suspect]:
    rate = evidence.table("learning_rate").median(axis=1).dropna()
    earlier, resumed = rate.shift(), {event.step + 1 for event in evidence.events("resumed")}
    for step in where(rate > _RATE_JUMP * earlier):
        said = f"it went from {earlier[step]:.3g} to {rate[step]:.3g} on all clusters"
        said += ", when the run was resumed" * (step in resumed)
        yield Suspect(cause="raised_rate", first_step=step, last_step=step, evidence=(said,), by_itself=False)


def _stale(evidence: Evidence) -> Iterator[Suspect]:
    """Merges missed say as much of the clusters' paces as of a push: a quick one misses few however long its push lies,
    and one that pauses for a moment misses several. So its own steps in the meantime count too.
    """
    others, behind = max(1, len(evidence.log.clusters) - 1), evidence.table("trunk_behind")
    trained = (evidence.table("tokens") > 0).cumsum()
    for cluster, column in behind.items():
        own = column.dropna()
        gaps = trained[cluster][own.index].diff()
        lay = (gaps >= max(_STALE_ROUNDS * gaps.quantile(0.5), _STALE_STEPS)) & (own >= others)
        if steps := where(lay | (own >= _STALE_ROUNDS * others)):
            worst = int(own[steps].idxmax())
            said = [
                f"what it had pushed came back after step {worst}, {own[worst]:.0f} merges of the others behind, where "
                f"{behind.stack().median():.0f} is usual"
            ]
            if lay.any():
                said.append(
                    f"it trained {gaps[lay].max():.0f} steps without a merge, usually {gaps.median():.0f}"
                )
            said += [f"{len(steps)} of its {len(own)} pushes were that late"] * (len(steps) > 1)
            since = max((int(step) for step in own.index if step < steps[0]), default=0) + 1
            by_itself = bool(lay.any() or own[worst] >= 2 * _STALE_ROUNDS * others)
            yield _of(str(cluster), "stale_merge", since, steps[-1], *said, by_itself=by_itself)


def _codec(evidence: Evidence) -> Iterator[Suspect]:
    error = evidence.table("codec_error").max(axis=1)
    owed = evidence.table("error_feedback_norm").max(axis=1)
    made_up = owed > error / 2  # else its decay forgets most
    coarse = (error >= np.where(made_up, _LOSES_WITH_FEEDBACK, _LOSES)) | (owed >= _OWES)
    sudden = (error.dropna() > np.maximum(3 * before(error.dropna()), 0.2)).reindex(
        error.index, fill_value=False
    )
    for steps, by_itself in ((where(coarse), True), (where(sudden & ~coarse), False)):
        if not steps:
            continue
        said = []
        if error[steps].notna().any():
            lost = f"it lost {error[steps].median():.0%} of what it was given (L2 norm)"
            said.append(f"{lost} in {len(steps)} of {error.count()} syncs")
        if owed[steps].notna().any():
            said.append(f"error feedback owed up to {owed[steps].max():.2g} times what a round changes")
        else:
            said.append("no error feedback makes up for it")
        for first, last in [(steps[0], steps[-1])] if by_itself else episodes(steps):
            yield Suspect(
                cause="coarse_codec",
                first_step=first,
                last_step=last,
                evidence=tuple(said),
                by_itself=by_itself,
            )


def _merges(evidence: Evidence) -> Iterator[Suspect]:
    """Merges after which every cluster's loss is higher than before, and those that the guard refused."""
    loss, distance = evidence.table("loss"), evidence.table("trunk_distance").mean(axis=1)
    earlier = loss.rolling(3).median()
    rise = loss.shift(-1) - earlier
    harmed = (rise > np.maximum(SIGMAS / 2 * loss.apply(noise), 0.05 * earlier)).all(axis=1)
    if steps := where(harmed & distance.notna()):
        worst = int(rise.loc[steps].mean(axis=1).idxmax())
        was, cosine = earlier.loc[worst].mean(), evidence.table("trunk_cosine").loc[worst].mean()
        said = (
            f"the loss of all clusters rose right after {len(steps)} of {distance.count()} merges: from {was:.3g} to "
            f"{was + rise.loc[worst].mean():.3g} after that of step {worst}",
            f"copies were {distance[worst]:.2g} of their norm apart then, the cosine of their changes {cosine:.2f}",
        )
        yield Suspect(
            cause="harmful_merge", first_step=steps[0], last_step=steps[-1], evidence=said, by_itself=False
        )
    if refused := evidence.events(SYNC_REFUSED):
        yield Suspect(
            cause="harmful_merge",
            first_step=refused[0].step,
            last_step=refused[-1].step,
            evidence=(f"the guard refused {len({event.step for event in refused})} merges",),
            by_itself=False,
        )


def _failures(evidence: Evidence) -> Iterator[Suspect]:
    """Failed exchanges, but for those that come with a cluster's loss."""
    lost = pd.Series([event.step for event in evidence.events("gone")], dtype=float)
    events = [
        event
        for event in evidence.events(STEP_DISCARDED, SYNC_FAILED)
        if not ((lost - event.step).abs() <= 1).any()
    ]
    if events:
        steps = sorted({event.step + (event.kind == STEP_DISCARDED) for event in events})
        said = dict.fromkeys(
            f"{each.cluster}: {each.message}" for each in events if each.step == events[0].step
        )
        more = [f"so it went in steps {listed(map(str, steps[:8]))}"] * (len(steps) > 1)
        yield Suspect(cause="failing_link", first_step=steps[0], last_step=steps[-1], evidence=(*said, *more))


def _of(cluster: str, cause: str, first: int, last: int, *said: str, by_itself: bool = True) -> Suspect:
    return Suspect(
        cause=cause,
        first_step=first,
        last_step=last,
        place=f"cluster {cluster}",
        clusters=(cluster,),
        evidence=said,
        by_itself=by_itself,
    )
