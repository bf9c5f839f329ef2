"""Time one MoE layer's forward and backward with three dispatch methods, on two clusters of one rank each.

`cross_cluster` (this package) sends one row per token and remote cluster. `pairs` sends one row per token and
expert, like most expert-parallel systems, over the same fabric with the same overlap. `local` runs transformers'
grouped matmul with all experts on the rank. Each rank computes about as many token-expert pairs in all three.

Outputs and gradients are compared first. The methods then alternate in the same processes, and medians are
reported. A second run over emulated links measures how much communication overlaps with computation.

Both ranks share this machine's CPU cores, so the ratios compare work and do not predict GPU speed.
"""

from __future__ import annotations

import copy
import statistics
import time
from dataclasses import asdict, dataclass
from typing import Any

from benchmarks import fleet
from benchmarks.experts import per_expert_dispatch as pairs
from benchmarks.fleet import Rank, Wiring, say

METHODS = ("cross_cluster", "pairs", "local")
TOLERANCE = 1e-5
"""Maximum relative L2 error between the methods' outputs and gradients in fp32."""


@dataclass(frozen=True, kw_only=True)
class Case:
    """The layer and batch sizes of one benchmark case."""

    experts: int
    top_k: int
    tokens: int
    hidden: int
    width: int
    dtype: str


def build(rank: Rank, case: Case) -> None:
    """Build the unsharded and the sharded layer with equal weights, and one batch of tokens."""
    import torch
    from transformers import Qwen3MoeConfig, Qwen3MoeForCausalLM

    from moe_fragment.experts import LayerPlacement
    from moe_fragment.models.fragment import fragment
    from moe_fragment.models.moe_layers import expert_layers
    from moe_fragment.placement import place_experts

    assert rank.fabric is not None
    dtype = getattr(torch, case.dtype)
    torch.manual_seed(0)
    config = Qwen3MoeConfig(
        vocab_size=8,
        num_hidden_layers=1,
        num_attention_heads=1,
        num_key_value_heads=1,
        hidden_size=case.hidden,
        moe_intermediate_size=case.width,
        num_experts=case.experts,
        num_experts_per_tok=case.top_k,
    )
    model = Qwen3MoeForCausalLM(config).to(dtype)
    whole = copy.deepcopy(expert_layers(model)[0].module)
    for parameter in whole.parameters():
        torch.nn.init.normal_(parameter, std=case.hidden**-0.5)
    expert_layers(model)[0].module.load_state_dict(whole.state_dict())
    placement = place_experts(rank.topology, num_experts=case.experts, layers=[0], policy="even")
    part = fragment(model, placement, rank.fabric).fragmented.layers[0].module

    generator = torch.Generator().manual_seed(rank.place)
    scores = torch.rand(case.tokens, case.experts, generator=generator)
    weights, ids = scores.topk(case.top_k)
    rank.keep.update(
        whole=whole.train(),
        part=part.train(),
        tables=LayerPlacement.of(placement, 0, rank.cluster, rank.fabric.near),
        hidden=torch.randn(case.tokens, case.hidden, generator=generator).to(dtype).requires_grad_(),
        ids=ids,
        weights=(weights / weights.sum(1, keepdim=True)).to(dtype).requires_grad_(),
        gradient=torch.randn(case.tokens, case.hidden, generator=generator).to(dtype),
        owned=list(placement.experts_of(0, rank.cluster)),
    )
    rank.keep["step"] = rank.keep.get("step", -1) + 1
    rank.fabric.begin_step(rank.keep["step"])


def compare(rank: Rank) -> dict[str, float]:
    """Return the relative error of each dispatch method against `local`."""
    assert rank.fabric is not None
    measured = {}
    for method in METHODS[:2]:
        measured[method] = results(rank, method) + [
            parameter.grad.float() for parameter in rank.keep["part"].parameters()
        ]
    measured["local"] = results(rank, "local")
    for parameter in rank.keep["whole"].parameters():
        measured["local"].append(rank.fabric.fleet_sum(parameter.grad.float())[rank.keep["owned"]])
    return {method: relative_error(measured[method], measured["local"]) for method in METHODS[:2]}


def results(rank: Rank, method: str) -> list[Any]:
    """Return one method's output and its gradients of the tokens and routing weights."""
    output = forward_backward(rank, method)
    return [output.detach(), rank.keep["hidden"].grad, rank.keep["weights"].grad]


def forward_backward(rank: Rank, method: str) -> Any:
    """Clear the gradients, run forward and backward with one method, and return the output."""
    from transformers.integrations.moe import ALL_EXPERTS_FUNCTIONS

    from moe_fragment.experts.interface import cross_cluster_experts_forward

    keep = rank.keep
    for module in (keep["whole"], keep["part"]):
        module.zero_grad()
    keep["hidden"].grad = keep["weights"].grad = None
    inputs = keep["hidden"], keep["ids"], keep["weights"]
    if method == "local":
        output = ALL_EXPERTS_FUNCTIONS["grouped_mm"](keep["whole"], *inputs)
    elif method == "pairs":
        output = pairs.experts_forward(keep["part"], rank.fabric, keep["tables"], *inputs)
    else:
        output = cross_cluster_experts_forward(keep["part"], *inputs)
    output.backward(keep["gradient"])
    return output


def relative_error(measured: list[Any], expected: list[Any]) -> float:
    """Return the largest relative L2 error between two lists of tensors."""
    return max(float((a - b).norm() / b.norm()) for a, b in zip(measured, expected, strict=True))


def time_once(rank: Rank, method: str) -> dict[str, Any]:
    """Measure the time, waiting time and bytes sent of one forward and backward."""
    import torch

    assert rank.fabric is not None
    rank.fabric.fleet_sum(torch.zeros(1))  # start together
    rank.fabric.meter.drain()
    rank.fabric.clock.reset()
    wall_s, cpu_s = time.perf_counter(), time.process_time()
    forward_backward(rank, method)
    answer = {"wall_s": time.perf_counter() - wall_s, "cpu_s": time.process_time() - cpu_s}
    clock = rank.fabric.clock.reset()
    sent = {key[1]: value for key, value in rank.fabric.meter.drain().items() if key[1] != "control"}
    return answer | {
        "exposed_s": clock.exposed_s,
        "hidden_s": clock.hidden_s,
        "payload_bytes": sum(traffic.sent for traffic in sent.values()),
        "framing_bytes": sum(traffic.sent_framing for traffic in sent.values()),
    }


def measure(group: fleet.Group, case: Case, turns: int) -> dict[str, Any]:
    """Verify and time all methods for one case, and return its table row."""
    group.run(build, case)
    distances = group.run(compare)
    worst = max(max(measured.values()) for measured in distances)
    if case.dtype == "float32" and worst > TOLERANCE:
        raise RuntimeError(f"the three methods do not agree: {distances}")
    timings: dict[str, list[list[dict[str, Any]]]] = {method: [] for method in METHODS}
    for turn in range(turns + 1):
        for method in METHODS:
            answers = group.run(time_once, method)
            if turn:
                timings[method].append(answers)
    row: dict[str, Any] = asdict(case) | {"distance": worst, "ways": {}}
    wall = {method: [max(r["wall_s"] for r in turn) for turn in timings[method]] for method in METHODS}
    cpu = {method: [sum(r["cpu_s"] for r in turn) for turn in timings[method]] for method in METHODS}
    for method in METHODS:
        medians = {
            name: statistics.median(max(r[name] for r in turn) for turn in timings[method])
            for name in ("wall_s", "exposed_s", "hidden_s", "payload_bytes", "framing_bytes")
        }
        transfer_s = medians["exposed_s"] + medians["hidden_s"]
        medians["hidden_fraction"] = medians["hidden_s"] / transfer_s if transfer_s else 0.0
        row["ways"][method] = medians
    for other in ("local", "pairs"):
        row[f"time_over_{other}"] = fleet.median_ratio(wall["cross_cluster"], wall[other])
        row[f"cpu_over_{other}"] = fleet.median_ratio(cpu["cross_cluster"], cpu[other])
    row["bytes_over_pairs"] = (
        row["ways"]["cross_cluster"]["payload_bytes"] / row["ways"]["pairs"]["payload_bytes"]
    )
    return row


PLAIN_COLUMNS = {
    "E / K / T": "{experts} / {top_k} / {tokens}",
    "ms cross_cluster": "{cross_ms:.0f}",
    "ms pairs": "{pairs_ms:.0f}",
    "ms local": "{local_ms:.0f}",
    "**time / pairs**": "**{time_over_pairs:.2f}**",
    "**time / local**": "**{time_over_local:.2f}**",
    "CPU / pairs": "{cpu_over_pairs:.2f}",
    "CPU / local": "{cpu_over_local:.2f}",
    "MB cross_cluster": "{cross_mb:.2f}",
    "MB pairs": "{pairs_mb:.2f}",
    "**bytes / pairs**": "**{bytes_over_pairs:.2f}**",
    "framing": "{framing:.1e}",
}
EMULATED_COLUMNS = {
    "E / K / T": "{experts} / {top_k} / {tokens}",
    "ms cross_cluster": "{cross_ms:.0f}",
    "exposed / hidden ms": "{cross_exposed:.0f} / {cross_hidden:.0f}",
    "hidden": "{cross_fraction:.0%}",
    "ms pairs": "{pairs_ms:.0f}",
    "exposed / hidden ms ": "{pairs_exposed:.0f} / {pairs_hidden:.0f}",
    "hidden ": "{pairs_fraction:.0%}",
    "ms local": "{local_ms:.0f}",
    "**time / pairs**": "**{time_over_pairs:.2f}**",
    "**time / local**": "**{time_over_local:.2f}**",
}


def render(rows: list[dict[str, Any]], columns: dict[str, str]) -> str:
    """Format the results as a table. Times cover one forward and backward; bytes are those sent by one rank."""
    flat = []
    for row in rows:
        values = dict(row)
        for short, method in (("cross", "cross_cluster"), ("pairs", "pairs"), ("local", "local")):
            measured = row["ways"][method]
            values |= {
                f"{short}_ms": measured["wall_s"] * 1e3,
                f"{short}_mb": measured["payload_bytes"] / 1e6,
                f"{short}_exposed": measured["exposed_s"] * 1e3,
                f"{short}_hidden": measured["hidden_s"] * 1e3,
                f"{short}_fraction": measured["hidden_fraction"],
            }
        cross = row["ways"]["cross_cluster"]
        values["framing"] = cross["framing_bytes"] / cross["payload_bytes"]
        flat.append(values)
    return fleet.table(columns, flat)


def main() -> None:
    parser = fleet.command_line(
        "expert_path",
        __doc__,
        """  E / K / T       experts of the layer, experts per token, tokens per rank
  time / pairs    seconds of cross_cluster divided by those of the other method (below 1: faster)
  CPU / pairs     the same for CPU seconds of both ranks; hardly disturbed by other jobs
  MB, bytes       payload one rank sends in forward and backward, as the fabric counts it
  framing         frames and row counts over payload
  hidden          share of the transfers' time during which the caller computed""",
    )
    parser.add_argument(
        "--experts", nargs="+", default=["8:2", "64:8", "128:8"], metavar="E:K", help="(8:2 64:8 128:8)"
    )
    parser.add_argument(
        "--tokens", nargs="+", type=int, default=[512, 2048], help="tokens per rank (512 2048)"
    )
    parser.add_argument("--hidden", type=int, default=256, help="model width (256)")
    parser.add_argument("--width", type=int, default=256, help="expert width (256)")
    parser.add_argument("--dtype", choices=("float32", "bfloat16"), default="float32", help="(float32)")
    parser.add_argument("--bandwidth", default="1 Gbit/s", help="emulated bandwidth (1 Gbit/s)")
    parser.add_argument("--rtt", default="10 ms", help="round trip of the emulated links (10 ms)")
    parser.add_argument("--turns", type=int, default=9, help="timed repetitions (9)")
    options = parser.parse_args()
    pairs_of_counts = [tuple(map(int, text.split(":"))) for text in options.experts]
    cases = [
        Case(
            experts=experts,
            top_k=top_k,
            tokens=tokens,
            hidden=options.hidden,
            width=options.width,
            dtype=options.dtype,
        )
        for experts, top_k in pairs_of_counts
        for tokens in options.tokens
    ]
    tables = {}
    for name, link in (("plain", {}), ("emulated", {"bandwidth": options.bandwidth, "rtt": options.rtt})):
        with fleet.start(Wiring(sizes=(1, 1), **link)) as (group,):
            tables[name] = []
            for case in cases:
                say(f"expert_path: {name} links, {case}")
                tables[name].append(measure(group, case, options.turns))
    text = (
        f"Links as fast as the machine:\n\n{render(tables['plain'], PLAIN_COLUMNS)}\n\n"
        f"Emulated links of {options.bandwidth}, {options.rtt} round trip:\n\n"
        f"{render(tables['emulated'], EMULATED_COLUMNS)}"
    )
    link = {"bandwidth": options.bandwidth, "rtt": options.rtt}
    fleet.answer("expert_path", {"link": link} | tables, text, as_json=options.json)


if __name__ == "__main__":
    main()
