"""Aggregates the counters and timers of a cluster's ranks into the metrics of one step."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy.typing as npt
import torch

from moe_fragment.experts import ExpertStatistics
from moe_fragment.fabric import Fabric
from moe_fragment.observe import CHANNELS
from moe_fragment.observe.step_time import Phase
from moe_fragment.observe.writer import WanBytes
from moe_fragment.planning.cost_model.throughput import bubble_fraction
from moe_fragment.runtime.monitoring.utilization import UtilizationMeter
from moe_fragment.runtime.optimizer_step import StepReport
from moe_fragment.sync.report import SyncReport


@dataclass(frozen=True)
class Measurements:
    """A cluster's metrics for one step. Counts are summed over its ranks, and times are averaged."""

    scalars: dict[str, float]
    wan_bytes: WanBytes
    traffic_LC: npt.NDArray
    load_LE: npt.NDArray
    chosen_LSK: npt.NDArray | None = None
    """The experts that sampled tokens selected in each layer, as id + 1; None if the model's top-k is unknown."""
    observations: torch.Tensor = field(default_factory=lambda: torch.zeros(0))
    """The integrity monitor's observations, with one row per rank."""

    @property
    def sent_bytes(self) -> int:
        """The number of payload bytes that this cluster sent to all peers."""
        return sum(counts["sent"] for channels in self.wan_bytes.values() for counts in channels.values())


def remote_fraction(steps: Sequence[Measurements]) -> float:
    """Return the fraction of token-to-expert assignments in `steps` that went to experts on other clusters."""
    remote, local = (sum(step.scalars[name] for step in steps) for name in ("remote_pairs", "local_pairs"))
    return remote / (remote + local) if remote + local else 0.0


def measure(
    fabric: Fabric,
    statistics: ExpertStatistics,
    report: StepReport,
    syncs: Sequence[SyncReport],
    names: Sequence[str],
    codec_loss: tuple[float, ...] = (0.0, 0.0, 0.0, 0.0),
    *,
    stages: int = 1,
    micro_batches: int = 1,
    exchange_every: int = 1,
    observations: torch.Tensor | None = None,
    utilization: UtilizationMeter | None = None,
) -> Measurements:
    """Aggregate the metrics of one training step over this cluster's ranks.

    Every rank of the cluster must call this function, which runs one all-reduce.

    Args:
        syncs: the reports of the outer steps that belong to this training step.
        names: the names of all clusters.
        codec_loss: squared norms that measure this rank's gradient compression error (`SyncStrategy.codec_loss`).
        observations: an extra tensor to sum in the same all-reduce.
        utilization: adds throughput, MFU and peak memory to the metrics.
    """
    waits = [report.step_s, report.wan_wait_s, report.wan_hidden_s, report.local_wait_s, report.sync_s]
    pairs = [
        statistics.local_pairs,
        statistics.remote_pairs,
        statistics.dropped_pairs,
        statistics.remote_rows,
    ]
    wan = torch.zeros(len(names), len(CHANNELS), 2, dtype=torch.float64)
    framing = 0
    receiving_C = [0.0] * len(names)
    for (peer, channel), traffic in fabric.meter.drain().items():
        framing += traffic.sent_framing
        receiving_C[peer] += traffic.receiving_s / len(fabric.gateways)
        if channel in CHANNELS:
            wan[peer, CHANNELS.index(channel)] = torch.tensor([traffic.sent, traffic.received])
        else:
            framing += traffic.sent
    local = torch.tensor([1.0, *waits, *pairs, framing, *codec_loss], dtype=torch.float64)
    times_R = _stage_times(fabric, report)
    parts = [local, wan, statistics.traffic_LC, statistics.load_LE, statistics.chosen_LSK, times_R]
    observations = torch.zeros(0) if observations is None else observations
    own_usage = torch.tensor([] if utilization is None else utilization.observe(), dtype=torch.float64)
    usage_R = own_usage.new_zeros(fabric.local_ranks, len(own_usage))
    usage_R[fabric.local_rank] = own_usage
    phases = _phase_times(report)
    parts += [torch.tensor(receiving_C), observations, usage_R, phases]
    total = fabric.cluster_sum(torch.cat([part.double().reshape(-1) for part in parts]))
    sums, wan_sum, traffic, load, chosen, times, receiving, observed, usage, phase_sums = total.split(
        [part.numel() for part in parts]
    )
    ranks, step_s, wan_wait_s, hidden_s, local_s, sync_s, *pair_sums, rows, framing_sum = sums[:11].tolist()
    local_pairs, remote_pairs, dropped_pairs = pair_sums
    error, signal, residual, changed = sums[11:].tolist()
    scalars = {
        "step_s": step_s / ranks,
        "compute_s": max(0.0, (step_s - wan_wait_s - local_s) / ranks),
        "local_wait_s": local_s / ranks,
        "wan_wait_s": wan_wait_s / ranks,
        "wan_hidden_s": hidden_s / ranks,
        "sync_s": sync_s / ranks,
        **_phase_metrics(phase_sums.view_as(phases), ranks),
        "remote_rows": rows,
        "local_pairs": local_pairs,
        "remote_pairs": remote_pairs,
        "dropped_pairs": dropped_pairs,
        "rows_without_dedup": remote_pairs,
        "framing_bytes": framing_sum,
        **report.router_losses,
        **{f"link_{peer}_s": took for peer, took in enumerate(receiving.tolist()) if peer != fabric.cluster},
        **({"exchange_every": exchange_every} if exchange_every > 1 else {}),
        **({"codec_error": math.sqrt(error / signal)} if signal else {}),
        **({"error_feedback_norm": math.sqrt(residual / changed)} if changed else {}),
        **_pipeline_metrics(times.view(times_R.shape), stages, micro_batches),
        **_outer_step_metrics(
            [sync for sync in syncs if sync.outcome in ("merged", "refused") and not sync.experts]
        ),
    }
    if utilization is not None:
        scalars |= utilization.scalars(usage.view_as(usage_R), scalars)
    counted = wan_sum.view(wan.shape).long().tolist()
    wan_bytes: WanBytes = {
        peer: {
            channel: {"sent": counted[index][number][0], "received": counted[index][number][1]}
            for number, channel in enumerate(CHANNELS)
        }
        for index, peer in enumerate(names)
        if index != fabric.cluster
    }
    return Measurements(
        scalars,
        wan_bytes,
        traffic.view(statistics.traffic_LC.shape).long().numpy(),
        load.view(statistics.load_LE.shape).long().numpy(),
        chosen.view(statistics.chosen_LSK.shape).long().numpy() if chosen.numel() else None,
        observed.view(observations.shape),
    )


def _phase_times(report: StepReport) -> torch.Tensor:
    """Return a [phases, 2] tensor with this rank's seconds in each phase, and 1 if it has timed that phase."""
    rows = [(report.phase_s.get(phase, 0.0), phase in report.phase_s) for phase in Phase]
    return torch.tensor(rows, dtype=torch.float64)


def _phase_metrics(sums: torch.Tensor, ranks: float) -> dict[str, float]:
    """Return the mean seconds of the phases that any rank has timed, given the ranks' sum of `_phase_times`."""
    return {
        phase.value: seconds / ranks
        for phase, (seconds, timed) in zip(Phase, sums.tolist(), strict=True)
        if timed
    }


def _stage_times(fabric: Fabric, report: StepReport) -> torch.Tensor:
    """Return this rank's pipeline timings as one row of a [ranks, 3] tensor.

    The columns are the seconds spent busy, the seconds spent waiting for other clusters, and the finish time. All other
    rows are zero, so a sum over the ranks gathers the full table.
    """
    times_R = torch.zeros(fabric.local_ranks, 3, dtype=torch.float64)
    if report.stage is not None:
        local = [report.stage.busy_s, report.wan_wait_s, report.stage.until_s]
        times_R[fabric.local_rank] = torch.tensor(local, dtype=torch.float64)
    return times_R


def _pipeline_metrics(times_R: torch.Tensor, stages: int, micro_batches: int) -> dict[str, float]:
    """Return the pipeline's bubble fraction, and each stage's idle time and WAN wait time.

    `times_R` has one row per rank: busy time, WAN wait time and finish time. Idle time is measured until the last rank
    finishes its last backward pass. Waiting for tokens from other clusters counts as busy time.

    The result is empty if there is only one stage.
    """
    if stages == 1:
        return {}
    busy_S, wan_S = (times_R[:, column].view(stages, -1).mean(1) for column in (0, 1))
    until_s = float(times_R[:, 2].max())
    return {
        "bubble": 1 - float(busy_S.mean()) / until_s if until_s else 0.0,
        "bubble_expected": bubble_fraction(stages, micro_batches),
        **{f"stage_{stage}_idle_s": until_s - float(busy) for stage, busy in enumerate(busy_S)},
        **{f"stage_{stage}_wan_wait_s": float(wan) for stage, wan in enumerate(wan_S)},
    }


def _outer_step_metrics(syncs: Sequence[SyncReport]) -> dict[str, float]:
    """Average the statistics of the trunk's outer steps; empty if there were none."""
    if not syncs:
        return {}
    fields = {
        "codec_error": "codec_error",
        "error_feedback_norm": "error_feedback_norm",
        "trunk_change": "change",
        "trunk_behind": "behind",
    }
    samples = {
        name: [value for sync in syncs if (value := getattr(sync, attribute)) is not None]
        for name, attribute in fields.items()
    }
    return {
        "trunk_distance": sum(sync.distance for sync in syncs) / len(syncs),
        "trunk_cosine": sum(sync.cosine for sync in syncs) / len(syncs),
        **{name: sum(values) / len(values) for name, values in samples.items() if values},
    }
