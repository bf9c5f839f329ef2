"""Counts the kernels that code would launch on a GPU, and the bytes that they would read and write.

An eager operator is one launch, unless it only creates a view or allocates. A compiled region launches one kernel for
each node of Inductor's schedule after fusion. The schedule follows the rules of the Triton backend, because the C++
backend fuses differently. No code is generated, and the regions' graphs run operator by operator.

A kernel moves each element of its inputs and outputs once. Caches and the launches inside one operator are not counted.
"""

from __future__ import annotations

import copy
import math
import sys
import traceback
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import torch._functorch.config
from torch import Tensor
from torch._inductor import config, ir
from torch._inductor.exc import InductorError
from torch._inductor.scheduler import BaseSchedulerNode
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils._pytree import tree_leaves, tree_map_only

import moe_fragment
from benchmarks.train.operator_clock import KINDS, MATMUL
from moe_fragment.compilation.region import Region, Runner, set_runner

with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # It imports TorchScript modules.
    from torch._inductor import compile_fx

_PACKAGE = Path(moe_fragment.__file__).parent
_NO_KERNEL = {
    *("empty", "empty_like", "empty_strided", "new_empty", "new_empty_strided"),
    *("_unsafe_view", "_local_scalar_dense", "set_", "resize_"),
}
_FIRST_ARGUMENT_UNREAD = {
    *("copy_", "fill_", "zero_"),
    *("zeros_like", "ones_like", "full_like", "new_zeros", "new_ones", "new_full"),
}
_GATHERS = {"index_select", "index", "gather"}
_SCATTERS = {"scatter_", "scatter_add_", "index_add_", "index_copy_", "index_put_", "_index_put_impl_"}


@dataclass(frozen=True, kw_only=True)
class Launch:
    """One kernel launch."""

    operator: str
    """The ATen operator, or `fused` for a generated kernel."""
    moved_bytes: int
    source: str = ""
    """The region, the function of this package, or the autograd node that launched the kernel."""


class LaunchCounter(TorchDispatchMode):
    """Appends this thread's launches to `launches`. To save time on a CPU, matmuls in bf16 return zeros."""

    def __init__(self) -> None:
        super().__init__()
        self.launches: list[Launch] = []
        self._runner: Runner | None = None
        self._region = ""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        name = func.overloadpacket.__name__
        if KINDS.get(name) == MATMUL and args[0].dtype == torch.bfloat16:
            like = func(*tree_map_only(Tensor, lambda tensor: tensor.to("meta"), args), **kwargs)
            result = torch.zeros_like(like, device="cpu")
        else:
            result = func(*args, **kwargs)
        if func.namespace == "aten" and not func.is_view and name not in _NO_KERNEL:
            inputs = _sizes([args, {key: value for key, value in kwargs.items() if key != "out"}])
            if moved_bytes := _moved_bytes(name, inputs, _sizes(result)):
                self.launches.append(Launch(operator=name, moved_bytes=moved_bytes, source=_source(name)))
        return result

    @contextmanager
    def counting_regions(self, runner: Runner) -> Iterator[None]:
        """Count the generated kernels of the regions that `runner` compiles inside the block."""
        self._runner = runner
        set_runner(self)
        with (
            mock.patch.object(
                compile_fx, "compile_fx", partial(compile_fx.compile_fx, inner_compile=self._compile)
            ),
            # Inductor counts bytes for the sizes at compilation, so each size needs its own graph.
            mock.patch.object(torch._dynamo, "maybe_mark_dynamic"),
            torch._functorch.config.patch(enable_autograd_cache=False),
            config.patch(cpu_backend="triton", fx_graph_cache=False),
        ):
            try:
                yield
            finally:
                set_runner(runner)

    def run(self, region: Region[Any], args: tuple[Any, ...], recompute: bool) -> Any:
        """Run a region outside this mode, under which it would run eagerly."""
        assert self._runner is not None
        self._region = region.name
        with _disable_current_modes():
            return self._runner.run(region, args, recompute)

    def _compile(
        self, graph: torch.fx.GraphModule, inputs: Sequence[Any], **options: Any
    ) -> Callable[..., Any]:
        source = f"region {self._region}" + (", backward" if options.get("is_backward") else "")
        # Inductor's passes change the graph in place, and add operators that it alone can run.
        original = torch.fx.GraphModule(graph, copy.deepcopy(graph.graph))
        launches = [replace(launch, source=source) for launch in _schedule(graph, inputs, options)]

        def run(args: list[Any]) -> Any:
            self.launches += launches
            with _disable_current_modes():
                return torch.fx.Interpreter(original).boxed_run(args)

        run._boxed_call = True  # type: ignore[attr-defined]
        return run


class _ScheduledError(Exception):
    """Ends a compilation before code generation, which needs a GPU."""


def _schedule(graph: torch.fx.GraphModule, inputs: Sequence[Any], options: dict[str, Any]) -> list[Launch]:
    """Return the kernels into which Inductor fuses `graph`."""
    launches: list[Launch] = []

    def record(nodes: list[BaseSchedulerNode]) -> list[BaseSchedulerNode]:
        sizes = ((node, node.get_read_write_buffers_sizes()) for node in nodes)
        launches.extend(Launch(operator=_operator(node), moved_bytes=size) for node, size in sizes if size)
        raise _ScheduledError

    with config.patch(_post_fusion_custom_pass=record):
        try:
            compile_fx.compile_fx_inner(graph, inputs, **options)
        except InductorError as error:
            if not isinstance(error.inner_exception, _ScheduledError):
                raise
    return launches


def _operator(node: BaseSchedulerNode) -> str:
    if not isinstance(node.node, ir.ExternKernel):
        return "fused"
    return str(node.node.op_overload).split(".")[1]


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
        return sum(inputs[1:] + outputs)
    if name in _GATHERS:
        return min(inputs[0], outputs[0]) + sum(inputs[1:] + outputs)
    if name in _SCATTERS:  # Only the indexed elements are written, and read first if the operator adds.
        return sum(inputs[1:]) + min(inputs[0], inputs[-1]) * (2 if "add" in name else 1)
    return sum(inputs + outputs)


def _source(operator: str) -> str:
    for frame, _ in traceback.walk_stack(sys._getframe()):
        path = Path(frame.f_code.co_filename)
        if path.is_relative_to(_PACKAGE):
            return f"{path.relative_to(_PACKAGE)}: {frame.f_code.co_qualname}"
    node = torch._C._current_autograd_node()
    return f"autograd: {operator}" + ("" if node is None else f" in {node.name()}")
