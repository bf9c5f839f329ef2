"""Syncs compute in bounded chunks on the accelerator that holds the weights."""

from __future__ import annotations

from collections import Counter
from typing import Any
from unittest import mock

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from moe_fragment.codecs import parse_codec
from moe_fragment.sync import GradientSync, OuterSGD, Policy, Rounds
from moe_fragment.sync.asynchronous.push import AsyncFragment, PendingPush
from moe_fragment.sync.asynchronous.syncer import Push, ServerState, Syncer
from moe_fragment.sync.outer_optimizer import OuterState
from moe_fragment.sync.sharded import payloads, vector
from moe_fragment.sync.sharded.codec import state_reader
from tests.codecs.test_chunks import gaussian
from tests.fabric.pair import fabrics
from tests.sync.copies import Copy, stored, synced

SIZE = 3000
CHUNK = 1024
WEIGHTS = [gaussian(SIZE, seed) for seed in (1, 2)]


class VectorArithmetic(TorchDispatchMode):
    """Records the sizes of the vectors in arithmetic operators, and rejects vectors in host memory."""

    def __init__(self) -> None:
        super().__init__()
        self.sizes: list[int] = []

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = func._schema.name.removeprefix("aten::")
        if name.rstrip("_") in ("add", "sub", "mul", "lerp", "dot", "aminmax"):
            for leaf in tree_leaves((args, kwargs)):
                if isinstance(leaf, torch.Tensor) and leaf.numel() > 100:
                    assert not leaf.is_cpu, f"{name} runs on the host"
                    self.sizes.append(leaf.numel())
        return func(*args, **(kwargs or {}))


def sync_twice(copy: Copy, spec: Any, device: torch.device) -> dict[str, torch.Tensor]:
    """Return the state after two outer steps, and the result of a gradient sum if there is a codec."""
    [fabric] = fabrics(1)
    copy.flat = copy.gradient = torch.ones(SIZE, device=device)
    rounds = Rounds(every=1, outer=OuterSGD(0.7, 0.9), mix=0.25, check_every=1)
    sync = synced(fabric, copy, rounds, codec=spec, error_feedback=0.9)
    for step in (1, 2):
        copy.flat.copy_(WEIGHTS[step - 1])
        assert [report.outcome for report in sync.after_step(step, 1)] == ["merged"]
    if spec is not None:
        codec = parse_codec(spec)
        codec.accelerator = device
        GradientSync(copy.vector(fabric, copy.sizes), codec=codec, error_feedback=0.9).reduce([copy.flat])
    return {"local": copy.flat.cpu(), "checksum": torch.tensor(sync.digest()), **stored(sync)}


def push_twice(copy: Copy, spec: Any, device: torch.device) -> dict[str, torch.Tensor]:
    """Run the arithmetic of two asynchronous outer steps in this thread."""
    [fabric] = fabrics(1)
    copy.flat = torch.ones(SIZE, device=device)
    rails = copy.vector(fabric, copy.sizes)
    masters = copy.masters()
    fragment = AsyncFragment(rails, masters, parse_codec(spec), 0.9, on_gateways=False, loads=Counter())
    served = ServerState([fragment.base], [OuterState()], [torch.zeros(2, dtype=torch.int64)])
    pieces = [[("embed", 0, 1000), ("b", 1000, SIZE - 1000)]]
    server = Syncer(served, pieces, Policy(OuterSGD(0.7, 0.9), quorum=2), {0: 0, 1: 0}, device=device)
    for step, weights in enumerate(WEIGHTS):
        copy.flat.copy_(weights)
        deltas = [torch.empty(SIZE), weights.flip(0)]
        captured, _ = fragment.capture(masters, deltas[0])
        if fragment.codec is not None:
            fragment.codec.encode_chunks(fabric.group, state_reader(deltas[0]), 0)
            deltas[1] = fragment.codec.decode_payload(fabric.group, fragment.codec.join(fabric.group)).flip(0)
            fragment.codec.finish(deltas[0], decode=True)
        for cluster, delta in enumerate(deltas):
            server.offer(Push(cluster, 0, step, 1 + cluster, 1, 1.0, step + 1, delta), 0.0)
        assert len(server.merge(0.0)) == 2
        fragment.adopt(server.answer(0), PendingPush(0, True, 1, 1, captured, None), masters)
    return {"local": copy.flat.cpu(), "final": fragment.averaged(WEIGHTS[0].clone(), 0.5)}


def check_chunks(rank, sync, spec):
    copy = Copy({"a": 1000, "b": SIZE - 1000})
    with (
        mock.patch.object(vector, "CHUNK_ELEMENTS", CHUNK),
        mock.patch.object(payloads, "SEGMENT_ELEMENTS", CHUNK),
    ):
        expected = sync(copy, spec, torch.device("cpu"))
        with VectorArithmetic() as arithmetic:
            actual = sync(copy, spec, torch.device(rank.place.device))
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)
    assert max(arithmetic.sizes) == CHUNK


@pytest.mark.slow
@pytest.mark.parametrize("sync", [sync_twice, push_twice])
@pytest.mark.parametrize("spec", [None, "fp4", "int8", [{"topk": {"k": 8, "block": 64}}, "bf16"]])
def test_chunks_are_processed_on_the_device(fleets, sync, spec):
    fleets(1, simulated=True).run(check_chunks, sync, spec)
