"""Compare the CPU time of frozen experts in each quantized format with that of experts stored in bf16.

One MoE layer with the shapes of granite-3.1-1b-a400m runs forward and backward in fp32. Attention, adapters and the
optimizer are left out, so a whole training step slows down less.
"""

from __future__ import annotations

import statistics
import time
from dataclasses import replace
from typing import Any

import torch
from transformers.models.qwen3_moe.modeling_qwen3_moe import Qwen3MoeConfig, Qwen3MoeExperts

from benchmarks import fleet
from moe_fragment.codecs.scaled_weights import unpack_scaled
from moe_fragment.codecs.weight_quantization import quantize
from moe_fragment.experts.kernels import run_experts
from moe_fragment.experts.quantized_weight import QuantizedWeight
from moe_fragment.settings.replica_formats import BLOCK_FORMATS
from moe_fragment.wire_formats.blocks import MXFP4, BlockFormat, ScaledFormat, WeightFormat

FORMATS: dict[str, WeightFormat] = {
    **BLOCK_FORMATS,
    "MXFP4": replace(MXFP4, is_transposed=True),
    "FP8": ScaledFormat("e4m3", (128, 128), "float32"),
    "compressed-tensors INT4": ScaledFormat("int4", (1, 32), "bfloat16"),
}
CONFIG = Qwen3MoeConfig(hidden_size=1024, moe_intermediate_size=512, num_experts=32, num_experts_per_tok=8)


def random_weight(layout: WeightFormat, count: int, shape: torch.Size) -> QuantizedWeight:
    """Return `count` random matrices with weights of a realistic size."""
    if isinstance(layout, BlockFormat):
        payloads = torch.stack([quantize(0.02 * torch.randn(shape), layout) for _ in range(count)])
        return QuantizedWeight(payloads, layout, shape)
    payloads = torch.randint(256, (count, layout.payload_bytes(shape.numel())), dtype=torch.uint8)
    global_scales, scales, zero_points, codes = unpack_scaled(payloads, layout, shape)
    if global_scales is not None:
        global_scales.uniform_(0.5, 2.0)
    scales.copy_(torch.empty(scales.shape).uniform_(0.002, 0.01))
    if zero_points is not None:
        zero_points.random_(-8, 8)
    if layout.bits == 8:
        codes &= 0b1011_1111  # finite, and below 2
    return QuantizedWeight(payloads, layout, shape)


def build_layer(layout: WeightFormat | None) -> Any:
    """Return an experts module with frozen weights in `layout`, or in bf16."""
    with torch.device("meta"):
        module = Qwen3MoeExperts(CONFIG)
    for name, meta in module.named_parameters():
        if layout is None:
            vars(module)[name] = torch.empty(meta.shape).normal_(std=0.02).bfloat16()
        else:
            vars(module)[name] = random_weight(layout, len(meta), meta.shape[1:])
    return module


def relative_times(layers: dict[str, Any], tokens: int, repeats: int) -> dict[str, float]:
    """Return the median ratio of each layer's CPU time to that of the layer `bf16`."""
    hidden = torch.randn(tokens, CONFIG.hidden_size, requires_grad=True)
    weights, selected = torch.rand(tokens, CONFIG.num_experts).topk(CONFIG.num_experts_per_tok)

    def measure_s(module: Any) -> float:
        start_s = time.process_time()
        run_experts(module, hidden, selected, weights).sum().backward()
        return time.process_time() - start_s

    rounds = [{name: measure_s(module) for name, module in layers.items()} for _ in range(repeats)]
    return {name: statistics.median(times[name] / times["bf16"] for times in rounds) for name in FORMATS}


def main() -> None:
    parser = fleet.command_line(
        "quantized_weights", __doc__, "  each format   CPU time relative to bf16 storage"
    )
    parser.add_argument("--tokens", type=int, nargs="+", default=[512, 2048], help="per micro-batch")
    parser.add_argument("--repeats", type=int, default=5, help="measurements per format and size")
    options = parser.parse_args()
    torch.manual_seed(0)
    layers = {name: build_layer(FORMATS.get(name)) for name in ("bf16", *FORMATS)}
    rows = [
        {"tokens": tokens, **relative_times(layers, tokens, options.repeats)} for tokens in options.tokens
    ]
    lines = [f"| tokens | {' | '.join(FORMATS)} |", "|---" * (1 + len(FORMATS)) + "|"]
    for row in rows:
        ratios = " | ".join(f"{row[name]:.2f}" for name in FORMATS)
        lines.append(f"| {row['tokens']} | {ratios} |")
    fleet.answer("quantized_weights", {"rows": rows}, "\n".join(lines), as_json=options.json)


if __name__ == "__main__":
    main()
