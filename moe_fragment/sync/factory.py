"""What a recipe's `sync` section means for a cluster's engine: the trunk, and each replica set of experts.

One object per thing that is kept together: the trunk among all clusters, and the experts of each replica set among the
clusters that hold them, with the same strategy. Every cluster has all of these objects, with nothing in those that do
not concern it, because the clusters meet for each.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch

from moe_fragment.codecs import Codec
from moe_fragment.fabric import Fabric
from moe_fragment.models.fragment import Fragmented
from moe_fragment.schema import ConfigError
from moe_fragment.sync import (
    AsynchronousSync,
    CanonicalVector,
    FlatRun,
    GradientSync,
    Guard,
    MixingSync,
    OuterSGD,
    ParameterSync,
    Policy,
    RailVector,
    Rounds,
    SyncConfig,
    SyncReport,
)
from moe_fragment.sync.canonical import clip
from moe_fragment.sync.fragments import split, units
from moe_fragment.sync.sharded_state import Shard, ShardedState, early_parts
from moe_fragment.sync.state import Reader, StoredPiece

_MOST_FRAGMENTS = 8
Holders = tuple[int, ...]
"""Indices of the clusters that hold a copy of the same parameters."""


class Domain:
    """Parameters that the same clusters hold copies of: canonical names, and elements by name."""

    def __init__(self, among: Holders, sizes: dict[str, int], *, experts: bool) -> None:
        self.among = among
        self.sizes = sizes
        self.experts = experts


class FleetSync:
    """Every method is collective over the fleet unless it says otherwise.

    Args:
        config: the `sync` section.
        shards: of this rank's engine.
        fabric: of this rank.
        fragmented: tells trunk from experts, and where experts have copies.

    Raises:
        ConfigError: the trunk cannot be cut into as many fragments.
    """

    def __init__(
        self, config: SyncConfig, shards: ShardedState, fabric: Fabric, fragmented: Fragmented
    ) -> None:
        self.config = config
        self._shards = shards
        self._fabric = fabric
        trunk = Domain(fabric.everybody, shards.sizes(experts=False), experts=False)
        if (shared := shards.engine.shared) is not None:
            common = {name: size for name, size in trunk.sizes.items() if name in shared.names}
            trunk = Domain(shared.among, common, experts=False)
        holders, sizes = expert_holders(shards, fragmented), shards.sizes(experts=True)
        replicas = [
            Domain(among, {name: sizes[name] for name in sizes if holders[name] == among}, experts=True)
            for among in fragmented.replica_sets()
        ]
        domains = [trunk, *replicas]
        self.domains = domains
        """The trunk first."""
        layers = len(fragmented.placement.layers)
        self.gradients: list[GradientSync] = []
        """One for each domain, and then those of `early`, which the trunk's is without."""
        self.early: list[GradientSync] = []
        """Parts of the trunk that leave during the last backward, in that order."""
        self.rounds: list[ParameterSync] = []
        self.mixings: list[MixingSync] = []
        self.asynchronous: AsynchronousSync | None = None
        if config.is_asynchronous:
            self.asynchronous = self._asynchronous(domains, layers)
        elif config.is_gradient:
            parts = early_parts(shards.engine, trunk.sizes) if config.early else []
            rest = {
                name: size for name, size in trunk.sizes.items() if not any(name in part for part in parts)
            }
            self.early = [self._gradient(Domain(trunk.among, part, experts=False)) for part in parts]
            late = [Domain(trunk.among, rest, experts=False), *replicas]
            self.gradients = [*map(self._gradient, late), *self.early]
        elif config.only_mixes:
            if replicas:
                raise ConfigError("sync.rounds: one round per sync does not work with replicated experts")
            self.mixings = [self._mixing(trunk)]
        else:
            self.rounds = [self._parameter(domain, layers) for domain in domains]
        self._mirrored: RailVector | None = None
        copied = set().union(*fabric.cluster_gather({shard.name for shard in shards.mirrors}))
        if copied and not self.gradients:
            self._mirrored = self._vector({name: trunk.sizes[name] for name in copied})

    @property
    def trunk_is_global(self) -> bool:
        """Whether every step leaves all trunk copies equal."""
        return bool(self.gradients)

    # -- construction ------------------------------------------------------------------------------------------

    def _vector(self, sizes: Mapping[str, int]) -> RailVector:
        vector = CanonicalVector(sizes)
        return RailVector(
            self._fabric,
            vector,
            self._runs(vector, self._shards.shards),
            mirrors=self._runs(vector, self._shards.mirrors),
        )

    def window(self, domain: Domain, start: int, size: int) -> RailVector:
        """Some elements of a domain's canonical vector, for weights or moments; collective over the cluster."""
        vector = CanonicalVector(domain.sizes)
        return RailVector(
            self._fabric,
            CanonicalVector({"window": size}),
            clip(self._runs(vector, self._shards.shards), start, size),
            mirrors=clip(self._runs(vector, self._shards.mirrors), start, size),
        )

    @staticmethod
    def _runs(vector: CanonicalVector, shards: Sequence[Shard]) -> list[FlatRun]:
        return [
            FlatRun(vector.starts[shard.name] + shard.offset, shard.size, shard.flat, shard.position)
            for shard in shards
            if shard.name in vector.sizes
        ]

    def _codec(self) -> Codec:
        codec = self.config.build_codec()
        codec.lender = self._shards.engine.device
        return codec

    def _gradient(self, domain: Domain) -> GradientSync:
        return GradientSync(
            self._vector(domain.sizes),
            butterfly=self.config.traits.pairwise,
            codec=self._codec(),
            error_feedback=self.config.error_feedback,
            divide_by=self.config.divide_by,
            among=domain.among,
        )

    def _parameter(self, domain: Domain, layers: int) -> ParameterSync:
        config = self.config
        try:
            fragments = self._split(domain, layers)
            rounds = Rounds(
                every=config.every,
                outer=self._outer(),
                overlap=config.overlap,
                mix=config.mix,
                butterfly=config.traits.pairwise,
                weights=config.weights,
                divide_by=config.divide_by,
                check_every=config.check_every,
            )
            return ParameterSync(
                [self._vector(sizes) for sizes in fragments],
                rounds,
                masters=self._shards.masters,
                publish=self._shards.publish_masters,
                codec=self._codec(),
                error_feedback=config.error_feedback,
                guard=self._guard(domain),
                gradients=self._shards.mean_gradients,
                among=domain.among,
            )
        except ValueError as error:
            raise ConfigError(f"sync: {error}") from None

    def _guard(self, domain: Domain) -> Guard | None:
        guard = self.config.guard
        if guard is None:
            return None
        return Guard(guard.warn, guard.refuse, guard.experts if domain.experts else 1.0)

    def _outer(self) -> OuterSGD:
        outer = self.config.outer
        return OuterSGD(outer.learning_rate, outer.momentum, outer.nesterov)

    def _split(self, domain: Domain, layers: int) -> list[dict[str, int]]:
        """Fragments; as many on clusters that hold nothing of it. Of experts in few layers, some are empty."""
        config = self.config
        wanted = config.fragments or (min(layers, _MOST_FRAGMENTS) if config.traits.in_parts else 1)
        filled = min(wanted, units(domain.sizes)) if domain.experts or not config.fragments else wanted
        parts = split(domain.sizes, filled) if filled else []
        return [*parts, *({} for _ in range(wanted - filled))]

    def _asynchronous(self, domains: Sequence[Domain], layers: int) -> AsynchronousSync:
        config, everybody = self.config, self._fabric.everybody
        partly = [domain.among for domain in domains if domain.among != everybody]
        if partly:
            names = " and ".join(self._fabric.names[cluster] for cluster in partly[0])
            raise ConfigError(
                f"sync.strategy: {config.strategy} keeps together what all clusters hold; experts that {names} "
                f"share must be on all clusters or on one"
            )
        sizes = {name: size for domain in domains for name, size in domain.sizes.items()}
        options = config.traits.options
        policy = Policy(
            self._outer(),
            quorum=config.quorum,
            grace=config.grace if "grace" in options else 0.0,
            overlap=config.overlap,
            merge=config.merge if "merge" in options else "average",
            staleness=config.staleness if "staleness" in options else None,
        )
        try:
            fragments = self._split(Domain(everybody, sizes, experts=False), layers)
        except ValueError as error:
            raise ConfigError(f"sync: {error}") from None
        return AsynchronousSync(
            [self._vector(part) for part in fragments],
            policy,
            every=config.every,
            by_pace=config.by_pace,
            masters=self._shards.masters,
            publish=self._shards.publish_masters,
            codec=self._codec(),
            error_feedback=config.error_feedback,
        )

    def _mixing(self, domain: Domain) -> MixingSync:
        return MixingSync(
            self._vector(domain.sizes),
            every=self.config.every,
            masters=self._shards.masters,
            publish=self._shards.publish_masters,
        )

    # -- steps -------------------------------------------------------------------------------------------------

    def begin(self, step: int) -> None:
        """Lets asynchronous clusters go their own ways: before the first step of a life, and when they have met."""
        if self.asynchronous is not None:
            self.asynchronous.begin(step)

    def come_together(self, step: int, *, last: bool) -> bool:
        """Lets asynchronous clusters wait for each other; see `AsynchronousSync.come_together`."""
        return self.asynchronous is None or self.asynchronous.come_together(step, last=last)

    def read_by(self) -> list[int] | None:
        """Under an asynchronous strategy, `AsynchronousSync.read_by`."""
        return None if self.asynchronous is None else self.asynchronous.read_by()

    def align(self, flats: Sequence[torch.Tensor]) -> None:
        """Make gradients that two stages hold copies of the same to the bit; DeepSpeed sums them in two orders.

        Collective over the cluster. A gradient strategy's sum does it on the way.
        """
        if self._mirrored is not None:
            self._mirrored.distribute(self._mirrored.collect(flats), flats)

    def reduce(
        self, flats: Sequence[torch.Tensor], *, step: int, meanwhile: Callable[[], None] = lambda: None
    ) -> float:
        """Sum gradients in place under a gradient strategy; `meanwhile` may complete those of experts, while the
        trunk's travel.

        Returns:
            the squared norm of this gateway's interval of the trunk's sum; 0 on other ranks.
        """
        first = step * len(self.gradients)
        square = self.gradients[0].reduce(flats, seed=first, meanwhile=meanwhile)
        for seed, sync in enumerate(self.gradients[1 : len(self.domains)], first + 1):
            sync.reduce(flats, seed=seed)
        return sum((sync.receive(flats) for sync in self.early), square)

    def send_early(self, part: int, interval: torch.Tensor, step: int) -> None:
        """Start the sum of one of `early`, which `reduce` waits for. No collective."""
        self.early[part].send(
            interval, seed=step * len(self.gradients) + len(self.domains) + part, early=True
        )

    def settle(self, committed: bool) -> None:
        """End a step of a gradient strategy. No collective."""
        for sync in self.gradients:
            sync.settle(committed)

    def after_step(
        self,
        step: int,
        tokens: float,
        *,
        read: int | None = None,
        last: bool = False,
        tell: Callable[[Sequence[SyncReport], int], None] = lambda *_: None,
    ) -> list[SyncReport]:
        """What is due after fleet step `step`, counted from 1; see the strategies' own.

        `tell` gets the reports and the step, also when the experts' merge raises after the trunk's has failed.
        """
        reports: list[SyncReport] = []
        try:
            for index, sync in enumerate(self.rounds):
                reports += [
                    replace(report, experts=index > 0) for report in sync.after_step(step, tokens, last=last)
                ]
            for mixing in self.mixings:
                reports += mixing.after_step(step)
            if self.asynchronous is not None:
                reports += self.asynchronous.after_step(step, tokens, read=read, last=last)
        finally:
            tell(reports, step)
        return reports

    @property
    def is_under_way(self) -> bool:
        """Whether clusters that train apart are in the middle of a merge; the same on all. No collective."""
        return any(sync.is_under_way for sync in self.rounds)

    def codec_loss(self) -> tuple[float, ...]:
        """Sums of `GradientSync.codec_loss`."""
        return tuple(sum(sync.codec_loss[part] for sync in self.gradients) for part in range(4))

    # -- state -------------------------------------------------------------------------------------------------

    def state(self) -> Iterator[StoredPiece]:
        """What a checkpoint must hold of this rank. No collective."""
        for gradient in self.gradients:
            yield from gradient.state()
        for sync in self.rounds:
            yield from sync.state()
        if self.asynchronous is not None:
            yield from self.asynchronous.state()

    def numbers(self) -> dict[str, Any]:
        """The rest of the state, for JSON."""
        return {
            "rounds": [sync.numbers() for sync in self.rounds],
            "again": [mixing.again for mixing in self.mixings],
            "pushed": self.asynchronous.numbers() if self.asynchronous is not None else None,
            "ended": self.ended,
        }

    @staticmethod
    def afresh(numbers: Mapping[str, Any]) -> dict[str, Any]:
        """Another cluster's `numbers` for one that starts from its global copies and has trained on nothing since."""
        rounds = [
            {**one, "own": [{**fragment, "tokens": 0.0} for fragment in one["own"]]}
            for one in numbers["rounds"]
        ]
        pushed = numbers["pushed"]
        if pushed is not None:
            fragments = [{**fragment, "tokens": 0.0, "steps": 0} for fragment in pushed["fragments"]]
            pushed = {**pushed, "fragments": fragments, "outstanding": None}
        return {**numbers, "rounds": rounds, "pushed": pushed}

    def restore(self, read: Reader, numbers: Mapping[str, Any], holds: Callable[[str, str], bool]) -> None:
        """Inverse of `state` and `numbers`, whatever layout wrote them. No collective.

        Args:
            read: gives any range of what was stored.
            numbers: what `numbers` gave.
            holds: whether anything of a kind of a parameter is stored.

        Raises:
            ValueError: they are of another strategy, or of other fragments.
        """
        stored = len(numbers["rounds"]), len(numbers["again"]), numbers["pushed"] is None
        if stored != (len(self.rounds), len(self.mixings), self.asynchronous is None):
            raise ValueError("sync.strategy: the checkpoint was written under another kind of strategy")
        for gradient in self.gradients:
            gradient.restore(read)
        for sync, own in zip(self.rounds, numbers["rounds"], strict=True):
            sync.restore(read, own)
        for mixing, again in zip(self.mixings, numbers["again"], strict=True):
            mixing.again = again
        if self.asynchronous is not None:
            self.asynchronous.restore(read, numbers["pushed"], holds=holds)

    @property
    def ended(self) -> bool:
        """Whether nothing is left to merge at the end of a run. No collective."""
        if self.asynchronous is not None:
            return self.asynchronous.ended
        return all(sync.ended for sync in self.rounds)

    def agreement(self) -> dict[str, Any]:
        """What must be the same on all clusters before they go on together; collective over the cluster."""
        return {
            "global copy": self.rounds[0].digest() if self.rounds else None,
            "schedule of merges": [sync.schedule() for sync in self.rounds],
            "failed mixing": [mixing.again for mixing in self.mixings],
        }


def expert_holders(shards: ShardedState, fragmented: Fragmented) -> dict[str, Holders]:
    """The clusters that hold a copy, for every canonical expert of this cluster."""
    found = {}
    for name in shards.sizes(experts=True):
        parameter, _, expert = name.partition("#")
        found[name] = fragmented.holders(parameter, int(expert))
    return found
