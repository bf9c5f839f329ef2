"""The host only moves the bytes of a compressed gradient. All arithmetic runs on the accelerator."""

from __future__ import annotations

from typing import Any
from unittest import mock

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from moe_fragment.codecs import parse_codec
from moe_fragment.fabric.main_rail import MainRail
from moe_fragment.sync import GradientSync
from tests.codecs.test_chunks import gaussian
from tests.fabric.pair import fabrics, together
from tests.sync.copies import Copy

SIZE = 3000
MOVES = {"copy_", "_foreach_copy_", "_to_copy", "cat", "_pin_memory", "is_pinned", "empty_like"}


class HostArithmetic(TorchDispatchMode):
    """Adds to `found` the operators of this thread that compute with, or convert, a vector in host memory."""

    def __init__(self, found: set[str]) -> None:
        super().__init__()
        self.found = found

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        name = func._schema.name.removeprefix("aten::")
        inputs = [leaf for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, torch.Tensor)]
        if any(tensor.is_cpu and tensor.numel() > 100 for tensor in inputs) and not func.is_view:
            dtypes = {leaf.dtype for leaf in tree_leaves((inputs, result)) if isinstance(leaf, torch.Tensor)}
            if name not in MOVES or len(dtypes) > 1:
                self.found.add(name)
        return result


def sum_twice(clusters: int, spec: Any, options: dict, device: torch.device) -> tuple[list, set[str]]:
    """Return each cluster's second sum, and the arithmetic on the host in the training and transfer threads."""
    found: set[str] = set()
    run_collective = MainRail.run_collective

    def watched_collective(*arguments):
        with HostArithmetic(found):
            return run_collective(*arguments)

    def run(fabric):
        copy = Copy({"a": 1000, "b": SIZE - 1000})
        codec = parse_codec(spec)
        codec.accelerator = device
        sync = GradientSync(copy.vector(fabric, copy.sizes), codec=codec, **options)
        for step in range(2):
            gradient = gaussian(SIZE, 10 * step + fabric.cluster).to(device)
            fabric.begin_step(step)
            with HostArithmetic(found):
                sync.reduce([gradient])
                sync.finish_step(True)
        return gradient.cpu()

    with mock.patch.object(MainRail, "run_collective", watched_collective):
        return together(fabrics(clusters), run), found


def check_sum(rank, clusters, spec, options):
    expected, on_cpu = sum_twice(clusters, spec, options, torch.device("cpu"))
    assert "add" in on_cpu
    actual, on_host = sum_twice(clusters, spec, options, torch.device(rank.place.device))
    assert not on_host, on_host
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("clusters", "spec", "options"),
    [
        (2, "bf16", {}),
        (3, "bf16", {}),
        (3, "int8", {}),
        (4, "int8", {"requantize": True}),
        (3, "int4", {"requantize": True, "error_feedback": 1.0}),
    ],
    ids=str,
)
def test_no_arithmetic_runs_on_the_host(fleets, clusters, spec, options):
    fleets(1, simulated=True).run(check_sum, clusters, spec, options)
