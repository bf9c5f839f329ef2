"""Makes all ranks run the same number of forward passes, by giving idle ranks a placeholder token.

Why this cannot deadlock:

1. A rank takes part in one round before each of its passes, and in further rounds at the end of a block.
2. A round gathers what the cluster's ranks want, then what the clusters want. If any rank wants a pass, all run one.
3. The outermost block ends in the first round in which no rank of the fleet wants a pass.
4. A nested block, such as `generate`, ends once no rank of the cluster wants a pass. The script may then run its own
   collectives in the cluster. Other clusters do not see that round, and wait for the next one.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
import xxhash
from torch import nn

from moe_fragment.experts.tensor_parallel import TensorParallel
from moe_fragment.fabric import Fabric
from moe_fragment.fabric.collectives import as_bytes
from moe_fragment.runtime.inference.peers import AUTOCAST_DTYPES, NO_PASS, Pass, Peers
from moe_fragment.schema import ConfigError


@dataclass(frozen=True)
class _Request:
    """What one rank wants in a round."""

    wanted: Pass = NO_PASS
    inputs: str = ""
    """A hash of the input tensors, under tensor parallelism."""
    ends_nested_block: bool = False


class Lockstep:
    """Synchronizes the forward passes of one inference block.

    Args:
        entries: the modules on which a pass can start: the decoder, then each module around it.
    """

    def __init__(
        self,
        entries: Sequence[nn.Module],
        fabric: Fabric,
        peers: Peers,
        device: torch.device,
        tensor_parallel: TensorParallel | None,
    ) -> None:
        self._entries = entries
        self._fabric = fabric
        self._peers = peers
        self._device = device
        self._group_size = 1 if tensor_parallel is None else tensor_parallel.size
        self._running: nn.Module | None = None
        """The module on which the current pass started."""

    def install(self, cleanup: ExitStack) -> None:
        """Hook the model until `cleanup` closes. The hooks enclose those of ZeRO-3 and FSDP, which communicate."""
        for entry, module in enumerate(self._entries, start=1):
            before = partial(self._before_forward, entry)
            cleanup.enter_context(module.register_forward_pre_hook(before, prepend=True, with_kwargs=True))
            cleanup.enter_context(module.register_forward_hook(self._after_forward))

    def serve(self, *, nested: bool) -> None:
        """Take part in the passes of other ranks until the block may end."""
        while (wanted := self._agree(_Request(ends_nested_block=nested))) != NO_PASS:
            self._running = self._entries[: wanted.entry][-1]
            dtype = AUTOCAST_DTYPES[wanted.autocast]
            token = torch.zeros(1, 1, dtype=torch.int64, device=self._device)
            with (
                torch.no_grad(),
                nullcontext() if dtype is None else torch.autocast(self._device.type, dtype),
            ):
                self._running(input_ids=token, attention_mask=torch.ones_like(token), use_cache=False)

    def _before_forward(self, entry: int, module: nn.Module, args: Any, kwargs: dict[str, Any]) -> None:
        if self._running is not None:
            return
        kind = self._device.type
        dtype = torch.get_autocast_dtype(kind) if torch.is_autocast_enabled(kind) else None
        inputs = _hash_tensors([*args, *kwargs.values()]) if self._group_size > 1 else ""
        self._agree(_Request(Pass(entry, AUTOCAST_DTYPES.index(dtype)), inputs))
        self._running = module

    def _after_forward(self, module: nn.Module, _args: Any, _output: Any) -> None:
        if module is self._running:
            self._running = None
            if self._peers.error is not None:
                raise self._peers.error

    def _agree(self, request: _Request) -> Pass:
        """Return the pass that this rank must run now, or `NO_PASS` if its block has ended."""
        while True:
            requests: list[_Request] = self._fabric.cluster_gather(request)
            self._check_groups(requests)
            wanted = max(other.wanted for other in requests)
            if wanted != NO_PASS:
                self._peers.agree(wanted)
                return wanted
            if request.ends_nested_block:
                return NO_PASS
            if not any(other.ends_nested_block for other in requests):
                return self._peers.agree(NO_PASS)

    def _check_groups(self, requests: Sequence[_Request]) -> None:
        for rank, request in enumerate(requests):
            first = rank - rank % self._group_size
            if request.inputs != requests[first].inputs:
                raise ConfigError(
                    f"ranks {first} and {rank} form a tensor-parallel group, but run the model on different inputs; "
                    "choose prompts and batches by fleet.rank.replica, which is equal within a group"
                )


def _hash_tensors(values: Sequence[Any]) -> str:
    digest = xxhash.xxh3_64()
    for tensor in filter(torch.is_tensor, values):
        flat = torch.empty(tensor.shape, dtype=tensor.dtype).copy_(tensor)
        digest.update(repr(tensor.shape).encode())
        digest.update(as_bytes(flat).numpy().data)
    return digest.hexdigest()
