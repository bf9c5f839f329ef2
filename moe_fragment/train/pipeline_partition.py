"""How the clusters that begin a run come to one `ClusterPartition`.

Each times every piece of the model on its first rank and tells the others, so that all work out the same: the cut whose
slowest cluster is fastest, of those that fit every cluster's memory, with as much cover for the links as there is room
for. Layers stay where the newest checkpoint has them as long as the same clusters take part: measurements differ each
time, and moving layers takes long.

Legend: C clusters of the chain, N pieces.
"""

from __future__ import annotations

import contextlib
import math
import operator
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from itertools import accumulate, pairwise
from pathlib import Path
from typing import Any

from moe_fragment.backends.deepspeed.distributed import get_accelerator
from moe_fragment.backends.deepspeed.pipeline.cross_cluster_partition import (
    ClusterPartition,
    to_pipeline_layers,
)
from moe_fragment.backends.deepspeed.pipeline.layer_costs import Cost, measure_costs
from moe_fragment.checkpoint.format import Checkpoint
from moe_fragment.fabric import Fabric, FleetError
from moe_fragment.models.materialize import Weights
from moe_fragment.models.placement import experts_of
from moe_fragment.placement import place_experts
from moe_fragment.planning.cost_model.memory import USABLE_SHARE
from moe_fragment.planning.pipeline_partition import link_warmup, minimax_partition, warmup_counts
from moe_fragment.run_directory import CheckpointError, checkpoint_path, saved_steps
from moe_fragment.settings.deepspeed import is_bf16
from moe_fragment.settings.dispatch_quantization import ROW_LEVELS
from moe_fragment.settings.recipe import Recipe


class NoLayersError(FleetError):
    """Others hold all layers."""


@dataclass(frozen=True)
class Offer:
    """What a cluster tells the others."""

    cluster: int
    costs_N: Sequence[Cost]
    """On one rank; none where the recipe leaves nothing to decide."""
    memory_bytes: float | None
    """Of a rank; None where nobody knows."""
    saved: tuple[int, Mapping[str, int]] | None
    """Step and `Manifest.chain` of its newest checkpoint."""


def agree(
    model: Any, weights: Weights | None, recipe: Recipe, fabric: Fabric
) -> tuple[ClusterPartition, str]:
    """The cut of this life of the fleet, and a warning about it if there is one; collective over the fleet.

    A cluster that comes later hears what was said at the beginning.

    Args:
        model: whole.
        weights: where those are that it has on the meta device.
        recipe: with a chain.
        fabric: of this rank.

    Raises:
        NoLayersError: this cluster has come to a chain that began without it.
    """
    own = None
    if fabric.local_rank == 0 and not fabric.is_late_joiner:
        own = asdict(_offer(model, weights, recipe, fabric.cluster))
    offers = [
        Offer(**{**said, "costs_N": [Cost(**cost) for cost in said["costs_N"]]})
        for said in fabric.gather("chain", own, kept=True)
        if said is not None
    ]
    if all(offer.cluster != fabric.cluster for offer in offers):
        raise NoLayersError(f"the chain has begun without cluster {fabric.names[fabric.cluster]}")
    text = model.config.get_text_config(decoder=True)
    return decide(offers, recipe, layers=len(model.base_model.layers), hidden_size=text.hidden_size)


def _offer(model: Any, weights: Weights | None, recipe: Recipe, cluster: int) -> Offer:
    topology, chain = recipe.fleet(), recipe.chain
    assert chain is not None
    own = topology.clusters[cluster]
    costs: list[Cost] = []
    if recipe.given_layers is None or chain.cover is None:
        width = own.size // recipe.stages_of(own.name)
        sequences = math.ceil(recipe.train.batch / recipe.train.accumulation / width)
        costs = measure_costs(
            model,
            recipe.deepspeed_config(own.name),
            place_experts([own.name], **experts_of(model)),
            0,
            weights=weights,
            width=width,
            sample=(sequences, recipe.data.sequence_length),
        )
    memory_bytes = own.memory_bytes
    if memory_bytes is None and own.accelerator != "cpu":
        memory_bytes = get_accelerator().total_memory()
    return Offer(cluster, costs, memory_bytes, _newest(recipe.run_directory / own.name))


def _newest(directory: Path) -> tuple[int, Mapping[str, int]] | None:
    for step in reversed(saved_steps(directory)):
        with contextlib.suppress(CheckpointError):  # which whoever takes it up will say
            return step, Checkpoint(checkpoint_path(directory, step)).manifest.chain
    return None


def decide(
    offers: Sequence[Offer], recipe: Recipe, *, layers: int, hidden_size: int
) -> tuple[ClusterPartition, str]:
    """The cut for these clusters, and a warning if it does not seem to fit their memory.

    Args:
        offers: of the members, in order.
        recipe: with a chain.
        layers: decoder layers of the model.
        hidden_size: its width.
    """
    assert recipe.chain is not None
    choice = _Choice(offers, recipe, layers)
    covers = [recipe.chain.cover or 0] * (len(offers) - 1)
    if not offers[0].costs_N:
        return choice.cut(choice.settled or choice.by_ranks(), covers), ""
    if recipe.chain.cover is None:
        period_s = choice.period_s(choice.fitting(covers) or choice.roomiest(covers))
        covers = [_cover(recipe, pair, period_s, hidden_size) for pair in pairwise(choice.names)]
        while any(covers) and choice.fitting(covers) is None:
            covers = [count // 2 for count in covers]
    bounds = choice.fitting(covers)
    if bounds is not None:
        return choice.cut(bounds, covers), ""
    bounds = choice.roomiest(covers)
    filled, name = max(
        (choice.filled(at, bounds[at], bounds[at + 1], covers), name) for at, name in enumerate(choice.names)
    )
    warning = (
        f"its layers may not fit cluster {name}: they take about {filled:.0%} of the memory that a rank can use; a "
        f"higher train.accumulation or model.activation_checkpointing needs less"
    )
    return choice.cut(bounds, covers), warning


class _Choice:
    """Cuts among which to choose, as bounds in decoder layers; see `decide` for the arguments."""

    def __init__(self, offers: Sequence[Offer], recipe: Recipe, layers: int) -> None:
        self._offers, self._layers, self._micro_batches = offers, layers, recipe.train.accumulation
        self._topology = recipe.fleet()
        self.names = [self._topology.names[offer.cluster] for offer in offers]
        self._stages_C = [recipe.stages_of(name) for name in self.names]
        _, stored = max(
            (offer.saved for offer in offers if offer.saved), key=lambda it: it[0], default=(0, {})
        )
        self.settled: list[int] | None = None
        """What the recipe says, else the newest checkpoint, if that is about these clusters."""
        for given in (stored, recipe.given_layers or {}):
            counts = [given.get(name, 0) for name in self.names]
            if sum(counts) == layers and all(map(operator.ge, counts, self._stages_C)):
                self.settled = [0, *accumulate(counts)]

    def cut(self, bounds: Sequence[int], covers: Sequence[int]) -> ClusterPartition:
        more = (min(count, self._micro_batches - 1) for count in warmup_counts(self._stages_C, covers))
        counts = tuple(high - low for low, high in pairwise(bounds))
        return ClusterPartition(tuple(offer.cluster for offer in self._offers), counts, tuple(more))

    def period_s(self, bounds: Sequence[int]) -> float:
        """What a micro-batch takes on the slowest stage."""
        return max(self._seconds(at, low, high) for at, (low, high) in enumerate(pairwise(bounds)))

    def fitting(self, covers: Sequence[int]) -> list[int] | None:
        """The fastest that fits; None if none does."""
        seconds, bounds = self._best(
            lambda at, low, high: (
                self._seconds(at, low, high) if self.filled(at, low, high, covers) <= 1 else math.inf
            )
        )
        return bounds if seconds < math.inf else None

    def roomiest(self, covers: Sequence[int]) -> list[int]:
        """That whose fullest cluster is least full."""
        return self._best(lambda at, low, high: self.filled(at, low, high, covers))[1]

    def by_ranks(self) -> list[int]:
        """Without measurements."""
        sizes = [self._topology.sizes[offer.cluster] for offer in self._offers]
        return self._best(lambda at, low, high: (high - low) / sizes[at])[1]

    def filled(self, at: int, low: int, high: int, covers: Sequence[int]) -> float:
        """Part of what a rank of a cluster's first stage can use of its memory."""
        memory_bytes, stages = self._offers[at].memory_bytes, self._stages_C[at]
        if memory_bytes is None:
            return 0.0
        flying = min(stages + warmup_counts(self._stages_C, covers)[at], self._micro_batches)
        taken = sum(cost.state_bytes + flying * cost.activation_bytes for cost in self._costs(at, low, high))
        return taken / stages / (USABLE_SHARE * memory_bytes)

    def _seconds(self, at: int, low: int, high: int) -> float:
        return sum(cost.seconds for cost in self._costs(at, low, high)) / self._stages_C[at]

    def _costs(self, at: int, low: int, high: int) -> Sequence[Cost]:
        own = to_pipeline_layers(range(low, high), self._layers)
        return self._offers[at].costs_N[own.start : own.stop]

    def _best(self, cost: Callable[[int, int, int], float]) -> tuple[float, list[int]]:
        if self.settled is not None:
            return max(cost(at, *held) for at, held in enumerate(pairwise(self.settled))), self.settled
        return minimax_partition(
            self._layers,
            len(self._offers),
            lambda at, low, high: cost(at, low, high) if high - low >= self._stages_C[at] else math.inf,
        )


def _cover(recipe: Recipe, pair: tuple[str, str], period_s: float, hidden_size: int) -> int:
    """Of the link between two neighbours."""
    assert recipe.chain is not None
    topology = recipe.fleet()
    there, back = topology.link(*pair), topology.link(*reversed(pair))
    rows = math.ceil(recipe.train.batch / recipe.train.accumulation) * recipe.data.sequence_length
    item_bytes = 2 if is_bf16(recipe.deepspeed_config(pair[0])) else 4
    forward, backward = ROW_LEVELS[recipe.chain.rows].row_bytes(hidden_size, item_bytes)
    needed = link_warmup(
        period_s=period_s,
        there_s=rows * forward / there.bandwidth_bytes_per_s,
        back_s=rows * backward / back.bandwidth_bytes_per_s,
        rtt_s=there.one_way_s + there.jitter_s + back.one_way_s + back.jitter_s,
    )
    return min(needed, recipe.train.accumulation)
