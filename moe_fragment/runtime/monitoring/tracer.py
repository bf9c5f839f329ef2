"""Serves the requests of `moe-fragment trace` in a running cluster.

Rank 0 reads the request before each step, and tells the other ranks. One of them records. All wait for its export, so
that rank 0 keeps the other clusters from timing out.

A host launches operators at a limited rate, so a limit on the recorded time bounds a trace's size, and the memory and
the pause that its export needs. If a step is longer than the limit, the recording starts in one of its last
micro-batches, which are like the earlier ones, and still includes the optimizer.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass

from moe_fragment.checkpoint.progress import Progress
from moe_fragment.observe.layout import TRACED
from moe_fragment.observe.slowed_steps import WARM_UP_STEPS
from moe_fragment.runtime.context import RunContext
from moe_fragment.runtime.hooks import HookDispatcher
from moe_fragment.runtime.monitoring.trace_recording import TraceRecording
from moe_fragment.runtime.optimizer_step import StepExecutor
from moe_fragment.tracing.mailbox import TRACES, TraceMailbox
from moe_fragment.tracing.messages import TraceReply, TraceRequest, TraceState, failure


@dataclass(frozen=True)
class TraceWindow:
    """The steps to record, numbered from 1. The first `skipped` of the step's `micro_batches` are left out."""

    first_step: int
    last_step: int
    micro_batches: int
    skipped: int = 0

    def describe(self, reached_step: int) -> str:
        """Name the part of the window up to `reached_step`."""
        if self.skipped:
            recorded = self.micro_batches - self.skipped
            return f"the last {recorded} of {self.micro_batches} micro-batches of step {self.first_step:,}"
        if reached_step > self.first_step:
            return f"steps {self.first_step:,} to {reached_step:,}"
        return f"step {self.first_step:,}"


def choose_window(
    request: TraceRequest, first_step: int, step_s: float, micro_batches: int, stages: int
) -> TraceWindow:
    """Return as much as `request` allows, if a step takes `step_s` on a cluster with `stages` pipeline stages."""
    if steps := min(request.steps, int(request.seconds / step_s)):
        return TraceWindow(first_step, first_step + steps - 1, micro_batches)
    # Forward passes run up to `stages` micro-batches ahead, and the trace needs one of them.
    recorded = max(stages + 1, int(micro_batches * request.seconds / step_s))
    return TraceWindow(first_step, first_step, micro_batches, skipped=max(0, micro_batches - recorded))


@dataclass
class _Trace:
    request: TraceRequest
    window: TraceWindow
    recording: TraceRecording | None = None
    """Set only on the requested rank."""


class Tracer:
    """Records traces of one cluster on request. `step` and `finish` are collective over the cluster."""

    def __init__(
        self, context: RunContext, progress: Progress, hooks: HookDispatcher, executor: StepExecutor
    ) -> None:
        self._rank = context.rank
        self._directory = context.directory
        self._fabric = context.fabric
        self._busy_limit_s = context.config.fabric.load_timeout_s
        self._progress = progress
        self._hooks = hooks
        self._executor = executor
        self._mailbox = TraceMailbox(context.directory)
        self._durations_s: deque[float] = deque(maxlen=WARM_UP_STEPS)
        """The durations of the latest steps that were not traced."""
        self._served_id = ""
        self._trace: _Trace | None = None

    @property
    def is_tracing(self) -> bool:
        """Whether a rank of this cluster is recording, which slows the step down."""
        return self._trace is not None

    def start(self, cleanup: ExitStack) -> None:
        """Accept requests until `cleanup` closes."""
        if self._rank.is_first:
            self._mailbox.open()
            cleanup.callback(self._mailbox.close)
        cleanup.callback(self._abandon, "it has stopped training")

    @contextmanager
    def step(self) -> Iterator[None]:
        """Return the context in which to run the next step with its retries."""
        number = self._progress.step + 1
        if self._trace is None and len(self._durations_s) == WARM_UP_STEPS:  # Compilation is never recorded.
            self._accept_request(number)
        started_s = time.monotonic()
        try:
            with self._executor.phases.labelled(f"step {number}"):
                yield
        except BaseException:
            self._abandon(f"its training was interrupted in step {number:,}")
            raise
        if self._trace is None:
            self._durations_s.append(time.monotonic() - started_s)
        elif number >= self._trace.window.last_step:
            self.finish()

    def finish(self) -> None:
        """End the current trace, if there is one, and deliver it."""
        trace = self._trace
        if trace is None:
            return
        self._trace = None
        started_s = time.monotonic()
        with self._fabric.busy(self._busy_limit_s):
            own = None if trace.recording is None else self._save(trace, trace.recording)
            reply: TraceReply = self._fabric.cluster_gather(own)[trace.request.rank]
        if self._executor.budget is not None:
            self._executor.budget.exclude_pause(time.monotonic() - started_s)
        self._reply(reply)
        if reply.state is TraceState.DONE:
            message = f"traced {reply.message} on rank {trace.request.rank}, which slowed training down"
            self._hooks.log_event(
                TRACED, message, file=f"{TRACES}/{reply.file}", first_step=trace.window.first_step
            )

    def _accept_request(self, number: int) -> None:
        trace = self._read_request(number) if self._rank.is_first else None
        if self._fabric.cluster_min(int(trace is None)):
            return
        trace = self._fabric.cluster_broadcast(trace)
        assert trace is not None
        self._trace = trace
        message = trace.window.describe(trace.window.last_step)
        self._reply(TraceReply(id=trace.request.id, state=TraceState.RECORDING, message=message))
        with self._fabric.busy(self._busy_limit_s):
            if self._rank.rank == trace.request.rank:
                trace.recording = TraceRecording(
                    self._executor.engine, trace.request.seconds, self._holding_gil
                )
                trace.recording.start(trace.window.skipped)
            self._fabric.cluster_min(0)  # The profiler may take seconds to start.

    def _read_request(self, number: int) -> _Trace | None:
        request = self._mailbox.request()
        if request is None or request.id == self._served_id:
            return None
        self._served_id = request.id
        ranks = self._fabric.local_ranks
        if request.rank >= ranks:
            self._reply(failure(request, f"it has no rank {request.rank}; choose a --rank below {ranks}"))
            return None
        # The shortest step is the least likely to include an outer step or a wait, which add few events.
        step_s = min(self._durations_s)
        return _Trace(
            request,
            choose_window(request, number, step_s, self._executor.engine.accumulation, self._rank.stages),
        )

    def _save(self, trace: _Trace, recording: TraceRecording) -> TraceReply:
        file = f"step-{trace.window.first_step:08d}-rank-{trace.request.rank}.json.gz"
        size_bytes = recording.save(self._directory / TRACES / file)
        if recording.error:
            return failure(trace.request, f"{recording.error}. Training continues")
        message = trace.window.describe(self._progress.step)
        return TraceReply(
            id=trace.request.id,
            state=TraceState.DONE,
            message=f"the beginning of {message}" if recording.is_cut_short else message,
            file=file,
            size_bytes=size_bytes,
            device=self._executor.engine.device.type,
        )

    def _abandon(self, reason: str) -> None:
        """End the current trace without a result, and without communicating."""
        trace = self._trace
        self._trace = None
        if trace is not None:
            self._reply(failure(trace.request, reason))
            if trace.recording is not None:
                trace.recording.stop()

    def _reply(self, reply: TraceReply) -> None:
        if self._rank.is_first:
            self._mailbox.reply(reply)

    def _holding_gil(self) -> AbstractContextManager[None]:
        return self._fabric.busy(self._busy_limit_s, loading=True)
