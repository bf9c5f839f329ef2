"""What a rank says about its run: log and events on a cluster's first rank, a progress bar on the fleet's first."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from moe_fragment.callbacks.metrics import Measurements, remote_fraction
from moe_fragment.callbacks.trackers import Trackers
from moe_fragment.launch.progress import ProgressLine
from moe_fragment.observe import SYNC_POISONED, RunWriter
from moe_fragment.observe.layout import (
    EVALUATIONS_FILE,
    EVENTS_FILE,
    METRICS_FILE,
    SCHEMA_FILE,
    DamagedSchemaError,
    Schema,
)
from moe_fragment.schema import ConfigError
from moe_fragment.sync import SyncReport

if TYPE_CHECKING:
    from moe_fragment.runtime.optimizer_step import StepReport


class LogWriter:
    """Silent until `open` and `show_progress`.

    Args:
        directory: the cluster's run directory.
        cluster: its name.
        clusters: names of all.
    """

    def __init__(self, directory: Path, cluster: str, clusters: tuple[str, ...]) -> None:
        self._directory = directory
        self._cluster = cluster
        self._clusters = clusters
        self._writer: RunWriter | None = None
        self._trackers: Trackers | None = None
        self._progress: ProgressLine | None = None
        self._step = 0
        self._missing: dict[str, int] = {}
        """Who is missing, and since which step."""
        self._period: list[tuple[StepReport, Measurements]] = []
        """The last steps, in one of which tokens travelled."""

    def check(self, files: Sequence[str], *, layers: int, experts: int) -> None:
        """Raise the `ConfigError` that `open` would raise for these file names and this model, but write nothing."""
        names = [*files, METRICS_FILE, EVALUATIONS_FILE, EVENTS_FILE]
        try:
            if (self._directory / SCHEMA_FILE).exists():
                with contextlib.suppress(DamagedSchemaError):  # `open` replaces it
                    schema = Schema.read(self._directory)
                    schema.check_matches(
                        self._directory,
                        cluster=self._cluster,
                        clusters=self._clusters,
                        layers=layers,
                        experts=experts,
                    )
                    names += schema.records()
            for name in names:
                with contextlib.suppress(FileNotFoundError):
                    (self._directory / name).open("r+b").close()
        except (ValueError, OSError) as error:
            raise ConfigError(f"{error}; choose another name or out for this run") from None

    def open(
        self,
        resumed: int | None,
        files: dict[str, str],
        *,
        trackers: Callable[[Callable[[str], None]], Trackers] | None = None,
        **shape: Any,
    ) -> None:
        """Write a log from now on.

        Args:
            resumed: step that this life goes on from; None for a new run.
            files: text by name, to be written beside the log.
            trackers: makes those that are to have its scalars too; gets what they complain to.
            shape: `layers`, `experts`, `top_k` and `emulated` of the run.

        Raises:
            ConfigError: what lies in the directory is of another run, or it cannot be written.
        """
        if resumed is None and (self._directory / SCHEMA_FILE).exists():
            resumed = 0  # an earlier life ended before its first checkpoint
        try:
            self._writer = RunWriter(
                self._directory, cluster=self._cluster, clusters=self._clusters, resume_step=resumed, **shape
            )
            for name, text in files.items():
                (self._directory / name).write_text(text, encoding="utf-8")
        except (ValueError, OSError) as error:
            raise ConfigError(f"{error}; choose another name or out for this run") from None
        if trackers is not None:
            self._trackers = trackers(lambda why: self.event("not_tracked", why, self._step))

    def show_progress(self, steps: int, name: str, *, emulated: bool) -> None:
        """Show from now on how far the run is, see `ProgressLine`, and what was noted before."""
        self._progress = ProgressLine(steps, name)
        if emulated:
            self._progress.note(f"{name}: links between clusters are emulated")

    def event(self, kind: str, message: str, step: int, **fields: Any) -> None:
        """Writes to the events, with `fields` for programs, and above the bar unless it is routine."""
        if self._writer is not None:
            self._writer.event(kind, message, step=step, **fields)
        if self._progress is not None and kind != "checkpoint":
            self._progress.note(message)

    def syncs(self, syncs: Sequence[SyncReport], step: int) -> None:
        """Writes what there is to say of these syncs to the events."""
        for sync in syncs:
            if sync.poisoned:
                names = " and ".join(self._clusters[cluster] for cluster in sync.poisoned)
                message = f"what cluster {names} had to merge is not finite and was left out"
                self.event(SYNC_POISONED, message, step)
            if sync.reason:
                self.event(f"sync_{sync.outcome}", sync.reason, step)

    def evaluation(self, step: int, loss: float, tokens: int, sent_bytes: int, **evidence: Any) -> None:
        """A held-out loss in nats per token, what leaving the cluster it took, and what else its event is to hold."""
        message = f"loss {loss:.4f} on {tokens:,} tokens"
        if self._writer is not None:
            self._writer.evaluation(step, loss, tokens)
            self._writer.event("evaluation", message, step=step, wan_sent_bytes=sent_bytes, **evidence)
        if self._trackers is not None:
            self._trackers.evaluation(step, loss)
        if self._progress is not None:
            self._progress.note(f"step {step}: evaluation {message}")

    def step(
        self,
        step: int,
        report: StepReport,
        measured: Measurements,
        learning_rate: float,
        absent: Sequence[str] = (),
    ) -> None:
        """A committed step, counted from 1, and who took no part in it."""
        self._step = step
        every = int(measured.scalars.get("exchange_every", 1))
        self._period = [*self._period, (report, measured)][-every:]
        self._missing = {name: self._missing.get(name, step) for name in absent}
        if self._writer is not None:
            scalars = {
                "loss": report.own_loss,
                "tokens": report.own_tokens,
                "learning_rate": learning_rate,
                "grad_norm": report.grad_norm,
                **measured.scalars,
            }
            self._writer.step(
                step,
                scalars,
                measured.wan_bytes,
                measured.traffic_LC,
                measured.load_LE,
                absent,
                measured.chosen_LSK,
            )
            if self._trackers is not None:
                self._trackers.step(step, scalars, measured.wan_bytes)
        if self._progress is not None:
            reports, found = zip(*self._period, strict=True)
            self._progress.show(
                step,
                loss=report.loss,
                tokens_per_s=sum(one.tokens for one in reports) / sum(one.step_s for one in reports),
                remote_fraction=remote_fraction(found),
                wan_bytes=sum(one.sent_bytes for one in found) / len(found),
                exchange_every=every,
                missing=self._missing,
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
