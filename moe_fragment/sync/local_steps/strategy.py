"""Strategies whose clusters take local steps, and combine their weights in outer steps.

Each cluster clips its own gradients. Those of the trunk and of the experts that all clusters hold are averaged over the
cluster's tokens. The other experts receive the fleet's tokens, so theirs are averaged over the fleet. Unless tokens
leave their cluster, the clusters step independently, without a rendezvous or a vote between them.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch

from moe_fragment.prose import join_names
from moe_fragment.schema import ConfigError
from moe_fragment.settings.fragments import max_fragments, split
from moe_fragment.settings.sync import SyncConfig
from moe_fragment.sync.buffer_ranges import BufferRanges, squared_norms
from moe_fragment.sync.catch_up import CatchUp
from moe_fragment.sync.data_assignment import DataAssignment, DataPlan
from moe_fragment.sync.data_votes import part_name
from moe_fragment.sync.divergence_guard import Guard
from moe_fragment.sync.gradient_check import GradientCheck
from moe_fragment.sync.local_steps import saved_state
from moe_fragment.sync.local_steps.catch_up import DiLoCoCatchUp
from moe_fragment.sync.local_steps.data import LocalStepsData
from moe_fragment.sync.local_steps.diloco import ParameterSync, run_in_turn, run_jointly
from moe_fragment.sync.local_steps.fragment import DiLoCoFragment, Rounds
from moe_fragment.sync.outer_optimizer import OuterOptimizer, OuterSGD
from moe_fragment.sync.protocol import (
    INCOMPATIBLE_CHECKPOINT,
    GradientNorms,
    GradientScale,
    Rebuild,
    StepBallot,
    SyncStrategy,
)
from moe_fragment.sync.replicas import ReplicaGroup, ReplicaLayout
from moe_fragment.sync.report import SyncReport
from moe_fragment.sync.sharded.rail_vector import RailVector
from moe_fragment.sync.state import Contains, Reader, StoredPiece


class LocalStepsStrategy(SyncStrategy):
    """What all strategies with local steps share. `outer` replaces the optimizer that `config` describes."""

    def __init__(
        self, config: SyncConfig, layout: ReplicaLayout, outer: OuterOptimizer | None, *, lockstep: bool
    ) -> None:
        self.layout = layout
        self.lockstep = lockstep
        self.gradient_check = GradientCheck(layout.health)
        self._config = config
        self._outer = outer or OuterSGD(
            config.outer.learning_rate, config.outer.momentum, config.outer.nesterov
        )
        self._mirrors = BufferRanges(layout.shards.mirrors)
        self.catch_up = self._build()

    @abstractmethod
    def _build(self) -> CatchUp:
        """Create the strategy's state, and return the object that sends that state to a returning cluster."""

    def reduce(
        self, flats: Sequence[torch.Tensor], *, step: int, overlap: Callable[[], None]
    ) -> GradientNorms:
        layout = self.layout
        layout.align_tied_gradients(flats)
        overlap()
        replicated, pinned = squared_norms(flats, layout.replicated, layout.pinned)
        square = float(layout.fabric.cluster_sum(torch.tensor([replicated], dtype=torch.float64)))
        return GradientNorms(trunk=square, experts=pinned, own=square)

    def gradient_scale(self, ballots: Mapping[int, StepBallot], expected_tokens: int) -> GradientScale:
        own = ballots[self.layout.fabric.cluster]
        terms = sum(ballot.terms for ballot in ballots.values())
        return GradientScale.of(
            expected_tokens / own.terms if own.terms else 0.0,
            expected_tokens / terms if terms else 0.0,
            trunk_square=own.trunk_square,
            expert_square=own.expert_square,
        )

    def scale_and_clip(self, flats: list[torch.Tensor], scale: GradientScale, max_norm: float) -> None:
        clip = scale.clip_factor(max_norm)
        trunk = scale.trunk * clip
        experts = scale.experts * clip
        if trunk != experts:
            self.layout.replicated.scale(flats, trunk)
            self._mirrors.scale(flats, trunk)
            self.layout.pinned.scale(flats, experts)
        elif trunk != 1.0:
            torch._foreach_mul_(flats, trunk)

    def confirms_step(self, reports: Sequence[SyncReport]) -> bool:
        return any(report.outcome == "merged" for report in reports)

    def averages_router_biases(self, step: int, reports: Sequence[SyncReport]) -> bool:
        return any(report.outcome == "merged" and report.fragment == 0 for report in reports)

    def steps_before_stop(self, step: int) -> int:
        return 0 if self.lockstep else self._config.every - step % self._config.every

    def _single_group(self, advice: str = "") -> ReplicaGroup:
        """Return the trunk and the replicated experts as one group, or raise `ConfigError` if their clusters differ."""
        fabric = self.layout.fabric
        for group in self.layout.groups:
            if group.among != fabric.all_clusters:
                names = join_names(fabric.names[cluster] for cluster in group.among)
                raise ConfigError(
                    f"sync.strategy: {self._config.strategy} requires each expert to be on exactly one cluster or on "
                    f"all clusters, but some experts are replicated only on {names}{advice}"
                )
        sizes = {name: size for group in self.layout.groups for name, size in group.sizes.items()}
        return ReplicaGroup(fabric.all_clusters, sizes)

    def _fragment_vectors(self, group: ReplicaGroup) -> list[RailVector]:
        """Split a group of replicated parameters into Streaming DiLoCo fragments.

        All clusters need the same number of fragments. If the group is too small to fill that many, empty fragments are
        appended.
        """
        config = self._config
        wanted = config.fragment_count(len(self.layout.shards.engine.fragmented.placement.layers))
        filled = min(wanted, max_fragments(group.sizes)) if group.experts or not config.fragments else wanted
        parts = split(group.sizes, filled) if filled else []
        return [self.layout.vector(sizes) for sizes in parts + [{}] * (wanted - filled)]


class DiLoCoStrategy(LocalStepsStrategy):
    """Takes synchronous outer steps at a fixed interval: DiLoCo, Streaming DiLoCo and local SGD.

    They differ only in their settings. `diloco` has one fragment and Nesterov SGD, and neither overlaps its transfer
    with training nor mixes local and global weights.
    """

    def _build(self) -> CatchUp:
        self.syncs = self._build_groups()
        """The outer steps of the trunk, followed by those of each group of replicated experts."""
        self._fragments = [fragment for sync in self.syncs for fragment in sync.fragments]
        self._set_aside: list[tuple[DiLoCoFragment, torch.Tensor]] = []
        """This rank's local weights while the model has the global ones, at 4 bytes per synchronized parameter."""
        return DiLoCoCatchUp(self.layout, self.syncs)

    def _build_groups(self) -> list[ParameterSync]:
        return [self._build_group(ParameterSync, group) for group in self.layout.groups]

    def _build_group[Sync: ParameterSync](self, sync_class: type[Sync], group: ReplicaGroup) -> Sync:
        config = self._config
        shards = self.layout.shards
        rounds = Rounds(
            every=config.every,
            outer=self._outer,
            overlap=config.overlap,
            mix=config.mix,
            butterfly=config.traits.pairwise,
            weights=config.weight_by,
            divide_by=config.divide_by,
            check_every=config.checksum_every,
            requantize=config.requantizes,
        )
        guard = None
        if config.guard is not None:
            guard = Guard(
                config.guard.warn, config.guard.refuse, config.guard.experts if group.experts else 1.0
            )
        return sync_class(
            self._fragment_vectors(group),
            rounds,
            masters=shards.masters,
            publish=shards.publish_masters,
            codec=self.layout.build_codec(config),
            error_feedback=config.error_feedback,
            guard=guard,
            gradients=shards.mean_gradients,
            among=group.among,
            health=self.layout.health,
        )

    def mark_unsynced(self) -> None:
        for fragment in self._fragments:
            fragment.ended = False

    def outer_steps(
        self, step: int, tokens: float, *, consumed: int | None = None, last: bool = False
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
        """Call each group's `run_due`. Where possible, the outer steps of all groups are applied, or none is."""
        is_whole = len(self.syncs[0].fragments) == 1 and not self._config.overlap
        run_groups = run_jointly if is_whole else run_in_turn
        return run_groups(self.syncs, step, last=last)

    def assign_data(self, plan: DataPlan) -> DataAssignment:
        fragments = range(len(self.syncs[0].fragments))
        kinds = [False, True][: len(self.syncs)]
        return LocalStepsData(
            self,
            plan,
            [part_name(fragment, experts=experts) for experts in kinds for fragment in fragments],
            syncs_every_step=self._config.every <= len(fragments),
            lags=self._config.traits.overlaps_interval,
        )

    @property
    def in_flight(self) -> bool:
        return any(sync.in_flight for sync in self.syncs)

    @property
    def ended(self) -> bool:
        return all(sync.ended for sync in self.syncs)

    def load_global_weights(self) -> bool:
        fabric = self.layout.fabric
        # A cluster that is catching up has only a part of the global weights, and evaluates nothing.
        if not self._has_local_progress or fabric.cluster not in fabric.contributing:
            return False
        masters = self.layout.shards.masters()
        self._set_aside = [(each, each.vector.collect(masters, pinned=False)) for each in self._fragments]
        for fragment in self._fragments:
            fragment.vector.distribute(fragment.global_weights, masters)
        self.layout.shards.publish_masters()
        return True

    def restore_local_weights(self) -> bool:
        if not self._set_aside:
            return False
        masters = self.layout.shards.masters()
        for fragment, weights in self._set_aside:
            fragment.vector.distribute(weights, masters)
        self._set_aside = []
        self.layout.shards.publish_masters()
        return True

    def describe_mismatch(self) -> str:
        if not self._has_local_progress:
            return ""
        return (
            "the script evaluated each cluster's own weights outside Callback.evaluate, and an export writes the "
            "global ones"
        )

    @property
    def _has_local_progress(self) -> bool:
        """Whether the model's weights differ from the global ones. They always do with `overlap` or `mix`."""
        if self.ended or self._set_aside:
            return False
        if self._config.mix or self._config.overlap or self.in_flight:
            return True
        return any(fragment.tokens for fragment in self._fragments)

    def fingerprint(self) -> dict[str, Any]:
        schedules = [sync.schedule() for sync in self.syncs]
        return {"global weights": self.syncs[0].digest(), "outer-step schedule": schedules}

    def state_dict(self) -> dict[str, Any]:
        return super().state_dict() | {"rounds": [sync.metadata() for sync in self.syncs]}

    def state_tensors(self) -> Iterator[StoredPiece]:
        return (piece for sync in self.syncs for piece in sync.state(copy=False))

    def load_state_dict(self, state: Mapping[str, Any], read: Reader, contains: Contains) -> str:
        if len(state["rounds"]) != len(self.layout.groups):
            raise ValueError(INCOMPATIBLE_CHECKPOINT)
        self._restore(state["rounds"], read, contains)
        return max(fragment.optimizer_state.describe_reset(self._outer) for fragment in self._fragments)

    def _restore(self, groups: Sequence[Mapping[str, Any]], read: Reader, contains: Contains) -> None:
        for sync, metadata in zip(self.syncs, groups, strict=True):
            sync.restore(read, metadata)

    def adapt_state_dict(self, state: dict[str, Any], rebuild: Rebuild) -> dict[str, Any]:
        if rebuild.drops_local_progress:
            state = saved_state.without_local_progress(state)
        if rebuild.has_new_groups:
            state = saved_state.with_new_expert_groups(state, len(self.layout.groups) - 1)
        if rebuild.former_clusters is not None:
            state = saved_state.with_clusters(state, rebuild.former_clusters, self.layout.fabric.names)
        return state
