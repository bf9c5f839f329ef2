"""Run data preparation in worker processes that never outlive their parent.

Workers are forked, so they share the parent's tokenizer and memory-mapped datasets and import nothing.
"""

from __future__ import annotations

import multiprocessing
import os
import signal
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import BrokenExecutor, ProcessPoolExecutor, wait
from typing import Any

_POLL_S = 0.2
_task: Callable[[int], Any]  # set only in workers


class WorkerError(RuntimeError):
    """A worker process died."""


def parallel_map[T](
    task: Callable[[int], T], indices: Sequence[int], workers: int, poll: Callable[[], object]
) -> list[T]:
    """Return `task(index)` for each index, computed by up to `workers` processes.

    With one worker or one index, the calling process does the work. Otherwise it calls `poll` regularly while it waits.
    If tasks fail, the exception of the earliest one is raised and all workers are stopped.
    """
    if (workers := min(workers, len(indices))) <= 1:
        return [task(index) for index in indices]
    reader, writer = os.pipe()
    context = multiprocessing.get_context("fork")
    with ProcessPoolExecutor(workers, context, _start_worker, (task, reader, writer)) as pool:
        try:
            results = []
            for future in [pool.submit(_run_task, index) for index in indices]:
                while not wait([future], _POLL_S).done:
                    poll()
                results.append(future.result())
                poll()
            pool.shutdown()
        except BrokenExecutor:
            raise WorkerError(
                "a worker process died, possibly for lack of memory; rerun the command with fewer --workers. "
                "Completed shards are kept"
            ) from None
        finally:
            os.close(reader)
            os.close(writer)
    return results


def _start_worker(task: Callable[[int], Any], reader: int, writer: int) -> None:
    global _task
    _task = task
    os.environ["TOKENIZERS_PARALLELISM"] = "false"  # the workers already occupy every core
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent handles Ctrl-C
    os.close(writer)

    def exit_with_parent() -> None:
        os.read(reader, 1)  # returns when the parent closes the pipe or is killed
        os._exit(1)

    threading.Thread(target=exit_with_parent, daemon=True).start()


def _run_task(index: int) -> Any:
    return _task(index)
