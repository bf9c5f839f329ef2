"""Compare the throughput of latent experts in few layers with that of plain dispatch, DeepSpeed and replication.

Two clusters of one rank train models of equal size over a really delayed link (needs root). The link is scaled from two
sites of 64 H100s at 100 Gbit/s that train Qwen3-30B-A3B: there, as here, plain dispatch in int8 transfers for ten times
as long as it computes. The round trip stays at 30 ms.

The methods alternate step by step, with uniform routing. No trunk sync falls into these steps, which favours
replication, whose syncs are the largest. DeepSpeed has neither local steps nor quantized dispatch.
"""

from __future__ import annotations

import itertools
import statistics
from dataclasses import replace
from typing import Any

from benchmarks import fleet
from benchmarks.experts.slow_links import build_expert_parallel
from benchmarks.fleet import Wiring, say
from benchmarks.planning.dispatch_bytes import dispatch_bytes
from benchmarks.planning.predicted_runs import NEVER, balance
from benchmarks.relay import Hop, network
from benchmarks.train.throughput import VOCABULARY, Case, build_fragmented, turn_fragmented, turn_plain
from moe_fragment.planning.design.architecture import Design

TRANSFER_PER_COMPUTE = 10.0
RTT_S = 0.03
STEP_TIMEOUT_S = 3600.0
PLAIN = Design(hidden_size=256, num_layers=12, vocab_size=VOCABULARY, expansion=3)
LATENT = replace(PLAIN, sparse_step=6, latent_size=64)
CASE = Case(sizes=(1, 1), stage=1, hidden=256, experts=0, top_k=0, sequences=8)
DEEPSPEED = "DeepSpeed expert parallelism"
REPLICATED = "replicated"
FEW = "few latent layers"
_DISPATCH = {"rows": "half", "interleave": 2}
METHODS: dict[str, tuple[Design, dict[str, Any]]] = {
    REPLICATED: (PLAIN, {"replicated": True}),
    FEW: (LATENT, _DISPATCH),
    "plain dispatch": (PLAIN, _DISPATCH),
    DEEPSPEED: (PLAIN, {}),
}
COLUMNS = {
    "method": "{method}",
    "tokens/s": "{tokens_per_s:,.0f}",
    "waiting": "{waiting}",
    "kB per token": "{kilobytes}",
    "speed of few latent layers": "{speedup:.2f}",
}


def build(rank: fleet.Rank, method: str) -> None:
    """Set up one method on this rank."""
    import torch
    from transformers import AutoConfig, AutoModelForCausalLM

    design, options = METHODS[method]
    torch.manual_seed(0)
    fields = design.config | {"vocab_size": VOCABULARY, "max_position_embeddings": CASE.sequence}
    if (
        method == DEEPSPEED
    ):  # It supports only stock families. Qwen3-MoE has no shared expert, and so computes less.
        config = AutoConfig.for_model("qwen3_moe", **fields, norm_topk_prob=True)
        model = AutoModelForCausalLM.from_config(config, experts_implementation="grouped_mm")
        torch.nn.init.normal_(model.model.embed_tokens.weight, std=10.0)  # balances the routers
        build_expert_parallel(rank, CASE, model)
        return
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model("moe_fragment", **fields))
    balance(model)
    build_fragmented(rank, CASE, model=model, **NEVER, **options)


def step(rank: fleet.Rank, method: str, number: int) -> dict[str, Any]:
    """Run and time one step."""
    if method == DEEPSPEED:
        return turn_plain(rank, CASE, number, 1, auxiliary=False)
    return turn_fragmented(rank, CASE, number, 1)


def scaled_rate() -> float:
    """Measure a step without traffic, and return the bytes per second of the scaled link."""
    with fleet.start(Wiring(sizes=CASE.sizes)) as (group,):
        group.run(build, REPLICATED)
        times_s = [max(rank["wall_s"] for rank in group.run(step, REPLICATED, number)) for number in range(4)]
    each_way = CASE.tokens * dispatch_bytes(PLAIN.shape, clusters=2, quantization="int8") / 2
    return each_way / (TRANSFER_PER_COMPUTE * statistics.median(times_s[1:]))


def measure(methods: list[str], bytes_per_s: float, turns: int) -> list[dict[str, Any]]:
    """Return a row for each method. Its first step is a warm-up."""
    hops = dict.fromkeys(itertools.permutations(range(2), 2), Hop(bytes_per_s, RTT_S / 2))
    steps: dict[str, list[list[dict[str, Any]]]] = {method: [] for method in methods}
    with network(2, hops, buckets=True) as joined:
        wirings = [Wiring(sizes=CASE.sizes, fabric=method != DEEPSPEED, network=joined) for method in methods]
        with fleet.start(*wirings) as groups:
            for method, group in zip(methods, groups, strict=True):
                group.run(build, method)
            for turn, (method, group) in itertools.product(
                range(turns + 1), zip(methods, groups, strict=True)
            ):
                ranks = group.run(step, method, turn, timeout_s=STEP_TIMEOUT_S)
                say(f"{method}: {ranks[0]['wall_s']:.2f} s")
                if turn:
                    steps[method].append(ranks)
    wall_s = {
        method: [max(rank["wall_s"] for rank in ranks) for ranks in steps[method]] for method in methods
    }
    rows = []
    for method in methods:
        step_s = statistics.median(wall_s[method])
        row = {"method": method, "tokens_per_s": CASE.tokens / step_s, "waiting": "", "kilobytes": ""}
        if method != DEEPSPEED:
            waits_s = (min(rank["wan_wait_s"] for rank in ranks) for ranks in steps[method])
            sent = sum(sum(rank["sent_bytes"].values()) for rank in steps[method][-1])
            row["waiting"] = f"{statistics.median(waits_s) / step_s:.0%}"
            row["kilobytes"] = f"{sent / CASE.tokens / 1e3:.2f}"
        rows.append(row | {"speedup": fleet.median_ratio(wall_s[method], wall_s[FEW])})
    return rows


def main() -> None:
    parser = fleet.command_line("throughput", __doc__)
    parser.add_argument("--turns", type=int, default=3, help="timed steps per method (3)")
    parser.add_argument("--without-deepspeed", action="store_true", help="skip its steps, which take minutes")
    options = parser.parse_args()
    bytes_per_s = scaled_rate()
    methods = [method for method in METHODS if method != DEEPSPEED or not options.without_deepspeed]
    rows = measure(methods, bytes_per_s, options.turns)
    text = f"{8e-6 * bytes_per_s:.1f} Mbit/s\n\n{fleet.table(COLUMNS, rows)}"
    fleet.answer("throughput", {"bytes_per_s": bytes_per_s, "rows": rows}, text, as_json=options.json)


if __name__ == "__main__":
    main()
