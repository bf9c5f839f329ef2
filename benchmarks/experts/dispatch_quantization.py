"""Measure the size, error and speed of each level of `experts.dispatch_quantization`.

Relative errors are measured on 4,096 Gaussian rows of 2,048 channels, on the same rows with 1 % of the channels
scaled by 20, and on the activations of a small model trained on the manual (top-8 of 64 experts, 32 of them
remote). Encoding and decoding times are single-thread medians, relative to copying the rows in bf16.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

from benchmarks.fleet import answer, command_line, say, table
from moe_fragment.codecs import VectorLayout
from moe_fragment.settings.dispatch_quantization import ROW_LEVELS
from moe_fragment.wire_formats.rows import RowFormat

CPU = torch.device("cpu")
ROWS, CHANNELS = 4096, 2048
WIDTH, EXPERTS, TOP_K = 512, 64, 8
"""Sizes of the small model whose activations are recorded."""
LENGTH, BATCH = 128, 8
COLUMNS = {
    "quantization": "{levels}",
    "data": "{kind}",
    "**bytes / bf16**": "**{share:.3f}**",
    "Gaussian": "{gaussian:.4f}",
    "outliers": "{outliers:.4f}",
    "recorded vectors": "{vectors:.4f}",
    "recorded gradients": "{gradients:.4f}",
    "encode / copy": "{encode_copies:.1f}",
    "decode / copy": "{decode_copies:.1f}",
}


def recorded(steps: int) -> dict[str, tuple[torch.Tensor, torch.Tensor]]:
    """Train a small model, and return the (activations, gradients) that its last layer sends in each wire format."""
    from moe_fragment import FragmentMoeConfig, FragmentMoeForCausalLM

    torch.manual_seed(0)
    config = FragmentMoeConfig(
        vocab_size=256,
        hidden_size=WIDTH,
        moe_intermediate_size=64,
        num_hidden_layers=2,
        num_attention_heads=8,
        num_key_value_heads=4,
        head_dim=32,
        num_experts=EXPERTS,
        num_experts_per_tok=TOP_K,
    )
    model = FragmentMoeForCausalLM(config).train()
    model.set_experts_implementation("grouped_mm")
    pages = sorted((Path(__file__).parents[2] / "docs").rglob("*.md"))
    text = torch.frombuffer(
        bytearray(b"".join(page.read_bytes() for page in pages)), dtype=torch.uint8
    ).long()
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    experts, seen = model.model.layers[-1].mlp.experts, dict[str, Any]()

    def record(_module: Any, arguments: tuple[torch.Tensor, ...], output: torch.Tensor) -> None:
        seen["arguments"] = [one.detach() for one in arguments]
        output.register_hook(lambda gradient: seen.update(gradient=gradient))

    experts.register_forward_hook(record)
    for step in range(steps):
        starts = torch.randint(len(text) - LENGTH, (BATCH, 1))
        tokens = text[starts + torch.arange(LENGTH)]
        loss = model(input_ids=tokens, labels=tokens).loss
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        if step % 25 == 0 or step + 1 == steps:
            say(f"rows: step {step + 1} of {steps}, loss {float(loss):.2f}")
    hidden, ids, weights = seen["arguments"]
    hidden.requires_grad_()
    answers = experts(hidden, ids, weights * (ids >= EXPERTS // 2))
    gradient = seen["gradient"]
    answers.backward(gradient)
    return {"copied": (hidden.detach(), gradient), "summed": (answers.detach(), hidden.grad)}


def timed(call: Callable[..., Any], *arguments: Any) -> tuple[Any, float]:
    """Call a function and return its result and duration in seconds."""
    start = time.perf_counter()
    result = call(*arguments)
    return result, time.perf_counter() - start


def error(form: RowFormat, rows: torch.Tensor) -> float:
    """Return the relative RMS quantization error of `rows` in a wire format."""
    layout = VectorLayout(form, rows.shape[1], rows.dtype)
    (arrived,) = layout.unpack(layout.start(rows).wait(), CPU)
    return float((arrived - rows).norm() / rows.norm())


def time_codec(form: RowFormat, rows: torch.Tensor, turns: int) -> dict[str, float]:
    """Time encoding and decoding relative to a copy. The first repetition is a warm-up."""
    layout, target, ratios = VectorLayout(form, rows.shape[1], rows.dtype), torch.empty_like(rows), []
    for _ in range(turns + 1):
        copy_s = timed(target.copy_, rows)[1]
        packed, encode_s = timed(lambda: layout.start(rows).wait())
        decode_s = timed(layout.unpack, packed, CPU)[1]
        ratios.append((encode_s / copy_s, decode_s / copy_s))
    encode, decode = map(statistics.median, zip(*ratios[1:], strict=True))
    return {"encode_copies": encode, "decode_copies": decode}


def main() -> None:
    parser = command_line(
        "rows",
        __doc__,
        """  data           copied: dispatched hidden vectors, and gradients of expert outputs;
                 summed: expert outputs, and gradients of hidden vectors
  bytes / bf16   size of a vector with its scales, relative to bf16
  recorded       errors on the small model's activations and gradients""",
    )
    parser.add_argument("--steps", type=int, default=200, help="training steps of the small model (200)")
    parser.add_argument("--turns", type=int, default=9, help="timed repetitions (9)")
    options = parser.parse_args()
    torch.set_num_threads(1)
    real = recorded(options.steps)
    generator = torch.Generator().manual_seed(0)
    gaussian = torch.randn(ROWS, CHANNELS, generator=generator)
    outliers = torch.where(torch.rand(CHANNELS, generator=generator) < 0.01, 20 * gaussian, gaussian)
    used: dict[tuple[str, RowFormat], list[str]] = {}
    for level, formats in ROW_LEVELS.items():
        for kind in real:
            used.setdefault((kind, getattr(formats, kind)), []).append(f"`{level}`")
    rows = [
        {
            "levels": ", ".join(levels),
            "kind": kind,
            "share": form.row_bytes(CHANNELS, 2) / (2 * CHANNELS),
            "gaussian": error(form, gaussian),
            "outliers": error(form, outliers),
            "vectors": error(form, real[kind][0]),
            "gradients": error(form, real[kind][1]),
            **time_codec(form, gaussian.bfloat16(), options.turns),
        }
        for (kind, form), levels in used.items()
        if form != RowFormat()
    ]
    answer("rows", {"steps": options.steps, "rows": rows}, table(COLUMNS, rows), as_json=options.json)


if __name__ == "__main__":
    main()
