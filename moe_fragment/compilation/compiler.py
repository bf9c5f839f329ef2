"""Compiles regions during a run's warm-up, and runs their graphs afterwards.

Each graph has a code object of its own, and is used only once it has agreed with eager mode. Graphs are tried in the
order of their creation and never dropped. An activation recomputation therefore runs the graph of the first forward.
"""

from __future__ import annotations

import logging
import threading
import time
import types
import warnings
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

import torch
import torch._dynamo
import torch._functorch.config
from torch import Tensor, nn
from torch._dynamo.eval_frame import _debug_get_cache_entry_list
from torch.overrides import _get_current_function_mode_stack
from torch.utils._device import DeviceContext
from torch.utils._pytree import tree_leaves

from moe_fragment.compilation.agreement import DisagreementError, check_agreement, copy_arguments
from moe_fragment.compilation.region import NOT_COMPILED, Region, call
from moe_fragment.compilation.saved_tensor_hooks import without_hooks

log = logging.getLogger(__name__)

MAX_GRAPHS_PER_REGION = 12
_INDUCTOR_OPTIONS = {
    "compile_threads": 1,  # A region has few kernels, and a pool of workers for each rank would fill the host.
}
_EXACT_OPTIONS = {
    "emulate_precision_casts": True,  # This also keeps Triton from contracting a product and a sum into an FMA.
    "eager_numerics.division_rounding": True,
    "eager_numerics.disable_ftz": True,
}
"""With these options, a kernel rounds after each operator as eager mode does."""


class Failure(NamedTuple):
    """Why a region runs eagerly."""

    reason: str
    disagrees: bool
    """Whether a graph was compiled, but has computed wrong results."""


@dataclass
class CompileReport:
    """What a rank has compiled so far."""

    graphs: dict[str, int] = field(default_factory=dict)
    """The number of graphs, by the name of their region."""
    failures: dict[str, Failure] = field(default_factory=dict)
    """The failures, by the name of their region."""
    seconds: float = 0.0
    compiled_calls: int = 0
    eager_calls: Counter[str] = field(default_factory=Counter)
    """The calls that no graph fitted, such as those with a single token, by the name of their region."""


class Compiler:
    """The `Runner` of a training process. Create it in the training thread.

    Args:
        busy: returns a context manager that surrounds each compilation.
        backend: the backend of `torch.compile`.
    """

    def __init__(
        self,
        busy: Callable[[], AbstractContextManager[None]] = nullcontext,
        backend: str | Callable[..., Any] = "inductor",
    ) -> None:
        self.report = CompileReport()
        self.is_warming_up = True
        """Whether new graphs may be compiled."""
        self.missed_calls: Counter[str] = Counter()
        """The calls after the warm-up for which a graph could have been compiled, by the name of their region."""
        self._is_checking = False
        self._busy = busy
        self._backend = backend
        self._thread = threading.current_thread()
        self._graphs: dict[Region[Any], list[_Graph]] = defaultdict(list)
        self._refused: set[Region[Any]] = set()
        self._postponed: dict[Region[Any], tuple[tuple[Any, ...], bool]] = {}
        """The arguments and the grad mode of calls from background threads."""

    def run(self, region: Region[Any], args: tuple[Any, ...], recompute: bool) -> Any:
        """Return the result of the first graph that fits `args`, or `NOT_COMPILED`. Compile one during the warm-up."""
        if self._is_checking or _is_intercepted():
            return NOT_COMPILED
        result = self._run_graphs(region, args, recompute)
        if result is NOT_COMPILED and self._can_compile(region, args):
            if not self.is_warming_up:
                self.missed_calls[region.name] += 1
            elif threading.current_thread() is self._thread or not region.in_background:
                self._compile(region, args, recompute)
                result = self._run_graphs(region, args, recompute)
                if result is NOT_COMPILED and region not in self._refused:
                    self._refuse(region, RuntimeError("the guards of the graph reject its own arguments"))
            elif region not in self._postponed:
                self._postponed[region] = (copy_arguments(args), torch.is_grad_enabled())
        if result is NOT_COMPILED:
            self.report.eager_calls[region.name] += 1
        else:
            self.report.compiled_calls += 1
        return result

    def compile_postponed(self) -> None:
        """Compile what background threads have called. Tracing patches torch globally, so they may not do it."""
        while self._postponed:
            region, (args, is_grad_enabled) = self._postponed.popitem()
            with torch.set_grad_enabled(is_grad_enabled):
                self.run(region, args, recompute=False)

    def _run_graphs(self, region: Region[Any], args: tuple[Any, ...], recompute: bool) -> Any:
        # torch names a graph only by its hash. A range costs too much to open when nothing records it.
        with (
            torch.profiler.record_function(region.name)
            if torch.autograd._profiler_enabled()
            else nullcontext()
        ):
            for graph in self._graphs[region]:
                result = graph.run(region.function, recompute, args)
                if result is not NOT_COMPILED:
                    return result
        return NOT_COMPILED

    def _can_compile(self, region: Region[Any], args: Sequence[Any]) -> bool:
        if region in self._refused or torch.is_inference_mode_enabled():
            return False
        if any(isinstance(arg, Tensor) and type(arg) not in (Tensor, nn.Parameter) for arg in args):
            return False  # The operators of a DTensor may communicate.
        # torch specializes a graph to sizes 0 and 1.
        has_tokens = any(_dynamic_dims(region, args))
        return has_tokens and len(self._graphs[region]) < MAX_GRAPHS_PER_REGION

    def _compile(self, region: Region[Any], args: tuple[Any, ...], recompute: bool) -> None:
        started_s = time.monotonic()
        entry = types.FunctionType(_entry.__code__.replace(), globals())
        options: dict[str, Any] = {}
        if self._backend == "inductor":
            options["options"] = _INDUCTOR_OPTIONS | (_EXACT_OPTIONS if region.is_exact else {})
        compiled = torch.compile(entry, backend=self._backend, fullgraph=True, dynamic=False, **options)

        def compile_and_run(*copies: Any) -> Any:
            for tensor, dim in _dynamic_dims(region, copies):
                torch._dynamo.maybe_mark_dynamic(tensor, dim)
            return compiled(region.function, recompute, *copies)

        self._is_checking = True  # The eager side must not run the graphs of nested regions.
        try:
            with self._busy(), _isolated(args):
                eager = partial(call, region.function, False)
                check_agreement(eager, compile_and_run, args, is_exact=region.is_exact)
            graph = _Graph(entry.__code__)
        except Exception as error:  # The type depends on the stage of the compiler that has failed.
            self._refuse(region, error)
        else:
            self._graphs[region].append(graph)
            self.report.graphs[region.name] = self.report.graphs.get(region.name, 0) + 1
        finally:
            self._is_checking = False
        self.report.seconds += time.monotonic() - started_s

    def _refuse(self, region: Region[Any], error: Exception) -> None:
        log.debug("region %r is not compiled", region.name, exc_info=error)
        self._refused.add(region)
        reason = str(error)
        disagrees = isinstance(error, DisagreementError)
        if not disagrees:
            cause = getattr(error, "inner_exception", error)  # torch wraps the errors of its backend.
            summary = f"{type(cause).__name__}: {cause}".partition("\n")[0]
            reason = f"compilation failed ({summary[:300]})"
            if type(cause).__name__ == "InvalidCxxCompiler":
                reason += "; install g++, or set CXX"
        self.report.failures[region.name] = Failure(reason, disagrees)


def _entry(function: Callable[..., Any], recompute: bool, *args: Any) -> Any:
    """The frame that `torch.compile` replaces."""
    if not torch.compiler.is_dynamo_compiling():
        raise RuntimeError("torch.compile is disabled")
    return call(function, recompute, *args)


class _Graph:
    """Checks the guards of a compiled `_entry` and calls it. torch's own wrapper takes longer than a small graph."""

    def __init__(self, code: types.CodeType) -> None:
        (compiled,) = _debug_get_cache_entry_list(code)
        self._original = code
        self._function = types.FunctionType(compiled.code, globals())

    def run(self, function: Callable[..., Any], recompute: bool, args: tuple[Any, ...]) -> Any:
        """Return the graph's result, or `NOT_COMPILED` if it does not fit the call."""
        # torch deletes or empties the entry when it is reset, or when an object that a guard names is freed.
        for compiled in _debug_get_cache_entry_list(self._original):
            is_valid = compiled.code is self._function.__code__
            if is_valid and compiled.guard_manager.check(
                {"function": function, "recompute": recompute, "args": args}
            ):
                return self._function(function, recompute, *args)
        return NOT_COMPILED


def _dynamic_dims(region: Region[Any], args: Sequence[Any]) -> Iterator[tuple[Tensor, int]]:
    """Yield the token dimensions that have more than one element."""
    for position, dims in region.dynamic.items():
        for tensor in tree_leaves(args[position]):
            if isinstance(tensor, Tensor):
                yield from ((tensor, dim) for dim in dims if tensor.shape[dim] > 1)


def _is_intercepted() -> bool:
    """Return whether a mode must see each operator, as a FLOP counter or the replay of routing decisions does."""
    if torch._C._len_torch_dispatch_stack():
        return True
    modes = _get_current_function_mode_stack()
    return any(not isinstance(mode, DeviceContext) for mode in modes)


@contextmanager
def _isolated(args: Sequence[Any]) -> Iterator[None]:
    """Hide the block from activation checkpointing and from the random generators, and silence the compiler."""
    device = next(arg.device for arg in args if isinstance(arg, Tensor))
    with (
        without_hooks(),
        torch.random.fork_rng([] if device.type == "cpu" else [device], device_type=device.type),
        torch._functorch.config.patch(donated_buffer=False),  # Donation would rule out `retain_graph`.
        torch._dynamo.config.patch(skip_fsdp_guards=False),  # One graph serves many modules.
        warnings.catch_warnings(action="ignore"),
    ):
        yield
