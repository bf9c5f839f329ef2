"""The side rail: a second set of links, with its own thread, for syncs that overlap with training.

Why a job never waits for a peer that will not send:

1. All clusters queue the same jobs in the same order, and one thread runs them in that order.
2. A job uses the links of the quorum in which it was queued, however late it starts.
3. A gateway whose transfer fails closes these links, so that the jobs of its peers fail too.
4. A cluster whose vote was interrupted skips the job that its peers queued after that vote. It closes the links once
   its earlier jobs have finished.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from functools import partial
from typing import Any

from moe_fragment.fabric.async_messages import Mailbox
from moe_fragment.fabric.gateway import Gateway
from moe_fragment.fabric.intra_cluster import ClusterGroup
from moe_fragment.fabric.rails import ExchangeError
from moe_fragment.fabric.roster import Roster
from moe_fragment.fabric.step_failure import StepFailure
from moe_fragment.fabric.transfer import Transfer
from moe_fragment.fabric.transfer_queue import TransferQueue, run_timed

log = logging.getLogger(__name__)

RunCollective = Callable[..., tuple[bool, Any]]
"""A function with the arguments and result of `Fabric.run_collective`."""

_POLL_S = 1.0


class SideRail:
    """Runs background jobs, collectives and mailboxes on the gateway's second set of links.

    Args:
        group: the collectives within this cluster that background jobs use.
        main_queue: the main rail's transfers, which are sent before an overlapped collective starts.
    """

    def __init__(
        self,
        roster: Roster,
        gateway: Gateway,
        failure: StepFailure,
        group: ClusterGroup,
        main_queue: TransferQueue,
    ) -> None:
        self._roster = roster
        self._gateway = gateway
        self._failure = failure
        self._group = group
        self._main_queue = main_queue
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="side")
        self._background_error: Exception | None = None
        self._drop: Future[None] | None = None
        """The latest request to close the side rail's links after the queued jobs."""
        self._has_mailbox = False
        """Whether a mailbox is using the side rail's links."""

    @property
    def _is_behind(self) -> bool:
        """Whether the peers have already tried the next job, on links that are now closed."""
        return self._roster.has_pending_quorum

    def start_collective[T](
        self, act: Callable[..., T], arguments: tuple[Any, ...], step: int
    ) -> Transfer[tuple[bool, T | None]]:
        """Start a collective that may span several steps. Its failure discards no step."""
        if self._is_behind:
            return self._main_queue.submit(lambda: (False, None))
        return self._submit(self._on_current_links(partial(self._run_collective, act, arguments, step), step))

    def start_overlapped[T](
        self, act: Callable[..., T], arguments: tuple[Any, ...], step: int
    ) -> Transfer[tuple[bool, T | None]]:
        """Start a collective that belongs to the current step. Its failure discards the step."""
        if self._is_behind:
            return self._main_queue.submit(lambda: (False, None))
        sent = self._main_queue.all_sent()
        job = self._on_current_links(partial(self._run_overlapped, act, arguments), step)
        return self._submit(job, after=sent)

    def start_job[T](self, job: Callable[[ClusterGroup, RunCollective], T], step: int) -> Transfer[T]:
        """Start `job(group, run)`, where `run` runs a collective on the gateways. Collective over this cluster."""
        group = self._group
        connected = not self._is_behind

        def run(act: Callable[..., Any], *arguments: Any) -> tuple[bool, Any]:
            with ThreadPoolExecutor(max_workers=1, thread_name_prefix="side") as thread:
                sends = connected and self._gateway.rail is not None
                futures = [thread.submit(self._run_collective, act, arguments, step)] if sends else []
                # The ranks poll together, because a slow transfer may outlast the timeout of their process group.
                while not group.cluster_min(int(not wait(futures, _POLL_S).not_done)):
                    pass
            succeeded, result = futures[0].result() if futures else (connected, None)
            return bool(group.cluster_min(int(succeeded))), result

        def start() -> T:
            if self._background_error is not None:  # other ranks may still be in that job's collectives
                raise self._background_error
            try:
                return job(group, run)
            except Exception as error:
                log.error("the background sync of step %d failed: %s", step, error)
                self._background_error = error
                raise

        return self._submit(self._on_current_links(start, step) if connected else start)

    def open_mailbox(self, step: int, channel: str, *, outlasts: bool) -> Mailbox:
        """Hand the links over to a new mailbox. With `outlasts`, the mailbox survives the next rendezvous."""
        if self._drop is not None:
            self._drop.result()
        mailbox = self._gateway.open_side_mailbox(step, channel, outlasts=outlasts)
        self._has_mailbox = True
        return mailbox

    def release_mailbox(self) -> None:
        """Take the links back from the latest mailbox, so that `abandon_links` may close them."""
        self._has_mailbox = False

    def abandon_links(self) -> None:
        """Close the side rail after an interrupted vote. A peer that completed the vote may be waiting there."""
        side = self._gateway.side
        if side is not None and not self._has_mailbox:
            side.close_staged()
            self._drop = self._thread.submit(side.drop)  # after the jobs that all have queued

    def close(self) -> None:
        """Wait for the queued jobs and stop the thread."""
        self._thread.shutdown(wait=True)

    def _on_current_links[T](self, job: Callable[[], T], step: int) -> Callable[[], T]:
        """Bind `job` to the links of the current quorum, even if a rendezvous happens before the job starts."""
        side = self._gateway.side
        begin = None if side is None else side.reserve(step)

        def start() -> T:
            if begin is not None:
                begin()
            return job()

        self._has_mailbox = False
        return start

    def _submit[T](self, job: Callable[[], T], after: Future[None] | None = None) -> Transfer[T]:
        def start() -> tuple[T, float]:
            if after is not None:
                after.result()
            return run_timed(job)

        return Transfer(self._thread.submit(start), self._main_queue.clock)

    def _run_collective[T](
        self, act: Callable[..., T], arguments: tuple[Any, ...], step: int
    ) -> tuple[bool, T | None]:
        side = self._gateway.require_side()
        try:
            return True, act(side, self._roster.cluster, self._roster.clusters, *arguments)
        except ExchangeError as error:
            log.warning("a background cross-cluster transfer for step %s failed: %s", step, error)
            side.drop()
            return False, None

    def _run_overlapped[T](self, act: Callable[..., T], arguments: tuple[Any, ...]) -> tuple[bool, T | None]:
        side = self._gateway.require_side()
        self._failure.step_needs_side = True
        try:
            if self._failure.error is None:
                return True, act(side, self._roster.cluster, self._roster.clusters, *arguments)
        except ExchangeError as error:
            self._failure.record(error)
        finally:
            self._failure.step_needs_side = False
        side.drop(str(self._failure.error), lost=True)
        return False, None
