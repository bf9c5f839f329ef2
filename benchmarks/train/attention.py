"""Time attention over packed documents at two sizes ten times apart, per document and under a block-diagonal mask.

Times are the CPU times of one layer's forward and backward pass in fp32, including the search for the documents or the
construction of the mask. The larger row holds the documents of the smaller one ten times.
"""

from __future__ import annotations

import random
import statistics
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from benchmarks import fleet
from moe_fragment.models.attention.documents import Documents
from moe_fragment.models.attention.functional import document_attention
from moe_fragment.models.attention.scores import ScoreOptions

HEADS = 4
KEY_VALUE_HEADS = 2
HEAD_SIZE = 64
DOCUMENT_TOKENS = (32, 256)

Attention = Callable[[Sequence[Tensor], Tensor], Tensor]


def _per_document(
    inputs: Sequence[Tensor], positions: Tensor, sinks: Tensor | None = None, window: int | None = None
) -> Tensor:
    query, key, value = inputs
    documents = Documents.from_positions(positions.unsqueeze(0), query.device)
    return document_attention(query, key, value, sinks, documents, ScoreOptions(HEAD_SIZE**-0.5, window))


def _masked(inputs: Sequence[Tensor], positions: Tensor) -> Tensor:
    query, key, value = (tensor.transpose(0, 1).unsqueeze(0) for tensor in inputs)
    document = (positions == 0).cumsum(0)
    mask = (document.unsqueeze(1) == document).tril_()
    return F.scaled_dot_product_attention(query, key, value, mask, enable_gqa=True)


def packed_positions(tokens: int) -> Tensor:
    """Return the position ids of a row that is filled with documents of random lengths."""
    generator = random.Random(0)
    positions: list[int] = []
    while len(positions) < tokens:
        positions += range(generator.randint(*DOCUMENT_TOKENS))
    return torch.tensor(positions[:tokens])


def _cpu_ms(attention: Attention, positions: Tensor) -> float:
    heads = (HEADS, KEY_VALUE_HEADS, KEY_VALUE_HEADS)
    inputs = [torch.randn(len(positions), count, HEAD_SIZE, requires_grad=True) for count in heads]
    started = time.process_time()
    out = attention(inputs, positions)
    torch.autograd.grad(out, inputs, out.detach())
    return 1000 * (time.process_time() - started)


def measure(name: str, attention: Attention, positions: Tensor, repeats: int) -> dict[str, Any]:
    """Alternate between the two sizes, and return their median times."""
    _cpu_ms(attention, positions)
    times = [
        (_cpu_ms(attention, positions), _cpu_ms(attention, positions.repeat(10))) for _ in range(repeats)
    ]
    small_ms, large_ms = map(statistics.median, zip(*times, strict=True))
    return {"attention": name, "small_ms": small_ms, "large_ms": large_ms, "ratio": large_ms / small_ms}


def main() -> None:
    parser = fleet.command_line("attention", __doc__)
    parser.add_argument("--tokens", type=int, default=1024, help="tokens in the smaller row")
    options = parser.parse_args()
    positions = packed_positions(options.tokens)
    with_sinks = partial(_per_document, sinks=torch.zeros(HEADS), window=128)
    rows = [
        measure("per document", _per_document, positions, repeats=9),
        measure("per document, sinks and a window of 128", with_sinks, positions, repeats=9),
        measure("SDPA with a mask", _masked, positions, repeats=1),
    ]
    columns = {
        "attention": "{attention}",
        f"{options.tokens:,} tokens": "{small_ms:,.1f} ms",
        f"{10 * options.tokens:,} tokens": "{large_ms:,.0f} ms",
        "ratio": "{ratio:.1f}",
    }
    fleet.answer("attention", {"rows": rows}, fleet.table(columns, rows), as_json=options.json)


if __name__ == "__main__":
    main()
