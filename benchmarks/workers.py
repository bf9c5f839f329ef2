"""Worker processes that keep an object between calls, and that cannot outlive the benchmark."""

from __future__ import annotations

import contextlib
import math
import multiprocessing
import os
import pickle
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import Any

ANSWER_TIMEOUT_S = 600.0
_PRELOAD = ["torch", "deepspeed", "transformers.models.qwen3_moe.modeling_qwen3_moe"]


class WorkerError(RuntimeError):
    """A worker has raised an exception, exited or timed out. The message includes any traceback."""


class Workers:
    """Processes that all run the same calls, in the order of their submission. An idle worker uses no CPU.

    Args:
        on_cpu: whether the workers use one CPU thread and no GPU. They are then forked from a process that has imported
            torch, which CUDA would not survive.
        log: the file for the workers' output. Default: standard error.
    """

    def __init__(self, count: int, *, on_cpu: bool = True, log: Path | None = None) -> None:
        context: Any = multiprocessing.get_context("forkserver" if on_cpu else "spawn")
        if on_cpu:
            os.environ.update(DS_ACCELERATOR="cpu", OMP_NUM_THREADS="1")
            context.set_forkserver_preload(_PRELOAD)
        self._pipes: list[Connection] = []
        self._processes = []
        self._unanswered = 0
        for index in range(count):
            ours, theirs = context.Pipe()
            process = context.Process(target=_serve, args=(index, theirs, log), daemon=True)
            process.start()
            theirs.close()
            self._pipes.append(ours)
            self._processes.append(process)

    def create(self, factory: Callable[..., Any], *arguments: Any) -> None:
        """Make each worker keep `factory(index, *arguments)` as its object, without waiting for it."""
        self._send(factory, arguments, is_factory=True)

    def submit(self, function: Callable[..., Any], *arguments: Any) -> None:
        """Make each worker call `function(its_object, *arguments)`, without waiting for it."""
        self._send(function, arguments, is_factory=False)

    def results(self, timeout_s: float = ANSWER_TIMEOUT_S) -> list[Any]:
        """Wait for all submitted calls, and return each worker's result of the last one. Raise `WorkerError`."""
        deadline_s = time.monotonic() + timeout_s
        results: list[Any] = [None] * len(self._pipes)
        unanswered = dict.fromkeys(self._pipes, self._unanswered)
        self._unanswered = 0
        while busy := [pipe for pipe, calls in unanswered.items() if calls]:
            ready: list[Any] = wait(busy, None if math.isinf(timeout_s) else deadline_s - time.monotonic())
            if not ready:
                raise WorkerError(f"rank {self._pipes.index(busy[0])} has timed out")
            for pipe in ready:
                index = self._pipes.index(pipe)
                results[index] = self._receive(index)
                unanswered[pipe] -= 1
        return results

    def run(
        self, function: Callable[..., Any], *arguments: Any, timeout_s: float = ANSWER_TIMEOUT_S
    ) -> list[Any]:
        """Submit a call, and return its `results`."""
        self.submit(function, *arguments)
        return self.results(timeout_s)

    def close(self) -> None:
        """Kill the workers and the processes that they have started."""
        for process in self._processes:
            with contextlib.suppress(ProcessLookupError):  # The worker has no process group yet.
                os.killpg(process.pid, signal.SIGKILL)
            process.kill()
        while self._processes:
            self._processes.pop().join()

    def _send(self, function: Callable[..., Any], arguments: tuple[Any, ...], *, is_factory: bool) -> None:
        self._unanswered += 1
        for pipe in self._pipes:
            with contextlib.suppress(ConnectionError):  # `results` reports why the worker is gone.
                pipe.send_bytes(pickle.dumps((function, arguments, is_factory)))

    def _receive(self, index: int) -> Any:
        try:
            is_ok, answer = pickle.loads(self._pipes[index].recv_bytes())
        except EOFError, ConnectionError:
            raise WorkerError(f"rank {index} exited unexpectedly") from None
        if not is_ok:
            raise WorkerError(f"rank {index}: {answer}")
        return answer


def _serve(index: int, pipe: Connection, log: Path | None) -> None:
    os.setpgid(0, 0)
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    multiprocessing.current_process().daemon = False  # Tokenization may start processes.
    multiprocessing.set_start_method("fork", force=True)  # As in a rank, so that tqdm leaks no semaphore.
    if log is not None:
        os.dup2(os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o666), 2)
    os.dup2(2, 1)  # Standard output is reserved for the results.
    kept = None
    try:
        while True:
            function, arguments, is_factory = pickle.loads(pipe.recv_bytes())
            result = None
            if is_factory:
                kept = function(index, *arguments)
            else:
                result = function(kept, *arguments)
            sys.stdout.flush()
            pipe.send_bytes(pickle.dumps((True, result)))
    except EOFError:
        pass
    except BaseException:
        pipe.send_bytes(pickle.dumps((False, traceback.format_exc())))
    os._exit(0)  # Skip the process groups' destructors, which wait for their peers.


def _exit_with_parent() -> None:
    parent = multiprocessing.parent_process()
    assert parent is not None
    parent.join()
    os.killpg(0, signal.SIGKILL)
