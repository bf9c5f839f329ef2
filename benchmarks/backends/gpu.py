"""Check the correctness and overhead of the GPU code path, in a few minutes on one GPU.

* **Correctness**: two single-rank clusters share the GPU. Their logits and gradients must match the complete fp32 model
up to rounding. In bf16, their error may be 1.5 times the complete bf16 model's. The tests marked `gpu` also run.
* **MoE layer**: forward and backward time relative to transformers' `grouped_mm` with all experts and the same tokens.
Two clusters share the GPU in both cases.
* **Training step**: one cluster against plain DeepSpeed, with the same model, ZeRO stage and micro-batches.

The variants alternate, and figures are medians over all rounds but the first. The GPU is synchronized around each
timing. `--device cpu` uses small sizes and shows only that the benchmark runs.
"""

from __future__ import annotations

import copy
import json
import statistics
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from benchmarks import fleet
from benchmarks.experts import dispatch as expert_path
from benchmarks.fleet import Rank, Wiring, say
from benchmarks.train import throughput as training

ROUNDING = 1e-5
"""Largest relative L2 distance from the fp32 model."""
MAX_ERROR_RATIO = 1.5
"""Largest allowed ratio of the fragmented model's bf16 error to the complete model's bf16 error."""
VARIANTS = ("cross_cluster", "local")


@dataclass(frozen=True)
class Sizes:
    """The problem sizes and the number of timing rounds for one device type."""

    whole: training.Case
    layer: expert_path.Case
    step: training.Case
    turns: int


SIZES = {
    "cuda": Sizes(
        training.Case(sizes=(1, 1), stage=1, hidden=256, experts=32, top_k=4, layers=4),
        expert_path.Case(experts=64, top_k=8, tokens=8192, hidden=2048, width=768, dtype="bfloat16"),
        training.Case(
            sizes=(1,),
            stage=1,
            hidden=1024,
            experts=16,
            top_k=4,
            layers=4,
            sequence=1024,
            sequences=8,
            dtype="bf16",
        ),
        turns=20,
    ),
    "cpu": Sizes(
        training.Case(sizes=(1, 1), stage=1, hidden=64, experts=8, top_k=4, sequence=32),
        expert_path.Case(experts=8, top_k=2, tokens=64, hidden=64, width=32, dtype="bfloat16"),
        training.Case(sizes=(1,), stage=1, hidden=64, experts=8, top_k=2, sequence=32, dtype="bf16"),
        turns=2,
    ),
}


def measure_errors(rank: Rank, case: training.Case, dtype: str) -> dict[str, tuple[float, float]]:
    """Return the fragmented and the complete model's relative errors against fp32, for logits and gradients."""
    from benchmarks.experts.families import run
    from moe_fragment.models.fragment import fragment
    from moe_fragment.placement import place_experts

    assert rank.fabric is not None
    device = torch.device(rank.wiring.device)
    generator = torch.Generator(device).manual_seed(0)
    whole = training.stock_model(case).to(device, getattr(torch, dtype))
    for parameter in whole.parameters():
        if parameter.ndim > 1:  # as large as in a trained model, so that experts matter
            torch.nn.init.normal_(parameter, std=parameter.shape[-1] ** -0.5, generator=generator)
    exact = copy.deepcopy(whole).float()
    placement = place_experts(
        rank.topology, num_experts=case.experts, layers=range(case.layers), policy="even"
    )
    part = fragment(copy.deepcopy(whole), placement, rank.fabric)
    batches = [training.batch_of(case, 0, place).to(device) for place in range(case.ranks)]
    rank.keep["step"] = rank.keep.get("step", -1) + 1
    rank.fabric.begin_step(rank.keep["step"])
    own_logits = run(part, [batches[rank.place]])
    compared = {
        "logits": [
            (own_logits, *(run(one, batches).chunk(case.ranks)[rank.place] for one in (whole, exact)))
        ],
        "gradients": [],
    }
    parameters = [dict(one.named_parameters()) for one in (part, whole, exact)]
    for name in parameters[0]:
        own, *others = (each[name].grad.float().cpu() for each in parameters)
        experts = part.fragmented.expert_ids(name)
        if experts is None:
            compared["gradients"].append((rank.fabric.fleet_sum(own), *others))
        else:
            compared["gradients"].append((own, *(other[list(experts)] for other in others)))
    results = {}
    for what, triples in compared.items():
        squares = sum(
            torch.stack([x.double().square().sum() for x in (ours - right, theirs - right, right)]).cpu()
            for ours, theirs, right in triples
        )
        assert isinstance(squares, torch.Tensor)
        error, whole_error, norm = rank.fabric.fleet_sum(squares).sqrt().tolist()
        results[what] = error / norm, whole_error / norm
    return results


def compare(group: fleet.Group, case: training.Case) -> list[dict[str, Any]]:
    """Return table rows with the errors of logits and gradients in fp32 and bf16."""
    rows = []
    for dtype in ("float32", "bfloat16"):
        for what, (ours, theirs) in group.run(measure_errors, case, dtype)[0].items():
            allowed = max(ROUNDING, MAX_ERROR_RATIO * theirs)
            rows.append(
                {"what": f"{what}, {dtype}", "distance": ours, "allowed": allowed, "right": ours <= allowed}
            )
    return rows


def over_grouped_mm(group: fleet.Group, case: expert_path.Case, turns: int) -> dict[str, Any]:
    """Return the table row that compares the MoE layer's time with plain `grouped_mm`, in milliseconds."""
    clusters = len(group.run(expert_path.build, case))
    results: dict[str, list[float]] = {variant: [] for variant in VARIANTS}
    for _ in range(turns + 1):
        for variant in VARIANTS:
            results[variant].append(
                max(answer["wall_s"] for answer in group.run(expert_path.time_once, variant))
            )
    ours, alone = (results[variant][1:] for variant in VARIANTS)
    return {
        "what": f"MoE layer on {clusters} cluster(s), over grouped_mm alone, ms",
        "ours": 1e3 * statistics.median(ours),
        "theirs": 1e3 * statistics.median(alone),
        "ratio": fleet.median_ratio(ours, alone),
    }


def over_deepspeed(case: training.Case, turns: int, device: str) -> list[dict[str, Any]]:
    """Return the table rows that compare step time (ms) and peak memory (MB) with plain DeepSpeed."""
    results = training.measure(case, turns, steps=2, device=device)
    sides = {"ours": "fragmented", "theirs": "plain"}
    return [
        {"what": "step of one cluster, over plain DeepSpeed, ms", "ratio": 1 / results["speed_ratio"]}
        | {side: 1e3 * results[f"{name}_step_s"] for side, name in sides.items()},
        {"what": "its peak memory, MB", "ratio": results["memory_ratio"]}
        | {side: results[f"{name}_peak_bytes"] / 1e6 for side, name in sides.items()},
    ]


def run_gpu_tests() -> tuple[bool, str]:
    """Run the tests marked `gpu`, and return whether they passed and pytest's summary line."""
    command = [sys.executable, "-m", "pytest", "-q", "-m", "gpu", "-p", "no:cacheprovider", "tests"]
    ended = subprocess.run(command, cwd=fleet.ROOT, capture_output=True, text=True, check=False)
    if ended.returncode:
        say(ended.stdout + ended.stderr)
    return not ended.returncode, (ended.stdout.splitlines() or ["nothing"])[-1].strip("= ")


RIGHT = {
    "distance from the fp32 model": "{what}",
    "fragments": "{distance:.1e}",
    "allowed": "{allowed:.1e}",
    "right": "{right}",
}
COST = {
    "cost": "{what}",
    "this package": "{ours:,.2f}",
    "without": "{theirs:,.2f}",
    "**ratio**": "**{ratio:.2f}**",
}


def main(argv: Sequence[str] | None = None) -> None:
    """Run the benchmark from the command line."""
    parser = fleet.command_line("gpu", __doc__)
    parser.add_argument("--device", choices=SIZES, default="cuda", help="device type (default: cuda)")
    parser.add_argument("--results", type=Path, help="also write the results to this JSON file")
    options = parser.parse_args(argv)
    if options.device != "cpu" and not torch.cuda.is_available():
        parser.error("torch finds no GPU; --device cpu tries the program without one")
    sizes = SIZES[options.device]
    say("gpu: tests")
    passed, summary = run_gpu_tests()
    with fleet.start(Wiring(sizes=(1, 1), device=options.device)) as (two,):
        say("gpu: fragments of a model")
        right = compare(two, sizes.whole)
        say("gpu: a layer on two clusters")
        cost = [over_grouped_mm(two, sizes.layer, sizes.turns)]
    with fleet.start(Wiring(sizes=(1,), device=options.device)) as (one,):
        say("gpu: a layer on one cluster")
        cost.append(over_grouped_mm(one, sizes.layer, sizes.turns))
    say("gpu: steps")
    cost += over_deepspeed(sizes.step, sizes.turns, options.device)
    results = {"device": options.device, "right": right, "tests": summary, "cost": cost}
    if options.results is not None:
        options.results.write_text(json.dumps(results, indent=1))
    text = f"{fleet.table(RIGHT, right)}\n\npytest -m gpu: {summary}\n\n{fleet.table(COST, cost)}"
    fleet.answer("gpu", results, text, as_json=options.json)
    if not passed or not all(row["right"] for row in right):
        sys.exit("The GPU correctness checks failed; see the results above.")


if __name__ == "__main__":
    main()
