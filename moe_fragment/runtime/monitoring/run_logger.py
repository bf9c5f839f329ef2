"""The built-in callback that writes the run log, shows progress and feeds the configured trackers."""

from __future__ import annotations

import json
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

import torch

from moe_fragment.checkpoint.progress import Progress
from moe_fragment.launch.startup_phases import STEP_COMPLETED, reached_phases
from moe_fragment.observe.layout import COORDINATOR_OUTAGE, WEIGHTS_CHANGED
from moe_fragment.replicas.policy import ReplicaPolicy
from moe_fragment.runtime.context import RunContext
from moe_fragment.runtime.hooks import HookDispatcher, Hooks
from moe_fragment.runtime.monitoring.integrity import IntegrityMonitor
from moe_fragment.runtime.monitoring.log_writer import LogWriter
from moe_fragment.runtime.monitoring.metrics import measure
from moe_fragment.runtime.monitoring.utilization import UtilizationMeter
from moe_fragment.runtime.optimizer_step import StepExecutor
from moe_fragment.runtime.step import Step
from moe_fragment.sync.report import SyncReport
from moe_fragment.trackers import TrackerContext, Trackers
from moe_fragment.units import format_duration


class RunLogger(Hooks):
    """Aggregates the counters of a cluster's ranks after each step and logs them on the cluster's first rank."""

    def __init__(
        self,
        context: RunContext,
        progress: Progress,
        hooks: HookDispatcher,
        executor: StepExecutor,
        replicas: ReplicaPolicy,
    ) -> None:
        self._config = context.config
        self._topology = context.topology
        self._rank = context.rank
        self._directory = context.directory
        self._fabric = context.fabric
        self._progress = progress
        self._hooks = hooks
        self._executor = executor
        self._replicas = replicas
        self._step = 0
        self._evaluation_started_s: float | None = None
        self.integrity = IntegrityMonitor(executor, self._fabric)
        self._utilization = UtilizationMeter(
            executor.engine,
            self._topology.clusters[self._rank.cluster_index],
            sequence_length=executor.expected_tokens // self._config.train.global_batch_size,
        )
        self._writer = LogWriter(
            self._directory, self._rank.cluster, self._topology.names, sync_every=self._config.sync.every
        )
        self._placement = placement = executor.engine.fragmented.placement
        self._shape = {"layers": len(placement.layers), "experts": placement.num_experts}

    def check_start(self, resumed_step: int | None) -> None:
        if self._rank.is_first:
            self._writer.check([*self._config_files()], **self._shape)

    def post_start(self, resumed_step: int | None) -> None:
        config = self._config
        if not self._rank.is_first:
            return
        self._step = resumed_step or 0
        self._writer.close()  # still open after a rollback
        context = TrackerContext(config, self._rank.cluster, self._directory, resumed_step)
        self._writer.open(
            resumed_step,
            self._config_files(),
            trackers=lambda warn: Trackers(context, warn),
            top_k=self._executor.statistics.chosen_LSK.shape[-1],
            emulated=self._fabric.emulated,
            **self._shape,
        )
        if self._rank.cluster_index == 0 and not config.train.is_diagnostic:
            self._writer.show_progress(
                lambda: self._progress.last_step, config.name, emulated=self._fabric.emulated
            )

    def post_step(self, step: Step) -> None:
        names = self._topology.names
        number = step.index + 1
        metrics = measure(
            self._fabric,
            self._executor.statistics.drain(),
            step.report,
            step.syncs,
            names,
            self._executor.sync.codec_loss(),
            stages=self._rank.stages,
            micro_batches=self._config.train.gradient_accumulation_steps,
            exchange_every=self._config.experts.exchange_every,
            observations=self.integrity.observe(),
            utilization=self._utilization,
        )
        if not self._config.mode.splits_batch and "input_tokens" in metrics.scalars:
            # All clusters of a pipeline process the same tokens. Each logs its share, as for tokens with a loss.
            share = step.report.cluster_tokens / max(step.report.tokens, 1)
            metrics.scalars["input_tokens"] = round(share * metrics.scalars["input_tokens"])
        metrics.scalars.update(self.integrity.scalars(metrics.observations, step.learning_rate))
        metrics.scalars.update({f"metric_{name}": value for name, value in step.loss_metrics.items()})
        metrics.scalars.update(self._replicas.scalars(number))
        for change in self.integrity.changes(metrics.observations):
            message = (
                f"{change['weights']} of rank {change['rank']} changed outside the optimizer in step {number}; "
                "the rank's memory may be faulty"
            )
            self._hooks.log_event(WEIGHTS_CHANGED, message, number, **change)
        absent = [name for index, name in enumerate(names) if index not in self._fabric.present]
        self._writer.step(number, step.report, metrics, step.learning_rate, absent)
        step.metrics = metrics.scalars
        self._step = number
        reached_phases.add(STEP_COMPLETED)
        self._log_coordinator_outages()

    def post_sync(self, reports: Sequence[SyncReport]) -> None:
        self._writer.syncs(reports, self._progress.step)

    def evaluate(self) -> None:
        self._evaluation_started_s = time.monotonic()  # this callback precedes those that evaluate

    def log_evaluation(self, loss: float, tokens: int, metrics: Mapping[str, float]) -> None:
        """Log the result of an evaluation; collective over the cluster."""
        fabric = self._fabric
        # Evaluation traffic must not count towards the next step. An overlapped trunk sync still does.
        drained = fabric.meter.drain(without="trunk").values()
        sent_bytes = sum(traffic.sent + traffic.sent_framing for traffic in drained)
        sent_bytes = int(fabric.cluster_sum(torch.tensor([sent_bytes])))
        fields = self.integrity.recomputed()
        if self._evaluation_started_s is not None:
            fields["took_s"] = time.monotonic() - self._evaluation_started_s
            self._evaluation_started_s = None
        self._writer.evaluation(self._progress.step, loss, tokens, sent_bytes, metrics, **fields)

    def on_event(self, kind: str, message: str, step: int, **fields: Any) -> None:
        self._writer.event(kind, message, step, **fields)

    def close(self) -> None:
        with suppress(OSError):  # the disk may be full
            self._log_coordinator_outages(ongoing=True)
        self._writer.close()

    def _log_coordinator_outages(self, *, ongoing: bool = False) -> None:
        for seconds in self._fabric.take_coordinator_outages(ongoing=ongoing):
            message = f"the coordinator was unreachable for {format_duration(seconds)}"
            self._writer.event(COORDINATOR_OUTAGE, message, self._step, seconds=seconds)

    def _config_files(self) -> dict[str, str]:
        return {
            "recipe.yaml": self._config.dump(),
            "topology.yaml": self._config.dump_topology(),
            "placement.json": json.dumps(self._placement.to_dict()) + "\n",
        }
