"""A fake accelerator that counts host-device synchronizations: `python -m tests.experts.fake_accelerator`.

Its tensors compute in host memory, so results can be compared. The script prints the synchronizations by phase, for
an MoE layer on two clusters and for a round trip of a trunk vector.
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
from moe_fragment.experts.token_dropping import TokenDropper
from moe_fragment.fabric import OK, Fabric
from moe_fragment.models.activation_checkpointing import _contexts
from moe_fragment.settings.dispatch_quantization import ROW_LEVELS
from moe_fragment.sync.canonical import CanonicalVector, FlatRun
from moe_fragment.sync.sharded import rail_vector as vector
from moe_fragment.sync.sharded import redistribution
from tests.experts.test_cross_cluster import fragments
from tests.fabric.pair import together
from tests.patience import scale_timeout

KIND = "fakedevice"
MODES = (
    "plain",
    "recomputed",
    "rounded",
    "local",
    "rerouted",
    "rerouted, recomputed",
    "fetched",
    "fetched, recomputed",
    "spread",
)
SYNCHRONIZING = ("_local_scalar_dense", "nonzero", "masked_select", "bincount", "_unique2", "unique_dim")
"""Operators that synchronize because the host needs their result or its size."""
waits: Counter[str] = Counter()
phase = "forward"
pinned: set[int] = set()


class DeviceTensor(torch.Tensor):
    """A tensor on the fake accelerator."""

    @staticmethod
    def __new__(cls, held: torch.Tensor) -> DeviceTensor:
        return torch.Tensor._make_wrapper_subclass(
            cls, held.shape, strides=held.stride(), dtype=held.dtype, device=torch.device(KIND, 0)
        )

    def __init__(self, held: torch.Tensor) -> None:
        self.held = held

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return run(func, args, kwargs or {})


class Backend(_DummyBackendModule):
    """The backend module that torch requires of an accelerator."""

    def get_amp_supported_dtype(self) -> list[torch.dtype]:
        """Return the autocast dtypes, which activation checkpointing queries."""
        return [torch.bfloat16]


class Accelerator(TorchDispatchMode):
    """Intercepts factory functions that create tensors on the fake accelerator."""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return run(func, args, kwargs or {})


def run(func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    """Run an operator in host memory, and count it if it would synchronize."""
    name = func._schema.name.removeprefix("aten::")
    on_device = any(isinstance(leaf, DeviceTensor) for leaf in tree_leaves((args, kwargs)))
    device = kwargs.get("device")
    if device is not None:
        kwargs = {**kwargs, "device": "cpu"}
    to_device = on_device if device is None else torch.device(device).type == KIND
    by_mask = name in ("index", "index_put_") and any(
        getattr(one, "dtype", None) == torch.bool for one in args[1]
    )
    if on_device and (name in SYNCHRONIZING or by_mask):
        count_sync(name)
    if name in ("copy_", "_to_copy"):
        source = args[1] if name == "copy_" else args[0]
        comes, goes = (
            isinstance(source, DeviceTensor),
            isinstance(args[0], DeviceTensor) if name == "copy_" else to_device,
        )
        if comes != goes:
            queued = kwargs.get("non_blocking") or (name == "copy_" and len(args) > 2 and args[2])
            host = source if goes else args[0]
            if not queued or host.untyped_storage().data_ptr() not in pinned:
                count_sync("copy from the host" if goes else "copy to the host")
    own_args, own_kwargs = tree_map_only(DeviceTensor, lambda one: one.held, (args, kwargs))
    if name == "histc" and not own_args[0].is_floating_point():  # The CPU kernel has no integer support.
        return DeviceTensor(func(own_args[0].float(), *own_args[1:], **own_kwargs).int())
    result = func(*own_args, **own_kwargs)
    if name.endswith("_") and not name.endswith("__"):  # in place; `__lshift__` is not
        return None if name.startswith("_foreach_") else args[0]
    return tree_map_only(torch.Tensor, DeviceTensor, result) if to_device else result


def count_sync(what: str) -> None:
    """Count a synchronization, unless it happens in one of the fabric's threads."""
    if not threading.current_thread().name.startswith("fabric"):
        waits[f"{phase}: {what}"] += 1


def host_empty(shape: Any, dtype: torch.dtype, _device: torch.device) -> torch.Tensor:
    """Allocate host memory that counts as pinned."""
    result = torch.empty(shape, dtype=dtype)
    kept.append(result)
    pinned.add(result.untyped_storage().data_ptr())
    return result


kept: list[torch.Tensor] = []
"""Keeps pinned tensors alive, so that their addresses are not reused."""


def wait(copy: Any, *, real: Any = staging.HostCopy.wait) -> torch.Tensor:
    """Count the wait for an asynchronous copy."""
    if copy._ready is not None:
        count_sync("wait for a copy")
    return real(copy)


def layer(fabric: Fabric, model: Any, mode: str, place: Any) -> list[torch.Tensor]:
    """Return the output and gradients of a router and its experts, with all tensors where `place` puts them."""
    global phase
    module = model.model.layers[0].mlp.experts
    path = getattr(module, ATTRIBUTE)
    path.local_only = mode == "local"
    path.formats = ROW_LEVELS["deep" if mode == "rounded" else "exact"]
    if mode == "spread" and path.local_path is None:
        path.local_path = ParallelPath(ExpertParallel(0, [1]), path.placement.local, fabric.clock)
    names = [name for name, _ in module.named_parameters()]
    for name in names:
        held = getattr(module, name).detach()
        held = held.held if isinstance(held, DeviceTensor) else held
        setattr(module, name, torch.nn.Parameter(place(held)))
    generator = torch.Generator().manual_seed(fabric.cluster)
    hidden = place(torch.randn(9, 32, generator=generator)).requires_grad_()
    gate = place(torch.randn(8, 32, generator=generator)).requires_grad_()

    dropper = TokenDropper(2, fabric.cluster)
    dropper.set_thresholds([0.2, 0.2])

    def choose(scores: torch.Tensor) -> torch.Tensor:
        return scores.topk(2).indices

    def forward(hidden: torch.Tensor) -> torch.Tensor:
        scores = (hidden @ gate.t()).softmax(-1)
        ids = (
            path.reroute_low_value(dropper, choose, scores, scores) if "rerouted" in mode else choose(scores)
        )
        return module(hidden, ids, scores.gather(1, ids))

    if mode.endswith("recomputed"):
        again = {"use_reentrant": False, "preserve_rng_state": False, "context_fn": _contexts}
        output = checkpoint(forward, hidden, **again)
    else:
        output = forward(hidden)
    phase = "backward"
    output.square().sum().backward()
    phase = "forward"
    return [output.detach(), hidden.grad, gate.grad, *(getattr(module, name).grad for name in names)]


def fetch(model: Any, mode: str) -> None:
    """Enable or disable weight gathering anew, because its plan is cached for one device."""
    alone = SimpleNamespace(rank=lambda: 0, size=lambda: 1)
    model.fragmented.enable_weight_gather((alone, alone))
    if "fetched" not in mode:
        getattr(model.model.layers[0].mlp.experts, ATTRIBUTE).weight_gather = None


def trunk(fabric: Fabric, place: Any) -> list[torch.Tensor]:
    """Send a trunk vector to its gateway and back into the optimizer's buffers."""
    both = vector.RailVector(fabric, CanonicalVector({"one": 40, "other": 60}), [FlatRun(0, 100, 0, 20)])
    flats = [place(torch.arange(120.0))]
    interval = both.collect(flats)
    both.distribute(-interval, flats)
    return [place(interval), *flats]


def main() -> None:
    """Run the layer in each mode on the CPU and on the fake accelerator, with one process per cluster."""
    _setup_privateuseone_for_python_backend(KIND, backend_module=Backend())
    clusters, models = fragments("qwen3", "scattered")
    together(clusters, lambda fabric: fabric.begin_step(0))
    reading, writing = os.pipe()
    own = 0 if os.fork() else 1
    faulthandler.dump_traceback_later(scale_timeout(30.0), exit=True)
    fabric, model = clusters[own], models[own]
    patches = [
        mock.patch.object(staging, "host_empty", host_empty),
        mock.patch.object(redistribution, "host_empty", host_empty),
        mock.patch.object(torch, "Event", mock.MagicMock()),
        # A cluster of one rank sends to itself; a dispatch mode gets in the way of the real one.
        mock.patch.object(
            dist, "all_to_all_single", lambda on_device, here, *_, **_options: on_device.copy_(here)
        ),
        mock.patch.object(staging.HostCopy, "wait", wait),
        mock.patch.object(
            torch.Tensor, "is_pinned", lambda one, *_: one.untyped_storage().data_ptr() in pinned
        ),
    ]
    result: dict[str, Any] = {}
    for patch in patches:
        patch.start()
    expected = trunk(fabric, lambda held: held)
    with Accelerator():
        results = trunk(fabric, DeviceTensor)
    assert all(torch.equal(one.held, other) for one, other in zip(results, expected, strict=True))
    result["trunk"] = {"waits": dict(waits), "error": 0.0}
    for mode in MODES:
        fetch(model, mode)
        expected = layer(fabric, model, mode, lambda held: held)
        fetch(model, mode)
        with Accelerator():
            layer(fabric, model, mode, DeviceTensor)  # Warm-up, which copies the lookup tables.
            waits.clear()
            results = layer(fabric, model, mode, DeviceTensor)
        errors = [float((one.held - other).abs().max()) for one, other in zip(results, expected, strict=True)]
        result[mode] = {"waits": dict(waits), "error": max(errors)}
    assert fabric.vote(OK, []).outcome == OK
    if own:
        os.write(writing, json.dumps(result).encode())
        os._exit(0)
    os.close(writing)
    sys.stdout.write(json.dumps([result, json.loads(os.read(reading, 1 << 16))]))


if __name__ == "__main__":
    main()
