"""Lets runs take turns on one machine, so that a change in its speed affects their times alike."""

from __future__ import annotations

import contextlib
import subprocess
import time
from collections import deque
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt
import psutil

TURN_S = 10.0
Pauses = list[tuple[float, float]]
"""The Unix times at which a command was suspended and resumed."""


def run_in_turns(commands: Sequence[Sequence[str]], turn_s: float = TURN_S) -> list[Pauses]:
    """Run the commands to their ends, while all but one are suspended with their children. Discard their stdout.

    Raises:
        CalledProcessError: a command failed. The others are then terminated.
    """
    processes = [psutil.Popen(command, stdout=subprocess.DEVNULL) for command in commands]
    pauses: list[Pauses] = [[] for _ in commands]
    waiting = deque((index, time.time(), _suspend(process)) for index, process in enumerate(processes))
    try:
        while waiting:
            index, since, family = waiting.popleft()
            pauses[index].append((since, time.time()))
            _resume(family)
            try:
                status = processes[index].wait(turn_s if waiting else None)
            except psutil.TimeoutExpired:
                waiting.append((index, time.time(), _suspend(processes[index])))
                continue
            if status:
                raise subprocess.CalledProcessError(status, commands[index])
    finally:
        for _, _, family in waiting:
            _resume(family)
        for process in filter(psutil.Popen.is_running, processes):
            process.terminate()
            process.wait()
    return pauses


def running_s(starts: npt.ArrayLike, ends: npt.ArrayLike, pauses: Pauses) -> npt.NDArray[np.float64]:
    """Return the length of each interval without the pauses in it."""
    lengths = np.subtract(ends, starts, dtype=np.float64)
    for suspended, resumed in pauses:
        lengths -= np.clip(ends, suspended, resumed) - np.clip(starts, suspended, resumed)
    return lengths


def _suspend(process: psutil.Process) -> list[psutil.Process]:
    family = [process, *process.children(recursive=True)]
    for member in family:
        with contextlib.suppress(psutil.NoSuchProcess):
            member.suspend()
    return family


def _resume(family: Sequence[psutil.Process]) -> None:
    for member in family:
        with contextlib.suppress(psutil.NoSuchProcess):
            member.resume()
