"""Turns on `model.compile` for a rank, keeps the other clusters waiting while it compiles, and reports the result."""

from __future__ import annotations

import os
import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import torch.distributed as dist
from torch._inductor.runtime.cache_dir_utils import default_cache_dir

from moe_fragment.compilation.compiler import Compiler, CompileReport, Failure
from moe_fragment.compilation.region import set_runner
from moe_fragment.data.shared_cache import cache_folder
from moe_fragment.fabric import Fabric
from moe_fragment.models.regions import use_regions, use_rotary_regions
from moe_fragment.observe.layout import COMPILE_FAILED, COMPILED, COMPILING
from moe_fragment.observe.slowed_steps import WARM_UP_STEPS
from moe_fragment.prose import join_names
from moe_fragment.runtime.hooks import HookDispatcher, Hooks
from moe_fragment.runtime.step import Step
from moe_fragment.schema import ConfigError
from moe_fragment.units import format_duration

REVIEW_STEPS = 20
"""The warm-up is repeated if this many steps have had at least as many such calls, as after a change of batch size."""
_CACHE_VARIABLE = "TORCHINDUCTOR_CACHE_DIR"
_COMPILING_RANKS = "moe_fragment/compiling_ranks"
_POLL_S = 0.5


class Compilation(Hooks):
    """Compiles the regions of `model` during the first steps of this process, and again if their inputs change.

    `post_step` is collective over the cluster.

    Args:
        limit_s: how long the other clusters wait for a compilation.
    """

    def __init__(self, model: Any, fabric: Fabric, hooks: HookDispatcher, limit_s: float) -> None:
        self._fabric = fabric
        self._hooks = hooks
        self._limit_s = limit_s
        self._steps = 0
        self._is_announced = False
        self._reported_failures: set[str] = set()
        self._reported_graphs = 0
        self._reported_s = 0.0
        self._cleanup = ExitStack()
        self._closed = threading.Event()
        # Only the first rank can report progress, and it may be idle while a later pipeline stage compiles.
        self._store = _cluster_store() if fabric.local_ranks > 1 else None
        if self._store is not None and fabric.local_rank == 0:
            threading.Thread(target=self._relay_progress, args=(_cluster_store(),), daemon=True).start()
        self._cache = _choose_cache_directory()
        use_regions(model)
        use_rotary_regions(model, self._cleanup)
        self.compiler = Compiler(self._busy)
        set_runner(self.compiler)

    def post_start(self, resumed_step: int | None) -> None:
        if self._is_announced:
            return
        self._is_announced = True
        waiting = ", and the other clusters wait" if self._fabric.clusters > 1 else ""
        message = (
            f"compiling in its first {WARM_UP_STEPS} steps{waiting}; this can take minutes, unless {self._cache} "
            "has the kernels"
        )
        self._hooks.log_event(COMPILING, message, cache=self._cache)

    def post_step(self, step: Step) -> None:
        # A cluster that is catching up runs only placeholder batches, for which nothing is compiled.
        if self._fabric.cluster in self._fabric.catching_up:
            return
        self._steps += 1
        if self.compiler.is_warming_up:
            self._finish_warm_up_step()
        elif self._steps == REVIEW_STEPS:
            self._steps = 0
            self._review()

    def _review(self) -> None:
        missed: Counter[str] = max(self._fabric.cluster_gather(self.compiler.missed_calls), key=Counter.total)
        self.compiler.missed_calls = Counter()
        if missed.total() >= REVIEW_STEPS:
            self.compiler.is_warming_up = True
            message = (
                f"compiling again in the next {WARM_UP_STEPS} steps, because no graph has fitted {missed.total():,} "
                f"recent calls of {join_names(sorted(missed))}"
            )
            self._hooks.log_event(COMPILING, message, cache=self._cache)

    def _finish_warm_up_step(self) -> None:
        self.compiler.compile_postponed()
        reports: list[CompileReport] = self._fabric.cluster_gather(self.compiler.report)
        self._report_failures(reports)
        if self._steps == WARM_UP_STEPS:
            self._steps = 0
            self.compiler.is_warming_up = False
            self._report_graphs(reports)

    def close(self) -> None:
        self._closed.set()
        set_runner(None)
        self._cleanup.close()

    @contextmanager
    def _busy(self) -> Iterator[None]:
        # Importing and running the compiler can hold the GIL for seconds.
        with self._fabric.busy(self._limit_s, loading=True), ExitStack() as stack:
            if self._store is not None:
                self._store.add(_COMPILING_RANKS, 1)
                stack.callback(self._store.add, _COMPILING_RANKS, -1)
            yield

    def _relay_progress(self, store: dist.Store) -> None:
        with suppress(RuntimeError):  # The store closes with the process group.
            while not self._closed.wait(_POLL_S):
                if store.add(_COMPILING_RANKS, 0):
                    with self._fabric.busy(self._limit_s):
                        while store.add(_COMPILING_RANKS, 0) and not self._closed.wait(_POLL_S):
                            pass

    def _report_failures(self, reports: Sequence[CompileReport]) -> None:
        """Log each cause once, with the regions that it affects on any rank."""
        regions_by_cause: dict[Failure, list[str]] = {}
        for report in reports:
            for name, cause in report.failures.items():
                if name not in self._reported_failures:
                    self._reported_failures.add(name)
                    regions_by_cause.setdefault(cause, []).append(name)
        for cause, names in regions_by_cause.items():
            message = (
                f"warning: model.compile: training continues with eager {join_names(names)}: {cause.reason}"
            )
            self._hooks.log_event(COMPILE_FAILED, message, regions=names, disagrees=cause.disagrees)

    def _report_graphs(self, reports: Sequence[CompileReport]) -> None:
        """Log what the warm-up that has just ended has added."""
        graphs = max(sum(report.graphs.values()) for report in reports) - self._reported_graphs
        names = sorted({name for report in reports for name in report.graphs})
        seconds = max(report.seconds for report in reports) - self._reported_s
        if graphs > 0:
            self._reported_graphs += graphs
            self._reported_s += seconds
            what = f"{graphs} graphs" if graphs > 1 else "1 graph"
            checked = "them" if graphs > 1 else "it"
            message = (
                f"compiled {what} in {format_duration(seconds)}, and checked {checked} against eager mode"
            )
            self._hooks.log_event(COMPILED, message, graphs=graphs, regions=names, seconds=seconds)


def _cluster_store() -> dist.Store:
    """Return a new connection to the store of the cluster's process group. A shared one blocks while NCCL starts."""
    store: Any = dist.distributed_c10d._get_default_store()  # The stubs omit `clone`.
    clone: dist.Store = store.clone()
    return clone


def _choose_cache_directory() -> str:
    """Keep compiled graphs in the user's cache, because a scheduler empties /tmp between jobs.

    Return the directory. If the user's cache is not writable, it is torch's default.
    """
    # torch sets the variable itself when it is first read.
    if os.environ.get(_CACHE_VARIABLE, default_cache_dir()) == default_cache_dir():
        with suppress(ConfigError):
            directory = cache_folder(None) / "compiled"
            os.environ[_CACHE_VARIABLE] = str(cache_folder(str(directory)))
    return os.environ.get(_CACHE_VARIABLE, default_cache_dir())
