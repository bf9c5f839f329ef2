"""Restarts the fleet in a layout that needs less memory, after a rank has run out of device memory.

All clusters use one layout, because token dispatch needs equal numbers of micro-batches. A rank cannot change it in
place: the other ranks of its cluster are waiting in collectives.

1. The rank stores the next overrides in its cluster's directory, and stays alive.
2. A thread of the cluster's first rank finds them, publishes them to the other clusters, and ends the cluster.
3. The same thread in each other cluster stores them too. If little work is unsaved, it ends its cluster before that can
   take a step without the failed one, so the run resumes as if undisturbed. Otherwise its cluster saves first.
4. Each launcher finds a restart request, and the new ranks agree on the longest list of overrides.

If a cluster misses the message, the failed cluster finds the fleet still training, and publishes it again.

A rank that fails while other ranks take part in its samples uses the same steps to turn the samples off.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import threading
import time
from collections.abc import Iterator, Sequence
from typing import NoReturn

from moe_fragment import FleetManager, Recipe
from moe_fragment.launch.exit_codes import exception_chain
from moe_fragment.launch.exit_record import ExitKind, ExitRecord, report_error
from moe_fragment.launch.memory_fallback import (
    NO_SAMPLES,
    FallbackFile,
    describe_fallback,
    extend_fallback,
    with_fallback,
)
from moe_fragment.launch.out_of_memory import OUT_OF_MEMORY, classify_out_of_memory, failed_allocation
from moe_fragment.launch.startup_phases import STEP_COMPLETED, reached_phases
from moe_fragment.run_directory import (
    MANIFEST,
    checkpoint_path,
    is_restart_requested,
    request_restart,
    saved_steps,
)

_TOPIC = "memory fallback"
_IN_MODEL = "raised in a forward or backward pass"
_SAMPLING_FAILED = "generating samples failed"
_POLL_S = 0.25
_DELIVERY_S = 2.0
_STORE_DELIVERY_S = 10.0
"""How long the failed cluster stays in the fleet so that its message arrives, directly or through an object store."""
_MAX_REPEATED_S = 600.0
"""The most unsaved training that the other clusters repeat. A large model takes about as long to load again."""


class SamplingError(RuntimeError):
    """Generation has failed in a forward pass that other ranks are waiting for."""


@contextlib.contextmanager
def running_model() -> Iterator[None]:
    """Mark a block that holds activations, so that smaller micro-batches are tried if it runs out of memory."""
    try:
        yield
    except RuntimeError as error:
        error.add_note(_IN_MODEL)
        raise


class MemoryRecovery:
    """Applies the fleet's fallback to `recipe` on one rank, and extends it if the rank runs out of memory."""

    def __init__(self, recipe: Recipe, fleet: FleetManager) -> None:
        self._recipe = recipe
        self._fleet = fleet
        self._file = FallbackFile(recipe, fleet.directory)
        self._overrides: list[str] = []
        self._start_id = ""
        """Identifies this start of the fleet, because a coordinator keeps the messages of earlier ones."""
        self._began_at_s = time.time()
        self._closed = threading.Event()
        self._exiting = threading.Lock()

    def agree(self) -> Recipe:
        """Return the recipe in the layout that all clusters use, and give it to the manager. Collective."""
        fleet = self._fleet
        own = fleet.fabric.cluster_broadcast(self._file.read() if fleet.rank.is_first else [])
        reports = fleet.fabric.gather(_TOPIC, [own, secrets.token_hex(8)], kept=True)
        self._overrides = max((overrides for overrides, _ in reports), key=len)
        self._start_id = min(start_id for _, start_id in reports)
        if len(own) > len(self._overrides):
            self._restart_cluster(own)
        if not self._overrides:
            return self._recipe
        if fleet.rank.is_first:
            self._file.write(self._overrides)
        recipe = with_fallback(self._recipe, self._overrides)
        fleet.config = recipe.with_failover(fleet.config.placement.failed_over)
        problem = (
            "failed to generate samples" if self._overrides == [NO_SAMPLES] else "ran out of device memory"
        )
        fleet.log_event(
            "memory_fallback",
            f"the recipe {problem}, so it trains the same model with "
            f"{describe_fallback(self._overrides)}; to try it as written, delete {self._file.path.name} on all "
            "clusters",
            overrides=self._overrides,
        )
        return recipe

    def begin_training(self) -> None:
        """Record that unsaved work accumulates from now on."""
        self._began_at_s = time.time()

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """End this process for a restart if any rank of the fleet runs out of memory while the block runs."""
        if self._fleet.rank.is_first:
            threading.Thread(target=self._watch, name="memory", daemon=True).start()
        try:
            yield
        except Exception as error:
            self._fall_back(error)
            if self._fleet.rank.is_first:  # the error may follow from another rank's
                self._poll()
            raise
        finally:
            self._closed.set()

    def _fall_back(self, error: Exception) -> None:
        """Restart the cluster if `error` comes from samples, or is a lack of memory that a layout may prevent."""
        rank = self._fleet.rank
        is_sampling = isinstance(error, SamplingError)
        detail = str(error) if is_sampling else failed_allocation(error, self._recipe, rank.cluster)
        if detail is None or not self._start_id:
            return
        if is_sampling:
            kind = ExitKind.ERROR
            problem = _SAMPLING_FAILED
            overrides: list[str] | None = [*self._overrides, NO_SAMPLES]
        else:
            kind, problem = classify_out_of_memory()
            in_model = any(_IN_MODEL in getattr(cause, "__notes__", ()) for cause in exception_chain(error))
            overrides = extend_fallback(self._recipe, self._overrides, rank.cluster, in_model=in_model)
        if overrides is None:
            return
        reason = (
            f"cluster {rank.cluster}, rank {rank.rank}: {problem}; the next start uses "
            f"{describe_fallback(overrides)}"
        )
        report_error(ExitRecord(reason, kind, detail))
        try:
            request_restart(self._fleet.directory, reason)
            self._file.write(overrides)
        except OSError as write_error:
            report_error(ExitRecord(f"{self._file.path}: cannot be written ({write_error.strerror})"))
            return
        self._restart_cluster(overrides)

    def _restart_cluster(self, overrides: Sequence[str]) -> NoReturn:
        """Tell the other clusters to restart with `overrides`, and exit. Other ranks wait for the first to do so."""
        fleet = self._fleet
        delivery_s = _DELIVERY_S if fleet.config.object_store_path is None else _STORE_DELIVERY_S
        if not fleet.rank.is_first:
            time.sleep(delivery_s + _STORE_DELIVERY_S)
            os._exit(1)
        if len(fleet.topology.names) > 1:
            message = {
                "start": self._start_id,
                "cluster": fleet.rank.cluster,
                "overrides": [*overrides],
                "saves": self._has_much_unsaved_work(),
            }
            fleet.fabric.publish(message, topic=_TOPIC)
            time.sleep(delivery_s)
        self._exit_for_restart(fleet.rank.cluster, overrides)

    def _exit_for_restart(self, cluster: str, overrides: Sequence[str]) -> NoReturn:
        with self._exiting:  # leaving makes the training thread fail, which may then arrive here too
            try:
                self._request_restart(cluster, overrides)
                self._fleet._abandon()
            finally:
                os._exit(1)

    def _has_much_unsaved_work(self) -> bool:
        if self._fleet.fabric.is_late_joiner:  # it does not know when the others last saved
            return True
        if STEP_COMPLETED not in reached_phases:
            return False
        directory = self._fleet.directory
        saved_at_s = self._began_at_s
        for step in saved_steps(directory)[-1:]:
            with contextlib.suppress(OSError):
                saved_at_s = max(saved_at_s, (checkpoint_path(directory, step) / MANIFEST).stat().st_mtime)
        return time.time() - saved_at_s > _MAX_REPEATED_S

    def _watch(self) -> None:
        while not self._closed.wait(_POLL_S):
            with contextlib.suppress(OSError):  # the disk may have space again later
                self._poll()

    def _poll(self) -> None:
        if not self._start_id:
            return
        fabric = self._fleet.fabric
        for message in fabric.published(topic=_TOPIC):
            if message["start"] != self._start_id or message["cluster"] == self._fleet.rank.cluster:
                continue
            if len(message["overrides"]) > len(self._file.read()):
                self._file.write(message["overrides"])
            if not message["saves"]:
                self._exit_for_restart(message["cluster"], message["overrides"])
            self._request_restart(message["cluster"], message["overrides"])
            fabric.request_stop()
            return
        if is_restart_requested(self._fleet.directory) and len(own := self._file.read()) > len(
            self._overrides
        ):
            self._restart_cluster(own)

    def _request_restart(self, cluster: str, overrides: Sequence[str]) -> None:
        if not is_restart_requested(self._fleet.directory):
            problem = _SAMPLING_FAILED if overrides[-1] == NO_SAMPLES else OUT_OF_MEMORY
            reason = f"cluster {cluster}: {problem}; the next start uses {describe_fallback(overrides)}"
            request_restart(self._fleet.directory, reason)
