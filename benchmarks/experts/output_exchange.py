"""Why `exchange: outputs` is not offered: it trains here beside what `launch` can run, on the links of real fleets.

With outputs all clusters run the same batch, each through its own experts, and add up what those give, and in backward
the gradients of what they were given. Copies of the trunk then stay equal by themselves. It has every advantage: no
DeepSpeed around it, and a batch so small that a sum of the trunk's gradient counts.

Fleets are the shipped topologies, with one rank a cluster, and the ends of two published measurements. Links are
emulated as they are given; those between accelerators also 10,000 times slower (down to 10 Mbit/s), since a core is
about so much slower for each byte than a site is. The ways take turns of a step.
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
RIVALS: dict[str, dict[str, Any]] = {
    "tokens": {},
    "deep": {"rows": "deep"},
    "replicated": {"replicated": True},
}
"""Arguments of `build_fragmented`; all sum their gradients exactly, in every step."""

Links = dict[tuple[int, int], tuple[float, float]]
"""Mbit/s and ms one way, by source and target."""


def fleets() -> Iterator[tuple[str, Links]]:
    """Each by name, and where it has accelerators once more, slower."""
    found = []
    for path in sorted((fleet.ROOT / "recipes" / "topologies").glob("*.yaml")):
        topology = Topology.load(path)
        links = {
            (topology.index(link.source), topology.index(link.target)): (
                8e-6 * link.bandwidth_bytes_per_s,
                1e3 * link.one_way_s,
            )
            for link in topology.links
        }
        found.append((path.stem, links, any(cluster.accelerator != "cpu" for cluster in topology.clusters)))
    for name, (mbit, rtt_ms) in PUBLISHED.items():
        found.append((name, dict.fromkeys(itertools.permutations(range(2)), (mbit, rtt_ms / 2)), True))
    for name, links, accelerated in found:
        yield name, links
        if accelerated:
            slower = {pair: (max(mbit / SLOWER, SLOWEST_MBIT), ms) for pair, (mbit, ms) in links.items()}
            yield f"{name}, slower", slower


def summed(fabric: Fabric, own: torch.Tensor) -> torch.Tensor:
    """Over all clusters. Two swap what they have, which takes as many bytes as an all-reduce, and one way less."""
    total = own.detach().flatten().clone()
    if fabric.clusters == 2:
        _, parts = fabric.collective(all_gather, as_bytes(total), "combine", fabric.everybody).wait()
        total = from_bytes(parts[0], own.dtype) + from_bytes(parts[1], own.dtype)
    else:
        fabric.collective(all_reduce, total, "combine", fabric.everybody).wait()
    return total.view_as(own)


def own_outputs(
    fabric: Fabric,
    module: Any,
    slot_E: torch.Tensor,
    hidden_TD: torch.Tensor,
    ids_TK: torch.Tensor,
    weights_TK: torch.Tensor,
) -> torch.Tensor:
    """The forward of a layer's experts, of which `module` holds some."""
    given = torch.cat([hidden_TD, weights_TK], dim=1)
    given.register_hook(functools.partial(summed, fabric))
    hidden_TD, weights_TK = given.split([hidden_TD.shape[1], weights_TK.shape[1]], dim=1)
    own_TD = experts(module, hidden_TD, slot_E[ids_TK], weights_TK)
    return summed(fabric, own_TD) + (own_TD - own_TD.detach())


def build_outputs(rank: Rank, case: Case) -> None:
    """The stock model with this cluster's experts, and its optimizer."""
    model = training.stock_model(case)
    placement = place_experts(rank.topology, num_experts=case.experts, layers=case.layers)
    for index, layer in enumerate(model.model.layers):
        module, held = layer.mlp.experts, list(placement.experts_of(index, rank.cluster))
        for name, whole in list(module.named_parameters()):
            setattr(module, name, torch.nn.Parameter(whole.detach()[held]))
        slot_E = torch.full((case.experts,), len(held))
        slot_E[held] = torch.arange(len(held))
        module.num_experts = len(held)
        module.forward = functools.partial(own_outputs, rank.fabric, module, slot_E)
    rank.keep |= {"model": model.train(), "optimizer": training.plain_optimizer(model)}


def turn_outputs(rank: Rank, case: Case, step: int, _steps: int) -> dict[str, Any]:
    """A step on the sequences of all clusters, clipped by the norm of the whole model."""
    model, optimizer, clock = rank.keep["model"], rank.keep["optimizer"], training.Clock()
    parts = [training.batch_of(case, step, place) for place in range(case.ranks)]
    batch = Batch(torch.cat([part.input_ids for part in parts]), torch.cat([part.labels for part in parts]))
    with rank.fabric.meeting(step) as meeting:
        losses = micro_batch_losses(model, batch)
        (losses.total / losses.tokens).backward()
        squares = [0.0, 0.0]
        for name, parameter in model.named_parameters():
            squares[".experts." in name] += float(parameter.grad.square().sum())
        verdict = meeting.decide(OK, squares)
    assert verdict.outcome == OK, rank.fabric.cause()
    norm = (squares[0] + sum(row[1] for row in verdict.values_CV)) ** 0.5
    torch.nn.utils.clip_grads_with_norm_(model.parameters(), training.CLIP_NORM, torch.tensor(norm))
    optimizer.step()
    optimizer.zero_grad()
    return clock.read(1) | {"losses": [float(losses.cross_entropy) / losses.tokens]}


def _build(rank: Rank, case: Case, way: str) -> None:
    if way == "outputs":
        build_outputs(rank, case)
    else:
        training.build_fragmented(rank, case, **RIVALS[way])


def measure(links: Links, turns: int) -> dict[str, float]:
    """Tokens per second of each rival over those of outputs, and how far the losses of exact tokens are from its."""
    sizes = (1,) * len({source for source, _ in links})
    case = Case(
        sizes=sizes, stage=1, hidden=64, experts=12, top_k=4, sequence=128, sequences=8, balanced=True
    )
    written = tuple(
        {"from": NAMES[source], "to": NAMES[target], "bandwidth": f"{mbit:f} Mbit/s", "one_way": f"{ms:f} ms"}
        for (source, target), (mbit, ms) in links.items()
    )
    ways = ("outputs", *RIVALS)
    wall: dict[str, list[float]] = {way: [] for way in ways}
    losses: dict[str, list[float]] = {way: [] for way in ways}
    with fleet.start(*[Wiring(sizes=sizes, links=written)] * len(ways)) as groups:
        for way, group in zip(ways, groups, strict=True):
            group.run(_build, case, way)
        for step, (way, group) in itertools.product(range(turns + 1), zip(ways, groups, strict=True)):
            answers = group.run(turn_outputs if way == "outputs" else training.turn_fragmented, case, step, 1)
            wall[way].append(max(answer["wall_s"] for answer in answers))
            losses[way] += answers[0]["losses"]
    return {way: fleet.median_ratio(wall["outputs"][1:], wall[way][1:]) for way in RIVALS} | {
        "loss_gap": max(abs(a - b) for a, b in zip(losses["outputs"], losses["tokens"], strict=True))
    }


COLUMNS = {
    "fleet": "{fleet}",
    "tokens": "{tokens:.2f}",
    "tokens, deep": "{deep:.2f}",
    "replicated": "{replicated:.2f}",
    "loss gap": "{loss_gap:.0e}",
}


def main() -> None:
    """Command line."""
    parser = fleet.command_line(
        "outputs",
        __doc__,
        """  tokens ...   tokens per second over those with outputs: experts pinned, rows exact or deep; or everywhere
  loss gap     largest difference of a step's loss between outputs and exact tokens: they do the same training""",
    )
    parser.add_argument("--turns", type=int, default=3, help="steps of each way that count (3)")
    parser.add_argument("--only", default="", metavar="TEXT", help="fleets with this in their name")
    options = parser.parse_args()
    rows = []
    for name, links in fleets():
        if options.only in name:
            rows.append({"fleet": name} | measure(links, options.turns))
            fleet.say(f"outputs: {rows[-1]}")
    fleet.answer("outputs", {"rows": rows}, fleet.table(COLUMNS, rows), as_json=options.json)


if __name__ == "__main__":
    main()
