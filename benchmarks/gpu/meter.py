"""Times and profiles the steps of a loop. Worker processes run these functions.

A hook on the embedding marks where each micro-batch begins. The distance between marks is the time of a micro-batch,
without the first and the last of a step, which may also do work of the whole step. On a GPU, a mark is an event in the
stream, so the host does not wait for it.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple

from benchmarks import fleet
from benchmarks.gpu.kernels import Kernel, Profile
from benchmarks.train.sides import Loop

if TYPE_CHECKING:
    import torch

_CPU_MARK = "micro-batch mark"
_GPU_MARK = "spin_kernel"
"""The kernel of `torch.cuda._sleep`."""


class Timings(NamedTuple):
    """What one rank has measured in its timed steps."""

    step_s: list[float]
    micro_batch_s: list[float]
    """The mean of each step. It is empty if the steps have fewer than three micro-batches."""
    last_loss: float
    peak_memory_bytes: int
    warnings: list[str]


def import_libraries(_worker: None) -> None:
    """Import what every side needs, while it waits for its turn. This takes no memory on the GPU."""
    import torch._inductor.compile_fx  # noqa: F401
    import transformers.modeling_utils  # noqa: F401


def inner_micro_batches[T](marks: Sequence[T], micro_batches: int) -> tuple[T, T] | None:
    """Return the marks at which the second and the last micro-batch begin, or None if no micro-batch lies between.

    An interleaved micro-batch has one mark for each of its parts.
    """
    parts, remainder = divmod(len(marks), micro_batches)
    if micro_batches < 3 or remainder or not parts:
        return None
    return marks[parts], marks[-parts]


def time_steps(loop: Loop, steps: int) -> Timings:
    """Run and time `steps` steps."""
    import torch

    is_gpu = loop.device.type == "cuda"
    micro_batches = loop.recipe.train.gradient_accumulation_steps
    if is_gpu:
        torch.cuda.reset_peak_memory_stats(loop.device)
    else:
        fleet.forget_peak()
    step_s = []
    micro_batch_s = []
    for _ in range(steps):
        with marking(loop, _record_event if is_gpu else time.perf_counter) as marks:
            _synchronize(loop)
            started_s = time.perf_counter()
            loss = loop.step()
            _synchronize(loop)
            step_s.append(time.perf_counter() - started_s)
        if inner := inner_micro_batches(marks, micro_batches):
            first, last = inner
            elapsed_s = first.elapsed_time(last) / 1e3 if is_gpu else last - first
            micro_batch_s.append(elapsed_s / (micro_batches - 2))
    peak_bytes = torch.cuda.max_memory_allocated(loop.device) if is_gpu else fleet.peak_bytes()
    return Timings(step_s, micro_batch_s, loss, peak_bytes, loop.warnings)


def profile_step(loop: Loop) -> Profile:
    """Run one step, and return the GPU's kernels and copies. On a CPU, the outermost operators stand in for them."""
    import torch
    from torch.profiler import ProfilerActivity

    is_gpu = loop.device.type == "cuda"
    with (
        marking(loop, _launch_mark if is_gpu else _annotate_mark),
        torch.profiler.profile(
            activities=[ProfilerActivity.CUDA if is_gpu else ProfilerActivity.CPU]
        ) as profiler,
    ):
        loop.step()
        _synchronize(loop)
    device_type = torch.autograd.DeviceType.CUDA if is_gpu else torch.autograd.DeviceType.CPU
    marks_ns = []
    kernels = []
    # `profiler.events()` would take many seconds to build its tree.
    for event in profiler.profiler.kineto_results.events():
        if event.device_type() != device_type:
            continue
        if (_GPU_MARK if is_gpu else _CPU_MARK) in event.name():
            marks_ns.append(event.start_ns())
        elif not event.is_user_annotation():
            kernels.append(Kernel(event.start_ns(), event.start_ns() + event.duration_ns(), event.name()))
    kernels.sort()
    inner_ns = inner_micro_batches(sorted(marks_ns), loop.recipe.train.gradient_accumulation_steps)
    return Profile(kernels if is_gpu else list(_outermost(kernels)), inner_ns)


@contextmanager
def marking(loop: Loop, mark: Callable[[], Any]) -> Iterator[list[Any]]:
    """Call `mark` before each forward pass, and collect its results."""
    marks = []
    with loop.embedding.register_forward_pre_hook(lambda *_: marks.append(mark())):
        yield marks


def _record_event() -> torch.cuda.Event:
    import torch

    event = torch.cuda.Event(enable_timing=True)
    event.record()
    return event


def _launch_mark() -> None:
    import torch

    torch.cuda._sleep(1)


def _annotate_mark() -> None:
    import torch

    with torch.profiler.record_function(_CPU_MARK):
        pass


def _synchronize(loop: Loop) -> None:
    import torch

    if loop.device.type == "cuda":
        torch.cuda.synchronize(loop.device)


def _outermost(operators: Sequence[Kernel]) -> Iterator[Kernel]:
    end_ns = 0
    for operator in operators:
        if operator.name.startswith("aten::") and operator.start_ns >= end_ns:
            end_ns = operator.end_ns
            yield operator
