"""Compare all-reducing expert outputs with the supported exchanges, to show why `exchange: outputs` is not offered.

With output exchange, all clusters run the same batch through their own experts and sum the outputs, and in backward
the input gradients, so trunk replicas stay equal without a sync. The setup favors it: it runs without DeepSpeed,
and the batch is small enough for the other methods' gradient all-reduce to matter.

Fleets are the shipped topologies with one rank per cluster, and the extremes of two published measurements. Links
between accelerators are also emulated 10,000 times slower (down to 10 Mbit/s), roughly the ratio between a site and
one CPU core. The methods alternate step by step.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Iterator
from typing import Any

import torch

from benchmarks import fleet
from benchmarks.fleet import NAMES, Rank, Wiring
from benchmarks.train import throughput as training
from benchmarks.train.throughput import Case
from moe_fragment.experts.interface import experts
from moe_fragment.fabric import OK, Fabric
from moe_fragment.fabric.collectives import all_gather, all_reduce, as_bytes, from_bytes
from moe_fragment.models.loss import Batch, micro_batch_losses
from moe_fragment.placement import place_experts
from moe_fragment.topology import Topology

PUBLISHED = {
    "London to Virginia": (1160, 76.0),
    "Ohio to Virginia": (1120, 11.0),
    "Sydney to Frankfurt": (204, 265.0),
    "one Azure region": (7630, 1.57),
    "one AWS region": (4780, 0.151),
    "Google, two continents": (69.3, 272.0),
}
"""Mbit/s and round trip in ms. Three between AWS regions (Yuan et al. 2022, arXiv 2206.01288): the fastest, the
nearest, the slowest. Three between machines with a T4 (Erben et al. 2023, arXiv 2306.03163): the fastest, the nearest,
the farthest."""
SLOWER, SLOWEST_MBIT = 1e4, 10.0
BASELINES: dict[str, dict[str, Any]] = {
    "tokens": {},
    "deep": {"rows": "deep"},
    "replicated": {"replicated": True},
}
"""Arguments of `build_fragmented` for each baseline. All of them all-reduce exact gradients in every step."""

Links = dict[tuple[int, int], tuple[float, float]]
"""Bandwidth in Mbit/s and one-way latency in ms, by source and target cluster."""


def fleets() -> Iterator[tuple[str, Links]]:
    """Yield the name and links of each fleet, and a slowed-down copy of each fleet with accelerators."""
    candidates = []
    for path in sorted((fleet.ROOT / "recipes" / "topologies").glob("*.yaml")):
        topology = Topology.load(path)
        links = {
            (topology.index(link.source), topology.index(link.target)): (
                8e-6 * link.bandwidth_bytes_per_s,
                1e3 * link.one_way_s,
            )
            for link in topology.links
        }
        candidates.append(
            (path.stem, links, any(cluster.accelerator != "cpu" for cluster in topology.clusters))
        )
    for name, (mbit, rtt_ms) in PUBLISHED.items():
        candidates.append((name, dict.fromkeys(itertools.permutations(range(2)), (mbit, rtt_ms / 2)), True))
    for name, links, accelerated in candidates:
        yield name, links
        if accelerated:
            slower = {pair: (max(mbit / SLOWER, SLOWEST_MBIT), ms) for pair, (mbit, ms) in links.items()}
            yield f"{name}, slower", slower


def summed(fabric: Fabric, local: torch.Tensor) -> torch.Tensor:
    """Sum a tensor over all clusters. Two clusters swap tensors, which saves one hop over an all-reduce."""
    total = local.detach().flatten().clone()
    if fabric.clusters == 2:
        _, parts = fabric.collective(all_gather, as_bytes(total), "combine", fabric.all_clusters).wait()
        total = from_bytes(parts[0], local.dtype) + from_bytes(parts[1], local.dtype)
    else:
        fabric.collective(all_reduce, total, "combine", fabric.all_clusters).wait()
    return total.view_as(local)


def exchange_outputs(
    fabric: Fabric,
    module: Any,
    slot_E: torch.Tensor,
    hidden_TD: torch.Tensor,
    ids_TK: torch.Tensor,
    weights_TK: torch.Tensor,
) -> torch.Tensor:
    """Run the local experts of a layer, and sum outputs and input gradients over all clusters."""
    given = torch.cat([hidden_TD, weights_TK], dim=1)
    given.register_hook(functools.partial(summed, fabric))
    hidden_TD, weights_TK = given.split([hidden_TD.shape[1], weights_TK.shape[1]], dim=1)
    local_TD = experts(module, hidden_TD, slot_E[ids_TK], weights_TK)
    return summed(fabric, local_TD) + (local_TD - local_TD.detach())


def build_outputs(rank: Rank, case: Case) -> None:
    """Build a transformers model with only this cluster's experts, and its optimizer."""
    model = training.stock_model(case)
    placement = place_experts(rank.topology, num_experts=case.experts, layers=case.layers)
    for index, layer in enumerate(model.model.layers):
        module, held = layer.mlp.experts, list(placement.experts_of(index, rank.cluster))
        for name, whole in list(module.named_parameters()):
            setattr(module, name, torch.nn.Parameter(whole.detach()[held]))
        slot_E = torch.full((case.experts,), len(held))
        slot_E[held] = torch.arange(len(held))
        module.num_experts = len(held)
        module.forward = functools.partial(exchange_outputs, rank.fabric, module, slot_E)
    rank.keep |= {"model": model.train(), "optimizer": training.plain_optimizer(model)}


def step_outputs(rank: Rank, case: Case, step: int, _steps: int) -> dict[str, Any]:
    """Train one step on the sequences of all clusters, clipping by the global gradient norm."""
    model, optimizer, clock = rank.keep["model"], rank.keep["optimizer"], training.Clock()
    parts = [training.batch_of(case, step, place) for place in range(case.ranks)]
    batch = Batch(torch.cat([part.input_ids for part in parts]), torch.cat([part.labels for part in parts]))
    with rank.fabric.commit_scope(step) as scope:
        losses = micro_batch_losses(model, batch)
        (losses.total / losses.tokens).backward()
        squares = [0.0, 0.0]
        for name, parameter in model.named_parameters():
            squares[".experts." in name] += float(parameter.grad.square().sum())
        verdict = scope.vote(OK, squares)
    assert verdict.outcome == OK, rank.fabric.failure_reason()
    norm = (squares[0] + sum(row[1] for row in verdict.values_CV)) ** 0.5
    torch.nn.utils.clip_grads_with_norm_(model.parameters(), training.CLIP_NORM, torch.tensor(norm))
    optimizer.step()
    optimizer.zero_grad()
    return clock.read(1) | {"losses": [float(losses.cross_entropy) / losses.tokens]}


def _build(rank: Rank, case: Case, method: str) -> None:
    if method == "outputs":
        build_outputs(rank, case)
    else:
        training.build_fragmented(rank, case, **BASELINES[method])


def measure(links: Links, turns: int) -> dict[str, float]:
    """Return each baseline's throughput relative to output exchange, and the largest loss difference."""
    sizes = (1,) * len({source for source, _ in links})
    case = Case(
        sizes=sizes, stage=1, hidden=64, experts=12, top_k=4, sequence=128, sequences=8, balanced=True
    )
    written = tuple(
        {"from": NAMES[source], "to": NAMES[target], "bandwidth": f"{mbit:f} Mbit/s", "one_way": f"{ms:f} ms"}
        for (source, target), (mbit, ms) in links.items()
    )
    methods = ("outputs", *BASELINES)
    wall: dict[str, list[float]] = {method: [] for method in methods}
    losses: dict[str, list[float]] = {method: [] for method in methods}
    with fleet.start(*[Wiring(sizes=sizes, links=written)] * len(methods)) as groups:
        for method, group in zip(methods, groups, strict=True):
            group.run(_build, case, method)
        for step, (method, group) in itertools.product(range(turns + 1), zip(methods, groups, strict=True)):
            answers = group.run(
                step_outputs if method == "outputs" else training.turn_fragmented, case, step, 1
            )
            wall[method].append(max(answer["wall_s"] for answer in answers))
            losses[method] += answers[0]["losses"]
    return {method: fleet.median_ratio(wall["outputs"][1:], wall[method][1:]) for method in BASELINES} | {
        "loss_gap": max(abs(a - b) for a, b in zip(losses["outputs"], losses["tokens"], strict=True))
    }


COLUMNS = {
    "fleet": "{fleet}",
    "tokens": "{tokens:.2f}",
    "tokens, int4": "{deep:.2f}",
    "replicated": "{replicated:.2f}",
    "loss gap": "{loss_gap:.0e}",
}


def main() -> None:
    parser = fleet.command_line(
        "outputs",
        __doc__,
        """  tokens ...   throughput relative to output exchange: exact or int4 dispatch, or replicated experts
  loss gap     largest difference of a step's loss between outputs and exact tokens: they do the same training""",
    )
    parser.add_argument("--turns", type=int, default=3, help="timed steps per method (3)")
    parser.add_argument("--only", default="", metavar="TEXT", help="run only fleets whose name contains TEXT")
    options = parser.parse_args()
    rows = []
    for name, links in fleets():
        if options.only in name:
            rows.append({"fleet": name} | measure(links, options.turns))
            fleet.say(f"outputs: {rows[-1]}")
    fleet.answer("outputs", {"rows": rows}, fleet.table(COLUMNS, rows), as_json=options.json)


if __name__ == "__main__":
    main()
