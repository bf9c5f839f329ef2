"""Compare the chunked cross-entropy and fused AdamW with their plain versions, at two sizes ten times apart.

Times are CPU times relative to the plain version. Memory is the peak of torch's allocator over a forward and backward
pass of the LM head and the loss, including the gradients of the head's weight and input.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from itertools import accumulate
from typing import Any

import torch
import torch.nn.functional as F

from benchmarks import fleet
from moe_fragment.models.loss.chunked import ChunkedLogits, LogitTransform
from moe_fragment.optim.adamw import AdamW


def _whole(hidden: torch.Tensor, weight: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
    return F.cross_entropy(F.linear(hidden, weight).float(), labels, reduction="sum")


def _chunked(hidden: torch.Tensor, weight: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
    label, logsumexp = ChunkedLogits.apply(hidden, weight, None, labels, LogitTransform())
    return (logsumexp - label).sum()


def _torch(hidden: torch.Tensor, weight: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
    # The default chunk would have only a few tokens for a head this narrow.
    options = torch.nn.LinearCrossEntropyOptions(batch_chunk_size=len(hidden) // 16, chunking_method=None)
    return F.linear_cross_entropy(hidden, weight, labels, reduction="sum", options=options)


LOSSES = {"whole": _whole, "chunked": _chunked, "linear_cross_entropy": _torch}


def loss_inputs(tokens: int, width: int, vocabulary: int, dtype: torch.dtype) -> tuple[torch.Tensor, ...]:
    """Return random hidden states, an LM head's weight and labels."""
    torch.manual_seed(0)
    hidden, weight = torch.randn(tokens, width), torch.randn(vocabulary, width) / width**0.5
    labels = torch.randint(vocabulary, (tokens,))
    return hidden.to(dtype).requires_grad_(), weight.to(dtype).requires_grad_(), labels


def peak_tensor_bytes(work: Callable[[], object]) -> int:
    """Run `work`, and return the peak size of the CPU tensors that it allocated."""
    with torch.autograd.profiler.profile(profile_memory=True) as profile:
        work()
    events = [event for event in profile.kineto_results.events() if event.name() == "[memory]"]
    return max(accumulate(event.nbytes() for event in sorted(events, key=lambda event: event.start_ns())))


def _cpu_s(work: Callable[[], object]) -> float:
    started = time.process_time()
    work()
    return time.process_time() - started


def loss_rows(tokens: int, width: int, vocabulary: int, dtype: torch.dtype) -> list[dict[str, Any]]:
    """Measure each implementation of the loss on the same inputs."""
    inputs, logits, rows = loss_inputs(tokens, width, vocabulary, dtype), tokens * vocabulary, []
    for name in LOSSES:

        def work(name: str = name) -> None:
            torch.autograd.grad(LOSSES[name](*inputs), inputs[:2])

        peak = peak_tensor_bytes(work)  # also warms up
        rows.append({"loss": name, "logits": logits, "bytes": peak / logits, "cpu_s": _cpu_s(work)})
    return [{**row, "time": row["cpu_s"] / rows[0]["cpu_s"]} for row in rows]


def adamw_row(parameters: int) -> dict[str, Any]:
    """Measure a fused AdamW step relative to a chunked one."""
    weight = torch.ones(parameters)
    weight.grad = torch.ones(parameters)
    optimizer = AdamW([weight])
    optimizer.step()
    plain_s = min(_cpu_s(optimizer.step) for _ in range(2))
    optimizer.allow_fused(weight)
    return {"parameters": parameters, "time": min(_cpu_s(optimizer.step) for _ in range(2)) / plain_s}


def main() -> None:
    parser = fleet.command_line("kernels", __doc__)
    parser.add_argument("--tokens", type=int, default=1024, help="tokens in the smaller batch")
    parser.add_argument("--width", type=int, default=128, help="hidden size")
    parser.add_argument("--vocabulary", type=int, default=16384, help="vocabulary size")
    parser.add_argument(
        "--dtype", choices=["float32", "bfloat16"], default="float32", help="the head's dtype"
    )
    options = parser.parse_args()
    head = options.width, options.vocabulary, getattr(torch, options.dtype)
    losses = [row for factor in (1, 10) for row in loss_rows(factor * options.tokens, *head)]
    steps = [adamw_row(parameters) for parameters in (20_000_000, 200_000_000)]
    columns = {
        "loss": "{loss}",
        "logits": "{logits:,}",
        "bytes per logit": "{bytes:.2f}",
        "time": "{time:.2f}",
    }
    tables = (
        fleet.table(columns, losses),
        fleet.table({"parameters": "{parameters:,}", "time of fused AdamW": "{time:.2f}"}, steps),
    )
    fleet.answer("kernels", {"loss": losses, "adamw": steps}, "\n\n".join(tables), as_json=options.json)


if __name__ == "__main__":
    main()
