"""Counts the kernels that code would launch on a GPU, and the bytes that they would read and write.

An eager operator is one launch, unless it only creates a view or allocates. A compiled graph launches one kernel for
each node of Inductor's schedule after fusion. The schedule follows the rules of the Triton backend, because the C++
backend fuses differently. No code is generated, and the graphs run operator by operator. A custom operator counts as
the operators that it calls.

A kernel moves each element of its inputs and outputs once. Caches and the launches inside one operator are not counted.
"""

from __future__ import annotations

import copy
import math
import re
import sys
import threading
import traceback
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any
from unittest import mock

import sympy
import torch
import torch._functorch.config
from torch import Tensor
from torch._inductor import config, ir
from torch._inductor.exc import InductorError
from torch._inductor.scheduler import BaseSchedulerNode
from torch._inductor.virtualized import V
from torch.utils._python_dispatch import TorchDispatchMode, _pop_mode, _push_mode
from torch.utils._pytree import tree_leaves, tree_map_only

from benchmarks.train.operator_clock import KINDS, MATMUL

with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # It imports TorchScript modules.
    from torch._inductor import compile_fx

_NO_KERNEL = {
    *("empty", "empty_like", "empty_strided", "new_empty", "new_empty_strided"),
    *("_unsafe_view", "_local_scalar_dense", "set_", "resize_"),
}
_FIRST_ARGUMENT_UNREAD = {
    *("copy_", "fill_", "zero_", "_foreach_copy_", "_foreach_zero_"),
    *("zeros_like", "ones_like", "full_like", "new_zeros", "new_ones", "new_full"),
}
_GATHERS = {"index_select", "index", "gather", "embedding"}
_SCATTERS = {"scatter_", "scatter_add_", "index_add_", "index_copy_", "index_put_", "_index_put_impl_"}
_TORCH_NAMESPACES = {"aten", "prim", "prims", "inductor", "c10d", "_c10d_functional", "profiler"}
_SOURCE_MODULE = re.compile(
    r"moe_fragment\.(?!compilation)|deepspeed|peft|transformers|benchmarks\.train\.peer_"
)
"""The modules to which launches are attributed."""
_TRACED_FRAME = re.compile(r'File "(.*)", line \d+, in (\S+)')


@dataclass(frozen=True, kw_only=True)
class Launch:
    """One kernel launch."""

    operator: str
    """The ATen operator, or `fused` for a generated kernel."""
    moved_bytes: int
    source: str
    """The compiled function, the eager function or the autograd node that launched the kernel."""


class LaunchCounter(TorchDispatchMode):
    """Appends the launches of the thread that has entered it to `launches`.

    Args:
        skips_matmuls: whether matmuls in bf16 return zeros, which saves time on a CPU.
    """

    def __init__(self, *, skips_matmuls: bool = False) -> None:
        super().__init__()
        self.launches: list[Launch] = []
        self._skips_matmuls = skips_matmuls
        self._thread = threading.local()

    @classmethod
    def ignore_compile_internals(cls) -> bool:
        """Keep `torch.compile` from running its functions eagerly under this mode."""
        return True

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func.namespace not in _TORCH_NAMESPACES:
            with self._looking_inside():
                return func.redispatch(torch._C.DispatchKeySet(torch._C.DispatchKey.CPU), *args, **kwargs)
        is_in_graph = getattr(self._thread, "is_in_graph", False)
        if (
            _is_composite(func) and not is_in_graph
        ):  # Below autograd, as in a custom operator, it arrives whole.
            with self._looking_inside():
                return func._op_dk(torch._C.DispatchKey.CompositeImplicitAutograd, *args, **kwargs)
        name = func.overloadpacket.__name__
        if self._skips_matmuls and KINDS.get(name) == MATMUL and args[0].dtype == torch.bfloat16:
            like = func(*tree_map_only(Tensor, lambda tensor: tensor.to("meta"), args), **kwargs)
            result = torch.zeros_like(like, device="cpu")
        else:
            result = func(*args, **kwargs)
        if func.namespace == "aten" and not (is_in_graph or func.is_view or name in _NO_KERNEL):
            inputs = _sizes([args, {key: value for key, value in kwargs.items() if key != "out"}])
            outputs = _sizes(_mutated_arguments(func, args) if result is None else result)
            if moved_bytes := _moved_bytes(name, inputs, outputs):
                self.launches.append(Launch(operator=name, moved_bytes=moved_bytes, source=_source(name)))
        return result

    def enter_other_threads(self) -> None:
        """Count the launches of all other Python threads, present and future, for as long as they live."""
        caller = threading.get_ident()

        def enter(*_: Any) -> None:
            sys.setprofile(None)
            if threading.get_ident() != caller:
                _push_mode(self)

        threading.setprofile_all_threads(enter)

    @contextmanager
    def counting_graphs(self) -> Iterator[None]:
        """Count the generated kernels of the graphs that are compiled inside the block, whenever they run."""
        with (
            mock.patch.object(
                compile_fx, "compile_fx", partial(compile_fx.compile_fx, inner_compile=self._compile)
            ),
            # This package's compiler would otherwise run its regions eagerly under a mode.
            mock.patch("moe_fragment.compilation.compiler._is_intercepted", return_value=False),
            torch._functorch.config.patch(enable_autograd_cache=False),
            config.patch(cpu_backend="triton", fx_graph_cache=False),
        ):
            yield

    @contextmanager
    def _looking_inside(self) -> Iterator[None]:
        """Count the operators that an operator calls. torch has left this mode to call `__torch_dispatch__`."""
        _push_mode(self)
        try:
            with self._running(is_in_graph=False):
                yield
        finally:
            _pop_mode()

    @contextmanager
    def _running(self, *, is_in_graph: bool) -> Iterator[None]:
        before = getattr(self._thread, "is_in_graph", False)
        self._thread.is_in_graph = is_in_graph
        try:
            yield
        finally:
            self._thread.is_in_graph = before

    def _compile(
        self, graph: torch.fx.GraphModule, inputs: Sequence[Any], **options: Any
    ) -> Callable[..., Any]:
        # Inductor's passes change the graph in place, and add operators that it alone can run.
        original = torch.fx.GraphModule(graph, copy.deepcopy(graph.graph))
        schedule = _Schedule(graph, inputs, options)

        def run(args: list[Any]) -> Any:
            self.launches += schedule.launches(args)
            with self._running(is_in_graph=True):
                return torch.fx.Interpreter(original).boxed_run(args)

        run._boxed_call = True  # type: ignore[attr-defined]
        return run


class _ScheduledError(Exception):
    """Ends a compilation before code generation, which needs a GPU."""


class _Schedule:
    """The kernels into which Inductor fuses a graph."""

    def __init__(self, graph: torch.fx.GraphModule, inputs: Sequence[Any], options: dict[str, Any]) -> None:
        self._source = _graph_source(graph) + (", backward" if options.get("is_backward") else "")
        self._sizes = {
            position: value.node.expr
            for position, node in enumerate(graph.graph.find_nodes(op="placeholder"))
            if isinstance(value := node.meta.get("val"), torch.SymInt)
        }
        """The dynamic sizes, by the position of the argument that holds them."""
        self._nodes: list[BaseSchedulerNode] = []
        self._launches: dict[tuple[int, ...], list[Launch]] = {}
        self._lock = threading.Lock()

        def record(nodes: list[BaseSchedulerNode]) -> list[BaseSchedulerNode]:
            self._lowering = V.graph
            self._nodes = [node for node in nodes if not _is_custom_operator(node)]
            raise _ScheduledError

        with config.patch(_post_fusion_custom_pass=record):
            try:
                compile_fx.compile_fx_inner(graph, inputs, **options)
            except InductorError as error:
                if not isinstance(error.inner_exception, _ScheduledError):
                    raise

    def launches(self, args: Sequence[Any]) -> list[Launch]:
        """Return the launches of a call with `args`."""
        sizes = tuple(args[position] for position in self._sizes)
        with self._lock:
            if self._nodes and sizes not in self._launches:
                self._launches[sizes] = self._count(dict(zip(self._sizes.values(), sizes, strict=True)))
        return self._launches.get(sizes, [])

    def _count(self, sizes: dict[sympy.Expr, int]) -> list[Launch]:
        """Let Inductor count the bytes, with this call's sizes in place of those at compilation."""
        variables = self._lowering.sizevars
        hint = variables.optimization_hint

        def actual(size: Any, **options: Any) -> int:
            return hint(sympy.sympify(size).subs(sizes), **options)

        with V.set_graph_handler(self._lowering), mock.patch.object(variables, "optimization_hint", actual):
            moved = [node.get_read_write_buffers_sizes_impl(True, True) for node in self._nodes]
        return [
            Launch(operator=_operator(node), moved_bytes=moved_bytes, source=self._source)
            for node, moved_bytes in zip(self._nodes, moved, strict=True)
            if moved_bytes
        ]


@cache
def _is_composite(func: Any) -> bool:
    has_kernel = partial(torch._C._dispatch_has_kernel_for_dispatch_key, func.name())
    return (
        torch._C._dispatch_has_kernel(func.name())
        and has_kernel("CompositeImplicitAutograd")
        and not has_kernel("CPU")
    )


def _is_custom_operator(node: BaseSchedulerNode) -> bool:
    operator = getattr(node.node, "op_overload", None)
    return isinstance(operator, torch._ops.OpOverload) and operator.namespace not in _TORCH_NAMESPACES


def _operator(node: BaseSchedulerNode) -> str:
    if not isinstance(node.node, ir.ExternKernel):
        return "fused"
    return str(node.node.op_overload).split(".")[1]


def _mutated_arguments(func: Any, args: Sequence[Any]) -> list[Any]:
    """Return what an operator without a result writes, such as a foreach operator or a fused optimizer."""
    schema = zip(func._schema.arguments, args, strict=False)
    mutated = [(argument.name, value) for argument, value in schema if argument.is_write]
    return [
        value for name, value in mutated if name != "grads"
    ]  # AdamW writes them only to undo loss scaling.


def _sizes(values: Any) -> list[int]:
    """Return the bytes of each tensor in `values`, without the repetitions of expanded dimensions."""
    return [
        value.element_size()
        * math.prod(
            size for size, stride in zip(value.shape, value.stride(), strict=True) if stride or not size
        )
        for value in tree_leaves(values)
        if isinstance(value, Tensor)
    ]


def _moved_bytes(name: str, inputs: list[int], outputs: list[int]) -> int:
    if name in _FIRST_ARGUMENT_UNREAD:
        return sum(inputs[len(outputs) :] + outputs)
    if name in _GATHERS:
        return min(inputs[0], outputs[0]) + sum(inputs[1:] + outputs)
    if name in _SCATTERS:  # Only the indexed elements are written, and read first if the operator adds.
        return sum(inputs[1:]) + min(inputs[0], inputs[-1]) * (2 if "add" in name else 1)
    return sum(inputs + outputs)


def _source(operator: str) -> str:
    """Name the innermost function of interest. In the backward pass, an autograd node may be further in."""
    node = torch._C._current_autograd_node()
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if node is not None and frame.f_code.co_name == "_engine_run_backward":
            break
        if _SOURCE_MODULE.match(module := frame.f_globals.get("__name__", "")):
            return f"{module.removeprefix('moe_fragment.')}: {frame.f_code.co_qualname}"
    return operator if node is None else f"autograd: {operator} in {node.name()}"


def _graph_source(graph: torch.fx.GraphModule) -> str:
    """Name the outermost function that was traced, other than those of torch and of this package's compiler."""
    for node in graph.graph.nodes:
        for path, function in _TRACED_FRAME.findall(node.meta.get("stack_trace") or ""):
            if "/torch/" not in path and "/moe_fragment/compilation/" not in path:
                return f"compiled {Path(path).name}: {function}"
    return "compiled graph"
