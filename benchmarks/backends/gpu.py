"""Whether the GPU path is right, and what it costs: one command for one GPU, of a few minutes.

* **Right**: two clusters of one rank each, which share the GPU, compute logits and gradients of a whole model. Both are
  compared with the model in fp32, in which fragments may be off by rounding only. In bf16 the whole model is off too;
  fragments may be 1.5 times as far. Then pytest runs what is marked `gpu`.
* **The expert path**: a MoE layer forward and backward, over transformers' `grouped_mm` alone with all experts and the
  same tokens. Two clusters share the GPU in both cases.
* **A step**: one cluster against plain DeepSpeed, with the same model, ZeRO stage and micro-batches.

Sides take turns, of which the first does not count; figures are medians. The GPU is waited for around what is timed.
With `--device cpu` everything runs on small sizes, which says that the program works and no more.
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
AS_FAR = 1.5
"""How many times as far as the whole model in bf16 its fragments may be from it."""
WAYS = ("cross_cluster", "local")


@dataclass(frozen=True)
class Sizes:
    """What is run on a device."""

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


# -- what runs on the ranks ------------------------------------------------------------------------------------------


def whole_and_fragments(rank: Rank, case: training.Case, dtype: str) -> dict[str, tuple[float, float]]:
    """How far logits and gradients are from the fp32 model's: those of its fragments, and of the whole, in `dtype`."""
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
    found = {}
    for what, triples in compared.items():
        squares = sum(
            torch.stack([x.double().square().sum() for x in (ours - right, theirs - right, right)]).cpu()
            for ours, theirs, right in triples
        )
        assert isinstance(squares, torch.Tensor)
        apart, whole_apart, norm = rank.fabric.fleet_sum(squares).sqrt().tolist()
        found[what] = apart / norm, whole_apart / norm
    return found


# -- driving and reporting -------------------------------------------------------------------------------------------


def compare(group: fleet.Group, case: training.Case) -> list[dict[str, Any]]:
    """A row for logits and gradients in each number format, over both clusters."""
    rows = []
    for dtype in ("float32", "bfloat16"):
        for what, (ours, theirs) in group.run(whole_and_fragments, case, dtype)[0].items():
            allowed = max(ROUNDING, AS_FAR * theirs)
            rows.append(
                {"what": f"{what}, {dtype}", "distance": ours, "allowed": allowed, "right": ours <= allowed}
            )
    return rows


def over_grouped_mm(group: fleet.Group, case: expert_path.Case, turns: int) -> dict[str, Any]:
    """The layer's row: milliseconds through the expert path, and of `grouped_mm` alone."""
    clusters = len(group.run(expert_path.build, case))
    found: dict[str, list[float]] = {way: [] for way in WAYS}
    for _ in range(turns + 1):
        for way in WAYS:
            found[way].append(max(answer["wall_s"] for answer in group.run(expert_path.time_once, way)))
    ours, alone = (found[way][1:] for way in WAYS)
    return {
        "what": f"MoE layer on {clusters} cluster(s), over grouped_mm alone, ms",
        "ours": 1e3 * statistics.median(ours),
        "theirs": 1e3 * statistics.median(alone),
        "ratio": fleet.median_ratio(ours, alone),
    }


def over_deepspeed(case: training.Case, turns: int, device: str) -> list[dict[str, Any]]:
    """The rows of a step: milliseconds, and peak memory in MB."""
    found = training.measure(case, turns, steps=2, device=device)
    sides = {"ours": "fragmented", "theirs": "plain"}
    return [
        {"what": "step of one cluster, over plain DeepSpeed, ms", "ratio": 1 / found["speed_ratio"]}
        | {side: 1e3 * found[f"{name}_step_s"] for side, name in sides.items()},
        {"what": "its peak memory, MB", "ratio": found["memory_ratio"]}
        | {side: found[f"{name}_peak_bytes"] / 1e6 for side, name in sides.items()},
    ]


def marked_tests() -> tuple[bool, str]:
    """Whether the tests that need a GPU pass, and what pytest says last."""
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


def main(words: Sequence[str] | None = None) -> None:
    """Command line."""
    parser = fleet.command_line("gpu", __doc__)
    parser.add_argument("--device", choices=SIZES, default="cuda", help="(cuda)")
    parser.add_argument("--results", type=Path, help="a file for the same as JSON")
    options = parser.parse_args(words)
    if options.device != "cpu" and not torch.cuda.is_available():
        parser.error("torch finds no GPU; --device cpu tries the program without one")
    sizes = SIZES[options.device]
    say("gpu: tests")
    passed, summary = marked_tests()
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
    found = {"device": options.device, "right": right, "tests": summary, "cost": cost}
    if options.results is not None:
        options.results.write_text(json.dumps(found, indent=1))
    text = f"{fleet.table(RIGHT, right)}\n\npytest -m gpu: {summary}\n\n{fleet.table(COST, cost)}"
    fleet.answer("gpu", found, text, as_json=options.json)
    if not passed or not all(row["right"] for row in right):
        sys.exit("the GPU path is not right")


if __name__ == "__main__":
    main()
