"""Writes a cluster's run log, and forwards its entries to the trackers and the progress line."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from moe_fragment.launch.progress import ProgressLine
from moe_fragment.observe import SYNC_POISONED, RunWriter
from moe_fragment.observe.expert_balance import BALANCE_STEPS, ExpertBalance, expert_balance
from moe_fragment.observe.layout import (
    EVALUATIONS_FILE,
    EVENTS_FILE,
    METRICS_FILE,
    SCHEMA_FILE,
    DamagedSchemaError,
    Schema,
)
from moe_fragment.runtime.monitoring.metrics import Measurements, remote_fraction
from moe_fragment.runtime.optimizer_step import StepReport
from moe_fragment.schema import ConfigError
from moe_fragment.schema.files import replace_text
from moe_fragment.sync.cluster_health import worst_by_cluster
from moe_fragment.sync.report import SyncReport
from moe_fragment.trackers import Trackers


class LogWriter:
    """Writes metrics and events to `directory`. Calls have no effect until `open` or `show_progress` is called."""

    def __init__(
        self, directory: Path, cluster: str, clusters: tuple[str, ...], *, sync_every: int = 1
    ) -> None:
        self._directory = directory
        self._cluster = cluster
        self._clusters = clusters
        self._writer: RunWriter | None = None
        self._trackers: Trackers | None = None
        self._progress: ProgressLine | None = None
        self._step = 0
        self._missing: dict[str, int] = {}
        """The first step that each currently absent cluster missed, by name."""
        self._period: list[tuple[StepReport, Measurements]] = []
        """The last `exchange_every` steps, over which the progress line averages."""
        self._sync_every = sync_every
        self._sent_bytes: list[float] = []
        """The bytes sent in each recent step. These steps span both an exchange interval and a sync interval."""
        self._balance: ExpertBalance | None = None

    def check(self, files: Sequence[str], *, layers: int, experts: int) -> None:
        """Check that this run can continue the existing log, if there is one. Writes nothing.

        Args:
            files: the names of extra files in the log directory that must be writable.
            layers: the model's number of MoE layers, which must match the log.
            experts: the number of experts per layer, which must match the log.

        Raises:
            ConfigError: the log is not writable or belongs to another run.
        """
        names = [*files, METRICS_FILE, EVALUATIONS_FILE, EVENTS_FILE]
        try:
            if (self._directory / SCHEMA_FILE).exists():
                with contextlib.suppress(DamagedSchemaError):  # `open` replaces it
                    schema = Schema.read(self._directory)
                    schema.check_matches(
                        self._directory,
                        cluster=self._cluster,
                        layers=layers,
                        experts=experts,
                    )
                    names += map(schema.file, schema.records())
            for name in names:
                with contextlib.suppress(FileNotFoundError):
                    (self._directory / name).open("r+b").close()
        except (ValueError, OSError) as error:
            raise ConfigError(f"{error}; set a different `name` or `out` in the recipe") from None

    def open(
        self,
        resumed: int | None,
        files: dict[str, str],
        *,
        trackers: Callable[[Callable[[str], None]], Trackers] | None = None,
        **shape: Any,
    ) -> None:
        """Open the run log. Raises `ConfigError` if the directory is not writable or belongs to another run.

        Args:
            resumed: the step that the run resumes from; None for a new run.
            files: extra files to write to the log directory, as a mapping from file name to text.
            trackers: a factory for experiment trackers, such as TensorBoard. It receives a callback for logging errors.
            shape: metadata to store in the log. `layers`, `experts` and `top_k` describe the model. `emulated` says
                whether the links between clusters are emulated.
        """
        if resumed is None and (self._directory / SCHEMA_FILE).exists():
            resumed = 0  # an earlier attempt ended before its first checkpoint
        try:
            self._writer = RunWriter(
                self._directory, cluster=self._cluster, clusters=self._clusters, resume_step=resumed, **shape
            )
            for name, text in files.items():
                replace_text(self._directory / name, text)
        except (ValueError, OSError) as error:
            raise ConfigError(f"{error}; set a different `name` or `out` in the recipe") from None
        if trackers is not None:
            self._trackers = trackers(lambda reason: self.event("not_tracked", reason, self._step))

    def show_progress(self, steps: Callable[[], int], name: str, *, emulated: bool) -> None:
        """Start displaying a progress line for a run whose current length `steps` returns.

        If `emulated`, also print a note that the links between clusters are emulated.
        """
        self._progress = ProgressLine(steps, name)
        if emulated:
            self._progress.note(f"{name}: links between clusters are emulated")

    def event(self, kind: str, message: str, step: int, **fields: Any) -> None:
        """Append an entry to the event log, and print it above the progress line unless `kind` is `checkpoint`."""
        if self._writer is not None:
            self._writer.event(kind, message, step=step, **fields)
        if self._progress is not None and kind != "checkpoint":
            self._progress.note(message)

    def syncs(self, syncs: Sequence[SyncReport], step: int) -> None:
        """Log the problems reported by the DiLoCo outer steps in `syncs`.

        Examples are a failed outer step, or a cluster whose update was left out.
        """
        for exclusion in worst_by_cluster(each for sync in syncs for each in sync.exclusions):
            name = self._clusters[exclusion.cluster]
            message = (
                f"the outer step excluded cluster {name} and discarded its local steps: {exclusion.reason}"
            )
            self.event(SYNC_POISONED, message, step, cluster=name)
        for sync in syncs:
            if sync.reason:
                self.event(f"sync_{sync.outcome}", sync.reason, step)

    def evaluation(
        self,
        step: int,
        loss: float,
        tokens: int,
        sent_bytes: int,
        metrics: Mapping[str, float] | None = None,
        **evidence: Any,
    ) -> None:
        """Log the held-out loss of an evaluation, and the further `metrics` of its loss function.

        `sent_bytes` is the number of bytes sent to other clusters during the evaluation. `evidence` holds extra fields
        for the log entry, which are used to diagnose silent data corruption.
        """
        message = f"loss {loss:.4f} on {tokens:,} tokens"
        if metrics:
            message += "".join(f", {name} {value:.4g}" for name, value in metrics.items())
            evidence["metrics"] = dict(metrics)
        if self._writer is not None:
            self._writer.evaluation(step, loss, tokens, metrics)
            self._writer.event("evaluation", message, step=step, wan_sent_bytes=sent_bytes, **evidence)
        if self._trackers is not None:
            self._trackers.evaluation(step, loss)
            for name, value in (metrics or {}).items():
                self._trackers.evaluation(step, value, name)
        if self._progress is not None:
            self._progress.note(f"step {step}: evaluation {message}")

    def step(
        self,
        step: int,
        report: StepReport,
        metrics: Measurements,
        learning_rate: float,
        absent: Sequence[str] = (),
    ) -> None:
        """Log the metrics of a completed training step.

        Steps are numbered from 1. `absent` names the clusters that did not take part in this step.
        """
        self._step = step
        every = int(metrics.scalars.get("exchange_every", 1))
        self._period = [*self._period, (report, metrics)][-every:]
        self._missing = {name: self._missing.get(name, step) for name in absent}
        if self._writer is not None:
            scalars = {
                "loss": report.cluster_loss,
                "tokens": report.cluster_tokens,
                "learning_rate": learning_rate,
                "grad_norm": report.grad_norm,
                **metrics.scalars,
            }
            self._writer.step(
                step,
                scalars,
                metrics.wan_bytes,
                metrics.traffic_LC,
                metrics.load_LE,
                absent,
                metrics.chosen_LSK,
            )
            if self._trackers is not None:
                self._trackers.step(step, scalars, metrics.wan_bytes)
        if self._progress is not None:
            self._sent_bytes = [*self._sent_bytes, metrics.sent_bytes][-max(every, self._sync_every) :]
            if step % BALANCE_STEPS == 0:
                self._balance = expert_balance({self._directory: step})
            reports, period = zip(*self._period, strict=True)
            self._progress.show(
                step,
                loss=report.loss,
                tokens_per_s=sum(map(_fleet_input_tokens, reports, period, strict=True))
                / sum(item.step_s for item in reports),
                remote_fraction=remote_fraction(period),
                wan_bytes=sum(self._sent_bytes) / len(self._sent_bytes),
                exchange_every=every,
                missing=self._missing,
                experts=self._balance,
            )

    def close(self) -> None:
        """Flush and close the log, the trackers and the progress line."""
        if self._progress is not None:
            self._progress.close()
            self._progress = None
        if self._writer is not None:
            self._writer.close()
            self._writer = None
        if self._trackers is not None:
            self._trackers.close()
            self._trackers = None


def _fleet_input_tokens(report: StepReport, metrics: Measurements) -> float:
    """Estimate a step's input tokens in the fleet. Of other clusters, a rank knows only the tokens with a loss."""
    own = metrics.scalars.get("input_tokens")
    if not own or not report.cluster_tokens:
        return report.tokens
    return own * report.tokens / report.cluster_tokens
