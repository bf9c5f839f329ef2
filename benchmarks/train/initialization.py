"""CPU time that one rank spends on a new model's random weights, compared with building it in transformers.

A resuming rank only builds the model without storage. On a fresh start, a ZeRO-3 rank also draws its share.
"""

from __future__ import annotations

import time
from typing import Any

import torch
from transformers import AutoConfig, AutoModelForCausalLM

from benchmarks import fleet
from moe_fragment.models.meta_init import DeferredInit, DeferredWeights

RANKS = 32
COLUMNS = {
    "parameters, M": "{millions:.0f}",
    "transformers, ns per parameter": "{eager_ns:.2f}",
    "resume": "{build_ns:.2f}",
    f"fresh start, 1 of {RANKS} ranks": "{share_ns:.2f}",
}


def measure(experts: int) -> dict[str, Any]:
    """Measure one Qwen3-30B-A3B layer with this many experts, and check the drawn share against transformers."""
    config = AutoConfig.for_model("qwen3_moe", num_hidden_layers=1, num_experts=experts, vocab_size=256)

    def build() -> Any:
        torch.manual_seed(0)
        return AutoModelForCausalLM.from_config(config, dtype=torch.float32)

    began_s = time.process_time()
    eager = build()
    eager_s = time.process_time()
    with DeferredInit() as deferred:
        model = build()
    built_s = time.process_time()
    weights = DeferredWeights(model, deferred)
    sizes = {name: tensor.numel() for name, tensor in model.named_parameters() if tensor.is_meta}
    shares = {
        name: weights.read_range(name, None, size - size // RANKS, size) for name, size in sizes.items()
    }
    drawn_s, count = time.process_time(), eager.num_parameters()
    for name, share in shares.items():
        assert torch.equal(share, eager.get_parameter(name).flatten()[-len(share) :]), name
    return {
        "millions": count / 1e6,
        "eager_ns": (eager_s - began_s) / count * 1e9,
        "build_ns": (built_s - eager_s) / count * 1e9,
        "share_ns": (drawn_s - eager_s) / count * 1e9,
    }


def main() -> None:
    options = fleet.command_line("initialization", __doc__).parse_args()
    measure(8)  # imports the model's code
    rows = [measure(experts) for experts in (11, 128)]
    fleet.answer("initialization", {"models": rows}, fleet.table(COLUMNS, rows), as_json=options.json)


if __name__ == "__main__":
    main()
