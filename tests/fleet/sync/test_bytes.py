"""Cross-cluster traffic matches a closed form computed from each step's routing.

A token is sent once to each remote cluster. With D the model or latent width, K experts per token, e bytes per element
of a vector, w bytes per routing weight and 2 bytes per expert id:

    dispatch   forward   D e + K (2 + w)   out        backward   D e + K w   back
    combine    forward   D e               back       backward   D e         out

With int8 dispatch and bf16 combine, a vector takes D + 2 bytes out (two for scales, as D is at most 128)
and 2 D bytes back.

Recomputing a checkpointed layer sends nothing: it reuses the tokens received in forward. The trunk's
all-reduce sends 2 (C - 1) / C of its fp32 gradient per cluster.

With expert parallelism, each token is sent again within the cluster, once to every rank that holds one of
its experts.
"""

from __future__ import annotations

import functools
import operator
from dataclasses import dataclass, field
from typing import Any
from unittest import mock

import pytest
import torch

from moe_fragment.fabric.wire import FRAME_BYTES
from tests.fleet.harness import Fleets, Rank
from tests.fleet.models import HIDDEN, LATENT, LAYERS, VOCABULARY
from tests.fleet.training import LAYOUTS, Scenario, start

ID_BYTES = 2
TOP_K = 2


@dataclass
class Record:
    """One rank's routing decisions and measured traffic for one step."""

    ids: list[torch.Tensor] = field(default_factory=list)
    """The selected expert IDs, [T, K], per layer and micro-batch."""
    sent: dict[tuple[int, str], int] = field(default_factory=dict)
    framing: dict[tuple[int, str], int] = field(default_factory=dict)
    rows: int = 0
    """The token counts from the expert statistics."""
    trunk_elements: int = 0
    inside: int = 0
    """Expert-parallel bytes sent within the cluster, including to this rank itself."""


def measure(rank: Rank, scenario: Scenario) -> Record:
    """Run one step and record its routing and traffic."""
    from moe_fragment.experts import expert_parallel as parallel
    from moe_fragment.experts.statistics import in_recompute

    stepper = start(rank, scenario)
    record = Record(trunk_elements=sum(stepper.shards.sizes(experts=False).values()))
    for layer in stepper.engine.module.fragmented.layers:
        path = layer.module.dispatcher
        preprocess = path.dispatch_preprocess

        def watched(tokens: Any, *, preprocess: Any = preprocess, **options: Any) -> Any:
            if not in_recompute():
                record.ids.append(tokens.experts_TK.clone())
            return preprocess(tokens, **options)

        path.dispatch_preprocess = watched
    all_to_all = parallel.dist.all_to_all_single

    def inside(received: torch.Tensor, rows: torch.Tensor, *counts: Any, **options: Any) -> None:
        record.inside += rows.numel() if rows.dtype == torch.uint8 else 0
        all_to_all(received, rows, *counts, **options)

    rank.fabric.meter.drain()
    with mock.patch.object(parallel, "dist", mock.Mock(all_to_all_single=inside)):
        stepper.step(rank.next_step(), scenario.batches(0, scenario.reader(rank.place)), learning_rate=1e-3)
    for key, traffic in rank.fabric.meter.drain().items():
        record.sent[key], record.framing[key] = traffic.sent, traffic.sent_framing
    record.rows = stepper.statistics.drain().remote_rows
    stepper.engine.destroy()
    return record


def rows_between(records: list[list[Record]], layout: list[list[int]], source: int, target: int) -> int:
    """Count the tokens of `source` with an expert on `target`, over all ranks, layers and micro-batches."""
    there = torch.tensor(layout[target], dtype=torch.int64)
    return sum(
        int(torch.isin(ids_TK, there).any(dim=1).sum()) for record in records[source] for ids_TK in record.ids
    )


def rows_inside(records: list[list[Record]], held: list[int], shares: tuple[float, ...]) -> int:
    """Count the (token, rank) pairs in which a rank of one cluster holds an expert that the token selected."""
    from moe_fragment.experts import ExpertParallel

    owned = [torch.tensor(ExpertParallel(rank, shares).own(held)) for rank in range(len(shares))]
    ids = [ids_TK for ranks in records for record in ranks for ids_TK in record.ids]
    return sum(int(torch.isin(ids_TK, own).any(dim=1).sum()) for ids_TK in ids for own in owned)


def counted(records: list[list[Record]], source: int, target: int, channel: str, what: str = "sent") -> int:
    """Return the bytes sent from one cluster to another, summed over its gateways."""
    return sum(getattr(record, what).get((target, channel), 0) for record in records[source])


@pytest.mark.parametrize(
    ("sizes", "options"),
    [
        ((1, 1), {"model": "qwen3"}),
        ((1, 1), {"model": "fragment", "checkpointing": True}),
        ((1, 1), {"model": "fragment", "zero": "zero1-bf16", "checkpointing": True}),
        ((1, 1), {"model": "qwen3", "zero": "zero1-bf16"}),
        ((1, 1), {"model": "latent", "checkpointing": True}),
        ((1, 1), {"model": "shortcut", "checkpointing": True}),
        ((1, 1), {"model": "nemotron", "checkpointing": True}),
        ((2, 1), {"model": "mixtral", "accumulation": 3, "checkpointing": True, "padding": "left"}),
        ((2, 2), {"model": "qwen3", "zero": "zero3-fp32"}),
        ((1, 1, 1), {"model": "qwen3", "layout": "thirds", "checkpointing": True}),
        ((1, 1), {"model": "qwen3", "layout": "uneven", "steered": "starved"}),
        ((2, 2), {"model": "qwen3", "accumulation": 4, "partition": (2, 3)}),
        ((2, 2), {"model": "qwen3", "parallel": ((2.0, 1.0), (1.0, 1.0))}),
        ((1, 1), {"model": "fragment", "checkpointing": True, "rows": "int8_bf16"}),
    ],
    ids=str,
)
def test_payload_matches_the_closed_form(
    fleets: Fleets, sizes: tuple[int, ...], options: dict[str, Any]
) -> None:
    """A token is sent once per remote cluster, and the traffic meter agrees with the expert statistics."""
    scenario = Scenario(sizes=sizes, **options)
    records = fleets(*sizes, stages=scenario.stages).run(measure, scenario)
    layout, clusters = LAYOUTS[scenario.layout], len(sizes)
    half = "bf16" in scenario.zero
    width = LATENT if scenario.model in ("latent", "shortcut", "nemotron") else HIDDEN
    vector = width * (2 if half else 4)
    # FragmentMoe keeps routing weights in fp32; Qwen3-MoE casts them to the model's dtype.
    weights = TOP_K * (2 if half and scenario.model != "fragment" else 4)
    out_vector, back_vector = (HIDDEN + 2, 2 * HIDDEN) if scenario.rows == "int8_bf16" else (vector, vector)
    dispatched = out_vector + TOP_K * ID_BYTES + weights
    pairs = [(one, other) for one in range(clusters) for other in range(clusters) if one != other]
    for one, other in pairs:
        out = rows_between(records, layout, one, other)
        back = rows_between(records, layout, other, one)
        assert counted(records, one, other, "dispatch") == out * dispatched + back * (back_vector + weights)
        assert counted(records, one, other, "combine") == out * out_vector + back * back_vector
    for cluster in range(clusters):
        expected = sum(
            rows_between(records, layout, cluster, peer) for peer in range(clusters) if peer != cluster
        )
        assert sum(record.rows for record in records[cluster]) == expected
        pairs_out = sum(
            int((~torch.isin(ids, torch.tensor(layout[cluster], dtype=torch.int64))).sum())
            for record in records[cluster]
            for ids in record.ids
        )
        assert expected < pairs_out or expected == 0 or scenario.steered, "nothing was de-duplicated"
        rows = rows_inside(records, layout[cluster], scenario.parallel[cluster]) if scenario.parallel else 0
        assert sum(record.inside for record in records[cluster]) == rows * (
            4 * vector + 2 * weights + TOP_K * ID_BYTES
        )


@pytest.mark.parametrize(
    ("sizes", "layout", "zero"),
    [
        ((2, 1), "scattered", "zero3-fp32"),
        ((2, 2), "even", "zero1-fp32"),
        ((1, 1, 1), "thirds", "zero1-bf16"),
    ],
)
def test_trunk_traffic_matches_the_closed_form(
    fleets: Fleets, sizes: tuple[int, ...], layout: str, zero: str
) -> None:
    """2 (C - 1) / C of the fp32 gradient per cluster, up to one element per piece, whatever the number of ranks."""
    scenario = Scenario(sizes=sizes, layout=layout, zero=zero)
    records = fleets(*sizes).run(measure, scenario)
    clusters, rails = len(sizes), min(sizes)
    elements = records[0][0].trunk_elements
    for one in range(clusters):
        sent = sum(counted(records, one, other, "trunk") for other in range(clusters) if other != one)
        assert sent == pytest.approx(
            2 * (clusters - 1) / clusters * 4 * elements, abs=4 * 2 * clusters * rails
        )


def test_framing_is_small_and_counted(fleets: Fleets) -> None:
    """Each message has one frame. With a few hundred tokens, framing is at most 2 % of dispatch and combine."""
    scenario = Scenario(layout="even", share="equal", length=128, options={"max_position_embeddings": 256})
    records = fleets(1, 1).run(measure, scenario)
    for one, other in ((0, 1), (1, 0)):
        payload = sum(counted(records, one, other, channel) for channel in ("dispatch", "combine"))
        framing = sum(counted(records, one, other, channel, "framing") for channel in ("dispatch", "combine"))
        assert framing == 4 * LAYERS * FRAME_BYTES
        print(f"FRAMING {framing / payload:.2%} of {payload} bytes")
        assert framing <= 0.02 * payload


def test_layouts_cover_every_expert() -> None:
    """The closed form relies on these layouts giving every expert one owner, as all but two do."""
    owned = {
        name: sorted(functools.reduce(operator.iadd, layout, [])) == list(range(8))
        for name, layout in LAYOUTS.items()
    }
    assert [name for name, once in owned.items() if not once] == ["replicated", "hot"]
    assert VOCABULARY > 0
