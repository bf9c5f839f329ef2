"""The plain PyTorch back end, which trains a module or a DDP wrapper with the user's optimizer.

As in `ZeroRedundancyOptimizer`, each parameter is owned by one rank. Gradients accumulate in fp32 and are reduced to
the owner after the last micro-batch. Only the owner keeps optimizer state and updates the parameter. The owner then
broadcasts the result, so replicas are bit-identical.

The optimizer updates fp32 parameters directly, and bf16 parameters through an fp32 master copy. A missing gradient is
treated as zero, because another cluster may have a gradient for the same parameter.

DDP's own synchronization is disabled with `no_sync`, for three reasons:

* DDP must know before a forward pass whether the micro-batch is the last of the step.
* DDP fails on unused parameters.
* DDP's buffer broadcast would overwrite each rank's router statistics.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from moe_fragment.backends.base import Backend
from moe_fragment.optim.state_layout import inspect_optimizer
from moe_fragment.sync.sharded_state import Gather, Shard, ShardedState

BUCKET_BYTES = 25 * 2**20
"""Small tensors are concatenated up to this size for one collective. The value is DDP's default."""


class PyTorchBackend(Backend):
    """Trains a model with data parallelism over the default process group, without DeepSpeed.

    `module` is the result of `FleetManager.fragment`, and `model` is that module or a wrapper around it.
    """

    def __init__(
        self, model: nn.Module, module: Any, optimizer: torch.optim.Optimizer, accumulation: int
    ) -> None:
        parameters = _trainable_parameters(module, optimizer)
        width = dist.get_world_size() if dist.is_initialized() else 1
        super().__init__(module, module, next(iter(parameters.values())).device, accumulation, width)
        self._cleanup = ExitStack()
        wrappers = [inner for inner in model.modules() if isinstance(inner, DistributedDataParallel)]
        for ddp in wrappers:
            _check_ddp(ddp, width)
        if width > 1 and not wrappers:  # DDP has done this already
            _run_in_buckets(partial(dist.broadcast, src=0), [*module.parameters(), *module.buffers()])
        self._state = PyTorchState(self, parameters, optimizer)
        self._cleanup.callback(self._state.release_optimizer)
        for ddp in wrappers:
            self._cleanup.enter_context(ddp.no_sync())
            ddp.require_forward_param_sync = False  # or the first forward would still broadcast buffers

    def backward(self, loss: torch.Tensor, *, last: bool) -> None:
        with self._state.collect_gradients():
            self._backpropagate(loss)
        if last and self.width > 1:
            self._state.reduce_gradients()

    def _backpropagate(self, loss: torch.Tensor) -> None:
        (loss / self.accumulation).backward()

    def sharded_state(self, gather: Gather, *, equal_copies: bool = False) -> ShardedState:
        return self._state

    def destroy(self) -> None:
        self._cleanup.close()


class PyTorchState(ShardedState):
    """Master weights, gradients and optimizer state for the plain PyTorch back end.

    Each parameter is owned by one rank and has its own flat buffer. That buffer is empty on all other ranks.
    """

    def __init__(
        self, backend: Backend, parameters: Mapping[str, nn.Parameter], optimizer: torch.optim.Optimizer
    ) -> None:
        super().__init__(backend)
        self.optimizer, layouts = inspect_optimizer(optimizer, backend.device)
        self.num_zero_flats = len(parameters)
        self._optimizer, self._parameters = optimizer, list(parameters.values())
        self._rank = dist.get_rank() if backend.width > 1 else 0
        self._flats_by_rank = _assign_owners(self._parameters, backend.width)
        self._gradients: dict[int, torch.Tensor] = {}
        layout_of = {
            parameter: layout
            for group, layout in zip(optimizer.param_groups, layouts, strict=True)
            for parameter in group["params"]
        }
        self._layouts = [layout_of[parameter] for parameter in self._parameters]
        self._owned: dict[int, torch.Tensor] = {}
        """The fp32 tensors that the optimizer updates on this rank, by buffer index."""
        self._masters = [torch.empty(0, device=backend.device)] * len(parameters)
        for flat, (name, parameter) in enumerate(parameters.items()):
            parameter.grad, parameter.data = None, parameter.data.contiguous()
            if flat in self._flats_by_rank[self._rank]:
                is_fp32 = parameter.dtype == torch.float32
                self._owned[flat] = parameter if is_fp32 else nn.Parameter(parameter.detach().float())
                self._masters[flat] = self._owned[flat].detach().view(-1)
            else:
                optimizer.state.pop(parameter, None)
            self.shards += self._register(
                Shard(name, 0, len(self._masters[flat]), flat, 0), parameter.numel()
            )
        self.canonical_sizes = dict(sorted(self.canonical_sizes.items()))
        self._substitute({self._parameters[flat]: master for flat, master in self._owned.items()})

    def release_optimizer(self) -> None:
        """Make the user's optimizer refer to the model's own parameters again.

        During training, the optimizer holds fp32 master copies in place of the model's bf16 parameters.
        """
        self._substitute({master: self._parameters[flat] for flat, master in self._owned.items()})

    def _substitute(self, replacements: Mapping[torch.Tensor, torch.Tensor]) -> None:
        for group in self._optimizer.param_groups:
            group["params"] = [replacements.get(parameter, parameter) for parameter in group["params"]]
        for old, new in replacements.items():
            if state := self._optimizer.state.pop(old, None):
                self._optimizer.state[new] = {
                    key: value.to(new) if key != "step" and torch.is_tensor(value) else value
                    for key, value in state.items()
                }

    def collect_gradients(self) -> ExitStack:
        """Return a context in which each new `.grad` is moved into the parameter's fp32 accumulator."""
        hooks = ExitStack()
        for flat, parameter in enumerate(self._parameters):
            hooks.enter_context(parameter.register_post_accumulate_grad_hook(partial(self._collect, flat)))
        return hooks

    def _collect(self, flat: int, parameter: torch.Tensor) -> None:
        if parameter.grad is None:
            return
        gradient, parameter.grad = parameter.grad.to_dense().reshape(-1), None
        if flat in self._gradients:
            self._gradients[flat].add_(gradient)
        else:
            self._gradients[flat] = gradient.float()

    def reduce_gradients(self) -> None:
        """Average each gradient onto its owning rank and free it elsewhere. Collective over the cluster."""
        for rank, flats in enumerate(self._flats_by_rank):
            _run_in_buckets(partial(dist.reduce, dst=rank), [self._accumulator(flat) for flat in flats])
            for flat in flats:
                if rank == self._rank:
                    self._gradients[flat].div_(len(self._flats_by_rank))
                else:
                    del self._gradients[flat]

    def _accumulator(self, flat: int) -> torch.Tensor:
        if flat not in self._gradients:
            self._gradients[flat] = torch.zeros_like(self._parameters[flat], dtype=torch.float32).view(-1)
        return self._gradients[flat]

    def gradient(self, flat: int) -> torch.Tensor:
        return self._accumulator(flat) if flat in self._owned else self._masters[flat]

    def set_gradients(self, flats: list[torch.Tensor]) -> None:
        self._gradients = dict(enumerate(flats))

    def step(self) -> None:
        self.before_step()
        for flat, master in self._owned.items():
            master.grad = self.gradient(flat).view_as(master)
        self._optimizer.step()  # skips the parameters of other ranks, which have no gradient
        # DeepSpeed's FusedAdam counts steps in a group's last parameter only, which changes with the number of ranks.
        counting = [state for state in self._optimizer.state.values() if isinstance(state.get("step"), int)]
        steps = max((state["step"] for state in counting), default=0)
        for state in counting:
            state["step"] = steps
        self.discard_step()
        self._update_replicas()

    def discard_step(self) -> None:
        self._gradients = {}
        for parameter in (*self._parameters, *self._owned.values()):
            parameter.grad = None

    def masters(self) -> list[torch.Tensor]:
        return list(self._masters)

    def publish_masters(self) -> None:
        self.after_publish()
        self._update_replicas()

    def _update_replicas(self) -> None:
        for flat, master in self._owned.items():
            if master is not self._parameters[flat]:
                self._parameters[flat].detach().copy_(master.detach())
        if len(self._flats_by_rank) > 1:
            for rank, flats in enumerate(self._flats_by_rank):
                _run_in_buckets(partial(dist.broadcast, src=rank), [self._parameters[flat] for flat in flats])

    @property
    def learning_rate(self) -> float:
        return float(self._optimizer.param_groups[0]["lr"])

    def set_learning_rate(self, rate: float) -> None:
        for group in self._optimizer.param_groups:
            group["lr"] = rate

    def moment_kinds(self, flat: int) -> tuple[str, ...]:
        return tuple(self._layouts[flat].keys)

    def moments(self, flat: int) -> Mapping[str, torch.Tensor]:
        state = self._optimizer.state.get(self._owned[flat], {}) if flat in self._owned else {}
        return self._layouts[flat].to_moments(state)

    def set_moments(self, flat: int, moments: Mapping[str, torch.Tensor]) -> None:
        if (master := self._owned.get(flat)) is not None:
            self._optimizer.state[master] = self._layouts[flat].to_state(moments, master)


def _trainable_parameters(module: nn.Module, optimizer: torch.optim.Optimizer) -> dict[str, nn.Parameter]:
    """Return the trainable parameters by name, after checking that the optimizer holds exactly these."""
    trainable = {name: parameter for name, parameter in module.named_parameters() if parameter.requires_grad}
    optimized = {parameter for group in optimizer.param_groups for parameter in group["params"]}
    for name, parameter in trainable.items():
        if parameter not in optimized:
            raise ValueError(
                f"{name} is trainable but not in the optimizer. Build the optimizer after fleet.fragment(model), "
                f"and freeze the parameters that it should not update."
            )
        if parameter.dtype not in (torch.float32, torch.bfloat16):
            raise ValueError(f"{name} has the unsupported dtype {parameter.dtype}. Use float32 or bfloat16.")
    if extra := [parameter for parameter in optimized - {*trainable.values()} if parameter.requires_grad]:
        raise ValueError(
            f"The optimizer holds {len(extra)} parameter(s) outside the model, which would not be synchronized. "
            f"Register them in the model that you pass to fleet.fragment()."
        )
    if len(devices := sorted({str(parameter.device) for parameter in trainable.values()})) > 1:
        raise ValueError(f"The model is spread over {', '.join(devices)}. Use one device per process.")
    return trainable


def _check_ddp(ddp: DistributedDataParallel, width: int) -> None:
    options = {
        "static_graph": ddp.static_graph,
        "mixed_precision": ddp.mixed_precision,
        "delay_all_reduce_named_params": ddp._delay_all_reduce_params,
        "register_comm_hook": ddp._comm_hooks,
        "process_group": ddp.process_group.size() != width,
    }
    if used := [name for name, value in options.items() if value]:
        raise ValueError(
            f"DistributedDataParallel's {used[0]} is not supported, because moe_fragment reduces the gradients over "
            f"the cluster itself. Remove {used[0]}."
        )


def _assign_owners(parameters: Sequence[torch.Tensor], ranks: int) -> list[list[int]]:
    """Divide the parameters among the ranks, and return a list of parameter indices for each rank.

    Parameters are assigned from largest to smallest. Each goes to the rank that has the fewest elements so far.
    """
    owned: list[list[int]] = [[] for _ in range(ranks)]
    loads = [0] * ranks
    for index in sorted(range(len(parameters)), key=lambda index: -parameters[index].numel()):
        rank = loads.index(min(loads))
        owned[rank].append(index)
        loads[rank] += parameters[index].numel()
    return owned


@torch.no_grad()
def _run_in_buckets(collective: Callable[[torch.Tensor], object], tensors: Sequence[torch.Tensor]) -> None:
    """Apply an in-place collective to every tensor, concatenating small tensors into one call."""
    for bucket in _buckets(tensors):
        if len(bucket) == 1 and bucket[0].is_contiguous():
            collective(bucket[0].detach())
            continue
        packed = torch.cat([tensor.reshape(-1) for tensor in bucket])
        collective(packed)
        for tensor, part in zip(bucket, packed.split([tensor.numel() for tensor in bucket]), strict=True):
            tensor.copy_(part.view_as(tensor))


def _buckets(tensors: Sequence[torch.Tensor]) -> Iterator[list[torch.Tensor]]:
    bucket: list[torch.Tensor] = []
    size_bytes = 0
    for tensor in sorted(tensors, key=lambda tensor: str(tensor.dtype)):
        if bucket and (tensor.dtype != bucket[0].dtype or size_bytes + tensor.nbytes > BUCKET_BYTES):
            yield bucket
            bucket, size_bytes = [], 0
        bucket.append(tensor)
        size_bytes += tensor.nbytes
    if bucket:
        yield bucket
