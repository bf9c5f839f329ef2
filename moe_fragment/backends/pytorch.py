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

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from moe_fragment.backends.base import Backend
from moe_fragment.backends.buckets import run_in_buckets
from moe_fragment.backends.torch_optimizer import TorchOptimizerState, trainable_parameters
from moe_fragment.observe.step_time import Phase
from moe_fragment.sync.sharded_state import Gather, Shard, ShardedState


class PyTorchBackend(Backend):
    """Trains a model with data parallelism over the default process group, without DeepSpeed.

    `module` is the result of `FleetManager.fragment`, and `model` is that module or a wrapper around it.
    """

    def __init__(
        self, model: nn.Module, module: Any, optimizer: torch.optim.Optimizer, accumulation: int
    ) -> None:
        parameters = trainable_parameters(module, optimizer)
        width = dist.get_world_size() if dist.is_initialized() else 1
        super().__init__(module, module, next(iter(parameters.values())).device, accumulation, width)
        self._cleanup = ExitStack()
        wrappers = [inner for inner in model.modules() if isinstance(inner, DistributedDataParallel)]
        for ddp in wrappers:
            _check_ddp(ddp, width)
        if width > 1 and not wrappers:  # DDP has done this already
            run_in_buckets(partial(dist.broadcast, src=0), [*module.parameters(), *module.buffers()])
        self._state = PyTorchState(self, parameters, optimizer)
        self._cleanup.callback(self._state.release_optimizer)
        for ddp in wrappers:
            self._cleanup.enter_context(ddp.no_sync())
            ddp.require_forward_param_sync = False  # or the first forward would still broadcast buffers

    def backward(self, loss: torch.Tensor, *, last: bool) -> None:
        with self._state.collect_gradients():
            self._backpropagate(loss)
        if last and self.width > 1:
            with self.clock.phases.phase(Phase.REDUCE):
                self._state.reduce_gradients()

    def _backpropagate(self, loss: torch.Tensor) -> None:
        (loss / self.accumulation).backward()

    def sharded_state(self, gather: Gather, *, equal_copies: bool = False) -> ShardedState:
        return self._state

    def destroy(self) -> None:
        self._cleanup.close()


class PyTorchState(TorchOptimizerState):
    """Master weights, gradients and optimizer state for the plain PyTorch back end.

    Each parameter is owned by one rank and has its own flat buffer. That buffer is empty on all other ranks.
    """

    def __init__(
        self, backend: Backend, parameters: Mapping[str, nn.Parameter], optimizer: torch.optim.Optimizer
    ) -> None:
        super().__init__(backend, parameters, optimizer)
        self._rank = dist.get_rank() if backend.width > 1 else 0
        self._flats_by_rank = _assign_owners(self._parameters, backend.width)
        for flat, (name, parameter) in enumerate(parameters.items()):
            parameter.grad = None
            parameter.data = parameter.data.contiguous()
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
        self._replace_parameters(replacements)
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
        self._accumulate(flat, parameter.grad.to_dense().reshape(-1))
        parameter.grad = None

    def reduce_gradients(self) -> None:
        """Average each gradient onto its owning rank and free it elsewhere. Collective over the cluster."""
        for rank, flats in enumerate(self._flats_by_rank):
            run_in_buckets(partial(dist.reduce, dst=rank), [self._accumulator(flat) for flat in flats])
            for flat in flats:
                if rank == self._rank:
                    self._gradients[flat].div_(len(self._flats_by_rank))
                else:
                    del self._gradients[flat]

    def _accumulator(self, flat: int) -> torch.Tensor:
        if flat not in self._gradients:
            self._gradients[flat] = torch.zeros_like(self._parameters[flat], dtype=torch.float32).view(-1)
        return self._gradients[flat]

    def _update_model(self) -> None:
        for flat, master in self._owned.items():
            if master is not self._parameters[flat]:
                self._parameters[flat].detach().copy_(master.detach())
        if len(self._flats_by_rank) > 1:
            for rank, flats in enumerate(self._flats_by_rank):
                run_in_buckets(partial(dist.broadcast, src=rank), [self._parameters[flat] for flat in flats])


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
