"""The implementations of `SyncStrategy`: gradient all-reduce, gossip, DiLoCo, overlapped and asynchronous sync."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch

from moe_fragment.codecs import Codec
from moe_fragment.fabric import Fabric
from moe_fragment.prose import join_names
from moe_fragment.schema import ConfigError
from moe_fragment.settings.fragments import max_fragments, split
from moe_fragment.settings.sync import SyncConfig
from moe_fragment.sync.all_reduce import GradientSync
from moe_fragment.sync.async_syncer import Policy
from moe_fragment.sync.asynchronous import AsynchronousSync
from moe_fragment.sync.butterfly import MixingSync
from moe_fragment.sync.diloco import ParameterSync
from moe_fragment.sync.diloco_groups import run_in_turn, run_jointly
from moe_fragment.sync.diloco_state import Rounds
from moe_fragment.sync.divergence_guard import Guard
from moe_fragment.sync.outer_optimizer import OuterSGD
from moe_fragment.sync.overlapped import OverlappedSync
from moe_fragment.sync.protocol import Contains, SyncStrategy
from moe_fragment.sync.replicas import ReplicaGroup, ReplicaLayout, replica_groups
from moe_fragment.sync.report import SyncReport
from moe_fragment.sync.sharded.rail_vector import RailVector
from moe_fragment.sync.sharded_state import ShardedState, early_parts
from moe_fragment.sync.state import Reader, StoredPiece


def build_sync_strategy(config: SyncConfig, shards: ShardedState, fabric: Fabric) -> SyncStrategy:
    """Build the strategy that `config` selects. Collective over the cluster.

    Raises:
        ConfigError: the strategy does not support this model's placement or number of fragments.
    """
    layout = ReplicaLayout(fabric, shards, replica_groups(fabric, shards))
    if config.is_gradient:
        return AllReduceStrategy(config, layout)
    if config.is_pairwise:
        return GossipStrategy(config, layout)
    try:
        if config.traits.overlaps_interval:
            return OverlappedStrategy(config, layout)
        return AsyncStrategy(config, layout) if config.is_asynchronous else DiLoCoStrategy(config, layout)
    except ConfigError:
        raise
    except ValueError as error:
        raise ConfigError(f"sync: {error}") from None


class AllReduceStrategy(SyncStrategy):
    """Sums gradients across clusters in every step, optionally overlapped with the last backward."""

    reduces_gradients = True

    def __init__(self, config: SyncConfig, layout: ReplicaLayout) -> None:
        self.layout = layout
        trunk, *experts = layout.groups
        buckets = early_parts(layout.shards.engine, trunk.sizes) if config.overlap_grad_reduce else []
        rest = {name: size for name, size in trunk.sizes.items() if not any(name in part for part in buckets)}
        groups = [replace(trunk, sizes=rest), *experts, *(replace(trunk, sizes=part) for part in buckets)]
        self._syncs = [
            GradientSync(
                layout.vector(group.sizes),
                butterfly=config.traits.pairwise,
                codec=_codec(config, layout),
                error_feedback=config.error_feedback,
                divide_by=config.divide_by,
                among=group.among,
                requantize=config.requantizes,
            )
            for group in groups
        ]
        self._first_bucket = len(layout.groups)
        self.buckets = [sync.vector for sync in self._syncs[self._first_bucket :]]

    def send_bucket(self, index: int, gradient: torch.Tensor, step: int) -> None:
        index += self._first_bucket
        self._syncs[index].send_bucket(gradient, seed=step * len(self._syncs) + index)

    def reduce(self, flats: Sequence[torch.Tensor], *, step: int, overlap: Callable[[], None]) -> float:
        seed = step * len(self._syncs)
        square = self._syncs[0].reduce(flats, seed=seed, meanwhile=overlap)
        for index in range(1, self._first_bucket):
            self._syncs[index].reduce(flats, seed=seed + index)
        return sum((sync.receive(flats) for sync in self._syncs[self._first_bucket :]), square)

    def finish_step(self, committed: bool) -> None:
        for sync in self._syncs:
            sync.finish_step(committed)

    def codec_loss(self) -> tuple[float, ...]:
        return tuple(sum(sync.codec_loss[part] for sync in self._syncs) for part in range(4))

    def state_tensors(self) -> Iterator[StoredPiece]:
        return (piece for sync in self._syncs for piece in sync.state())

    def load_state_dict(self, state: Mapping[str, Any], read: Reader, contains: Contains) -> None:
        _check_kind(state)
        for sync in self._syncs:
            sync.restore(read)


class DiLoCoStrategy(SyncStrategy):
    """Takes synchronous outer steps at a fixed interval: DiLoCo, Streaming DiLoCo and local SGD."""

    def __init__(self, config: SyncConfig, layout: ReplicaLayout) -> None:
        self.layout, guard = layout, config.guard
        rounds = _rounds(config)
        self.syncs = [
            ParameterSync(
                _fragments(config, layout, group),
                rounds,
                masters=layout.shards.masters,
                publish=layout.shards.publish_masters,
                codec=_codec(config, layout),
                error_feedback=config.error_feedback,
                guard=Guard(guard.warn, guard.refuse, guard.experts if group.experts else 1.0)
                if guard
                else None,
                gradients=layout.shards.mean_gradients,
                among=group.among,
                health=layout.health,
            )
            for group in layout.groups
        ]
        self._is_whole = len(self.syncs[0].fragments) == 1 and not config.overlap

    @property
    def in_flight(self) -> bool:
        return any(sync.in_flight for sync in self.syncs)

    @property
    def ended(self) -> bool:
        return all(sync.ended for sync in self.syncs)

    def mark_unsynced(self) -> None:
        for sync in self.syncs:
            for fragment in sync.fragments:
                fragment.ended = False

    def _outer_steps(
        self, step: int, tokens: float, consumed: int | None, last: bool
    ) -> Iterator[SyncReport]:
        layout = self.layout
        is_left_out = False
        for sync in self.syncs:
            sync.advance(step, tokens, last=last)
        for report in self._run_due(step, last=last):
            is_left_out = is_left_out or layout.fabric.cluster in report.poisoned
            yield report
        if is_left_out:
            for sync in self.syncs:
                sync.discard_local_progress()
            layout.shards.reset_moments()
            layout.health.record_restore()

    def _run_due(self, step: int, *, last: bool) -> Iterator[SyncReport]:
        run_groups = run_jointly if self._is_whole else run_in_turn
        return run_groups(self.syncs, step, last=last)

    def fingerprint(self) -> dict[str, Any]:
        schedules = [sync.schedule() for sync in self.syncs]
        return {"global weights": self.syncs[0].digest(), "outer-step schedule": schedules}

    def state_dict(self) -> dict[str, Any]:
        return super().state_dict() | {"rounds": [sync.metadata() for sync in self.syncs]}

    def state_tensors(self) -> Iterator[StoredPiece]:
        return (piece for sync in self.syncs for piece in sync.state(copy=False))

    def load_state_dict(self, state: Mapping[str, Any], read: Reader, contains: Contains) -> None:
        _check_kind(state, rounds=len(self.syncs))
        for sync, metadata in zip(self.syncs, state["rounds"], strict=True):
            sync.restore(read, metadata)


class OverlappedStrategy(DiLoCoStrategy):
    """Averages the trunk and the replicated experts as one vector, while the next local steps run."""

    def __init__(self, config: SyncConfig, layout: ReplicaLayout) -> None:
        self.layout = layout
        self._sync = OverlappedSync(
            [layout.vector(_single_group(config, layout).sizes)],
            _rounds(config),
            masters=layout.shards.masters,
            publish=layout.shards.publish_masters,
            codec=_codec(config, layout),
            error_feedback=config.error_feedback,
            gradients=layout.shards.mean_gradients,
            health=layout.health,
        )
        self.syncs = [self._sync]

    def start(self, step: int) -> None:
        self._sync.agree_on_unfinished()

    def cancel_in_flight(self) -> None:
        self._sync.cancel()

    def request_full_sync(self) -> None:
        self._sync.must_block = True

    def _run_due(self, step: int, *, last: bool) -> Iterator[SyncReport]:
        return self._sync.outer_steps(step, last=last)

    def state_dict(self) -> dict[str, Any]:
        # With an entry per replica group, as under `local_sgd`, a run can resume with either strategy.
        state = super().state_dict()
        return state | {"rounds": state["rounds"] * len(self.layout.groups)}

    def load_state_dict(self, state: Mapping[str, Any], read: Reader, contains: Contains) -> None:
        _check_kind(state, rounds=len(self.layout.groups))
        self._sync.restore_with_unfinished(read, state["rounds"][0], contains)


class GossipStrategy(SyncStrategy):
    """Averages the trunk with one other cluster per sync.

    The partner changes from sync to sync, in the same order as in a butterfly all-reduce.
    """

    def __init__(self, config: SyncConfig, layout: ReplicaLayout) -> None:
        if len(layout.groups) > 1:
            raise ConfigError(
                "sync.rounds: gossip averaging (one partner cluster per sync) does not work with replicated experts; "
                "set sync.rounds to all"
            )
        self.layout, shards, trunk = layout, layout.shards, layout.vector(layout.groups[0].sizes)
        self._sync = MixingSync(
            trunk,
            every=config.every,
            masters=shards.masters,
            publish=shards.publish_masters,
            health=layout.health,
        )

    def _outer_steps(
        self, step: int, tokens: float, consumed: int | None, last: bool
    ) -> Iterator[SyncReport]:
        yield from self._sync.after_step(step)

    def fingerprint(self) -> dict[str, Any]:
        return {"pending sync retry": self._sync.again}

    def state_dict(self) -> dict[str, Any]:
        return super().state_dict() | {"again": [self._sync.again]}

    def load_state_dict(self, state: Mapping[str, Any], read: Reader, contains: Contains) -> None:
        _check_kind(state, again=1)
        (self._sync.again,) = state["again"]


class AsyncStrategy(SyncStrategy):
    """Pushes updates to a parameter server without waiting for other clusters, as in Decoupled DiLoCo."""

    def __init__(self, config: SyncConfig, layout: ReplicaLayout) -> None:
        self.layout = layout
        options = config.traits.options
        policy = Policy(
            _outer_optimizer(config),
            quorum=config.quorum,
            grace=config.grace if "grace" in options else 0.0,
            overlap=config.overlap,
            merge=config.merge if "merge" in options else "average",
            staleness=config.staleness if "staleness" in options else None,
        )
        self.client = AsynchronousSync(
            _fragments(config, layout, _single_group(config, layout)),
            policy,
            every=config.every,
            by_pace=config.scale_interval_by_speed,
            masters=layout.shards.masters,
            publish=layout.shards.publish_masters,
            codec=_codec(config, layout),
            error_feedback=config.error_feedback,
            health=layout.health,
        )

    @property
    def ended(self) -> bool:
        return self.client.ended

    def start(self, step: int) -> None:
        self.client.begin(step)

    def barrier(self, step: int, *, last: bool) -> bool:
        return self.client.barrier(step, last=last)

    def _outer_steps(
        self, step: int, tokens: float, consumed: int | None, last: bool
    ) -> Iterator[SyncReport]:
        reports = self.client.after_step(step, tokens, read=consumed, last=last)
        if any(self.layout.fabric.cluster in report.poisoned for report in reports):
            self.layout.shards.reset_moments()
        yield from reports

    def close(self) -> None:
        self.client.close()

    def merged_positions_by_part(self) -> list[list[int]]:
        return self.client.merged_positions_by_part()

    def discard_local_progress(self) -> None:
        self.client.discard_local_progress()

    def state_dict(self) -> dict[str, Any]:
        return super().state_dict() | {"pushed": self.client.metadata()}

    def state_tensors(self) -> Iterator[StoredPiece]:
        return self.client.state()

    def load_state_dict(self, state: Mapping[str, Any], read: Reader, contains: Contains) -> None:
        _check_kind(state, pushed=True)
        self.client.restore(read, state["pushed"], holds=contains)


def without_local_progress(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of a peer's sync `state_dict` for a cluster that restarts from the global weights.

    Such a cluster has no local updates, so the counts of tokens and steps since the last sync are set to zero. Any
    update that still awaits the parameter server's reply is dropped.
    """
    rounds = [
        {**group, "own": [{**fragment, "tokens": 0.0} for fragment in group["own"]]}
        for group in state["rounds"]
    ]
    if (pushed := state["pushed"]) is not None:
        fragments = [{**fragment, "tokens": 0.0, "steps": 0} for fragment in pushed["fragments"]]
        pushed = {**pushed, "fragments": fragments, "outstanding": None}
    return {**state, "rounds": rounds, "pushed": pushed}


def _check_kind(state: Mapping[str, Any], *, rounds: int = 0, again: int = 0, pushed: bool = False) -> None:
    if (len(state["rounds"]), len(state["again"]), state["pushed"] is not None) != (rounds, again, pushed):
        raise ValueError(
            "sync.strategy: the checkpoint was written with an incompatible sync strategy; restore the previous sync "
            "settings, or start a run with a new name"
        )


def _codec(config: SyncConfig, layout: ReplicaLayout) -> Codec:
    codec = config.build_codec()
    codec.accelerator = layout.shards.engine.device
    return codec


def _rounds(config: SyncConfig) -> Rounds:
    return Rounds(
        every=config.every,
        outer=_outer_optimizer(config),
        overlap=config.overlap,
        mix=config.mix,
        butterfly=config.traits.pairwise,
        weights=config.weight_by,
        divide_by=config.divide_by,
        check_every=config.checksum_every,
        requantize=config.requantizes,
    )


def _single_group(config: SyncConfig, layout: ReplicaLayout) -> ReplicaGroup:
    """Return the trunk and the replicated experts as one group, or raise `ConfigError` if their clusters differ."""
    fabric = layout.fabric
    for group in layout.groups:
        if group.among != fabric.all_clusters:
            names = join_names(fabric.names[cluster] for cluster in group.among)
            advice = "" if config.is_asynchronous else "; use local_sgd, which can also resume this run"
            raise ConfigError(
                f"sync.strategy: {config.strategy} requires each expert to be on exactly one cluster or on all "
                f"clusters, but some experts are replicated only on {names}{advice}"
            )
    sizes = {name: size for group in layout.groups for name, size in group.sizes.items()}
    return ReplicaGroup(fabric.all_clusters, sizes)


def _outer_optimizer(config: SyncConfig) -> OuterSGD:
    return OuterSGD(config.outer.learning_rate, config.outer.momentum, config.outer.nesterov)


def _fragments(config: SyncConfig, layout: ReplicaLayout, group: ReplicaGroup) -> list[RailVector]:
    """Split a group of replicated parameters into Streaming DiLoCo fragments.

    All clusters need the same number of fragments. If the group is too small to fill that many, empty fragments are
    appended.
    """
    wanted = config.fragment_count(len(layout.shards.engine.fragmented.placement.layers))
    filled = min(wanted, max_fragments(group.sizes)) if group.experts or not config.fragments else wanted
    parts = split(group.sizes, filled) if filled else []
    return [layout.vector(sizes) for sizes in parts + [{}] * (wanted - filled)]
