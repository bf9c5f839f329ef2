"""An accelerator that is not there, to see what a program asks of one: `python -m tests.experts.pretended`.

Its tensors keep their data in host memory and compute there, so that results can be compared. Whatever would make the
calling thread wait for a real accelerator's queue is counted by phase. Prints what an MoE layer of two clusters did,
and a trunk vector on its way out and back.
"""

from __future__ import annotations

import faulthandler
import json
import os
import sys
import threading
from collections import Counter
from types import SimpleNamespace
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only
from torch.utils.backend_registration import _DummyBackendModule, _setup_privateuseone_for_python_backend
from torch.utils.checkpoint import checkpoint

from moe_fragment.codecs import staging
from moe_fragment.experts.expert_parallel import ExpertParallel, ParallelPath
from moe_fragment.experts.interface import ATTRIBUTE
from moe_fragment.experts.token_dropping import Thrift
from moe_fragment.fabric import OK, Fabric
from moe_fragment.models.activation_checkpointing import _contexts
from moe_fragment.settings.dispatch_quantization import ROW_LEVELS
from moe_fragment.sync import rail_vector as vector
from moe_fragment.sync.canonical import CanonicalVector, FlatRun
from tests.experts.test_cross_cluster import fragments
from tests.fabric.pair import together
from tests.patience import patient

KIND = "pretended"
WAYS = (
    "plain",
    "recomputed",
    "rounded",
    "local",
    "thrifty",
    "thrifty, recomputed",
    "fetched",
    "fetched, recomputed",
    "spread",
)
FINDS_OUT = ("_local_scalar_dense", "nonzero", "masked_select", "bincount", "_unique2", "unique_dim")
"""Operators whose result, or its size, the host has to learn."""
waits: Counter[str] = Counter()
phase = "forward"
pinned: set[int] = set()


class There(torch.Tensor):
    """A tensor on it."""

    @staticmethod
    def __new__(cls, held: torch.Tensor) -> There:
        return torch.Tensor._make_wrapper_subclass(
            cls, held.shape, strides=held.stride(), dtype=held.dtype, device=torch.device(KIND, 0)
        )

    def __init__(self, held: torch.Tensor) -> None:
        self.held = held

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return run(func, args, kwargs or {})


class Backend(_DummyBackendModule):
    """What torch asks of one."""

    def get_amp_supported_dtype(self) -> list[torch.dtype]:
        """For checkpointing."""
        return [torch.bfloat16]


class Accelerator(TorchDispatchMode):
    """Makes the tensors that are asked for there."""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return run(func, args, kwargs or {})


def run(func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    """Compute it in host memory, and count what would have been waited for."""
    name = func._schema.name.removeprefix("aten::")
    there = any(isinstance(leaf, There) for leaf in tree_leaves((args, kwargs)))
    device = kwargs.get("device")
    if device is not None:
        kwargs = {**kwargs, "device": "cpu"}
    goes_there = there if device is None else torch.device(device).type == KIND
    by_mask = name in ("index", "index_put_") and any(
        getattr(one, "dtype", None) == torch.bool for one in args[1]
    )
    if there and (name in FINDS_OUT or by_mask):
        note(name)
    if name in ("copy_", "_to_copy"):
        source = args[1] if name == "copy_" else args[0]
        comes, goes = isinstance(source, There), isinstance(args[0], There) if name == "copy_" else goes_there
        if comes != goes:
            queued = kwargs.get("non_blocking") or (name == "copy_" and len(args) > 2 and args[2])
            host = source if goes else args[0]
            if not queued or host.untyped_storage().data_ptr() not in pinned:
                note("copy from the host" if goes else "copy to the host")
    own_args, own_kwargs = tree_map_only(There, lambda one: one.held, (args, kwargs))
    if name == "histc" and not own_args[0].is_floating_point():  # which the host cannot
        return There(func(own_args[0].float(), *own_args[1:], **own_kwargs).int())
    result = func(*own_args, **own_kwargs)
    if name.endswith("_") and not name.endswith("__"):  # in place; `__lshift__` is not
        return args[0]
    return tree_map_only(torch.Tensor, There, result) if goes_there else result


def note(what: str) -> None:
    """Threads of the fabric may wait."""
    if not threading.current_thread().name.startswith("fabric"):
        waits[f"{phase}: {what}"] += 1


def host_empty(shape: Any, dtype: torch.dtype, _device: torch.device) -> torch.Tensor:
    """Instead of pinned memory, which only real accelerators have."""
    found = torch.empty(shape, dtype=dtype)
    kept.append(found)
    pinned.add(found.untyped_storage().data_ptr())
    return found


kept: list[torch.Tensor] = []
"""So that no address is given out again."""


def wait(copy: Any, *, real: Any = staging.HostCopy.wait) -> torch.Tensor:
    """The host waits for the queue."""
    if copy._ready is not None:
        note("wait for a copy")
    return real(copy)


def layer(fabric: Fabric, model: Any, way: str, place: Any) -> list[torch.Tensor]:
    """Output and gradients of a router and its experts, with all tensors where `place` puts them."""
    global phase
    module = model.model.layers[0].mlp.experts
    path = getattr(module, ATTRIBUTE)
    path.local_only = way == "local"
    path.formats = ROW_LEVELS["deep" if way == "rounded" else "exact"]
    if way == "spread" and path.local_path is None:
        path.local_path = ParallelPath(ExpertParallel(0, [1]), path.placement.local, fabric.clock)
    names = [name for name, _ in module.named_parameters()]
    for name in names:
        held = getattr(module, name).detach()
        held = held.held if isinstance(held, There) else held
        setattr(module, name, torch.nn.Parameter(place(held)))
    generator = torch.Generator().manual_seed(fabric.cluster)
    hidden = place(torch.randn(9, 32, generator=generator)).requires_grad_()
    gate = place(torch.randn(8, 32, generator=generator)).requires_grad_()

    thrift = Thrift(2, fabric.cluster)
    thrift.ask_for([0.2, 0.2])

    def choose(scores: torch.Tensor) -> torch.Tensor:
        return scores.topk(2).indices

    def forward(hidden: torch.Tensor) -> torch.Tensor:
        scores = (hidden @ gate.t()).softmax(-1)
        ids = path.choose_worthy(thrift, choose, scores, scores) if "thrifty" in way else choose(scores)
        return module(hidden, ids, scores.gather(1, ids))

    if way.endswith("recomputed"):
        again = {"use_reentrant": False, "preserve_rng_state": False, "context_fn": _contexts}
        output = checkpoint(forward, hidden, **again)
    else:
        output = forward(hidden)
    phase = "backward"
    output.square().sum().backward()
    phase = "forward"
    return [output.detach(), hidden.grad, gate.grad, *(getattr(module, name).grad for name in names)]


def fetch(model: Any, way: str) -> None:
    """Have experts come to their tokens or not; a layer that does stays on its device."""
    alone = SimpleNamespace(rank=lambda: 0, size=lambda: 1)
    model.fragmented.fetch_experts((alone, alone))
    if "fetched" not in way:
        getattr(model.model.layers[0].mlp.experts, ATTRIBUTE).fetching = None


def trunk(fabric: Fabric, place: Any) -> list[torch.Tensor]:
    """A vector that goes to its gateway, and back into the buffers of an optimizer."""
    both = vector.RailVector(fabric, CanonicalVector({"one": 40, "other": 60}), [FlatRun(0, 100, 0, 20)])
    flats = [place(torch.arange(120.0))]
    interval = both.collect(flats)
    both.distribute(-interval, flats)
    return [place(interval), *flats]


def main() -> None:
    """Run the layer in each way, here and on the pretended accelerator; one process for each cluster."""
    _setup_privateuseone_for_python_backend(KIND, backend_module=Backend())
    clusters, models = fragments("qwen3", "scattered")
    together(clusters, lambda fabric: fabric.begin_step(0))
    reading, writing = os.pipe()
    own = 0 if os.fork() else 1
    faulthandler.dump_traceback_later(patient(30.0), exit=True)
    fabric, model = clusters[own], models[own]
    patches = [
        mock.patch.object(staging, "_QUEUING", (KIND,)),
        mock.patch.object(staging, "host_empty", host_empty),
        mock.patch.object(vector, "host_empty", host_empty),
        mock.patch.object(torch, "Event", mock.MagicMock()),
        # A cluster of one rank sends to itself; a dispatch mode gets in the way of the real one.
        mock.patch.object(dist, "all_to_all_single", lambda there, here, *_, **_options: there.copy_(here)),
        mock.patch.object(staging.HostCopy, "wait", wait),
        mock.patch.object(
            torch.Tensor, "is_pinned", lambda one, *_: one.untyped_storage().data_ptr() in pinned
        ),
    ]
    found: dict[str, Any] = {}
    for patch in patches:
        patch.start()
    expected = trunk(fabric, lambda held: held)
    with Accelerator():
        results = trunk(fabric, There)
    assert all(torch.equal(one.held, other) for one, other in zip(results, expected, strict=True))
    found["trunk"] = {"waits": dict(waits), "error": 0.0}
    for way in WAYS:
        fetch(model, way)
        expected = layer(fabric, model, way, lambda held: held)
        fetch(model, way)
        with Accelerator():
            layer(fabric, model, way, There)  # tables go there once
            waits.clear()
            results = layer(fabric, model, way, There)
        errors = [float((one.held - other).abs().max()) for one, other in zip(results, expected, strict=True)]
        found[way] = {"waits": dict(waits), "error": max(errors)}
    assert fabric.verdict(OK, []).outcome == OK
    if own:
        os.write(writing, json.dumps(found).encode())
        os._exit(0)
    os.close(writing)
    sys.stdout.write(json.dumps([found, json.loads(os.read(reading, 1 << 16))]))


if __name__ == "__main__":
    main()
