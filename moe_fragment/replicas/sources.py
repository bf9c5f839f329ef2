"""Finds and loads the stored weights of an absent cluster's experts: in the catalog, or in the base model."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from moe_fragment.catalog.parts import held_parts
from moe_fragment.checkpoint.canonical_state import WEIGHT
from moe_fragment.checkpoint.checkpointer import Checkpointer
from moe_fragment.checkpoint.format import Checkpoint
from moe_fragment.checkpoint.progress import Progress
from moe_fragment.fault_tolerance.storage import Storage
from moe_fragment.models.moe_layers import locate
from moe_fragment.remote_storage.bucket import OutageError
from moe_fragment.replicas.store import ReplicaStore
from moe_fragment.run_directory import saved_steps
from moe_fragment.schema import ConfigError
from moe_fragment.sync.sharded_state import expert_name

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Source:
    """The location from which one cluster's expert weights can be loaded.

    `paths` are checkpoint directories. Without any, it is the weights that the model had before training.
    """

    step: int = 0
    """The step of the oldest weights, which is 0 if the base model must supply some experts."""
    paths: tuple[Path, ...] = ()


class ReplicaSources:
    """Loads replicas of other clusters' experts from backups, checkpoints or the initial weights.

    The weights are written to `store`. `shares` holds each cluster's batch size in sequences. It identifies
    clusters that read no data but still train experts on other clusters' tokens.
    """

    def __init__(
        self, store: ReplicaStore, storage: Storage, checkpointer: Checkpointer, shares: Sequence[int]
    ) -> None:
        self._store = store
        self._fabric = store.fabric
        self._storage = storage
        self._checkpointer = checkpointer
        self._initial = checkpointer.state.info.initial_experts
        self._shares = shares
        self.trains_experts = any(self._fabric.cluster_gather(bool(store.trainable)))
        self.loads_reference = self.trains_experts and checkpointer.state.info.keeps_initial_weights
        """Whether each replica has a second copy with the initial weights, for the reference model."""

    @property
    def is_pretrained(self) -> bool:
        """Whether the run started from a trained model whose weights this cluster can read."""
        return self._initial is not None and self._initial.is_pretrained

    def find(self, cluster: int, progress: Progress) -> Source | None:
        """Find the newest stored weights of an absent cluster's experts, or return None.

        Backups and checkpoints are preferred to the initial weights. Random initial weights are not used if the absent
        cluster may have saved trained weights. Collective over the calling cluster.
        """
        return self._fabric.cluster_broadcast(
            self._find(cluster, progress) if self._fabric.local_rank == 0 else None
        )

    def _find(self, cluster: int, progress: Progress) -> Source | None:
        names = self._fabric.names
        name = names[cluster]
        paths: tuple[Path, ...] = ()
        if self.trains_experts:
            present = [names[other] for other in self._fabric.present if other != cluster]
            placement = self._store.placement
            parts = held_parts(placement, {}, [name]) & ~held_parts(placement, {}, present)
            identity = self._checkpointer.identity
            try:
                found, missing = self._storage.find_experts(
                    parts, identity, progress.step, present, download=True
                )
            except OutageError as error:  # initial weights would discard the training that the bucket holds
                log.warning("cannot load the experts of cluster %s: %s", name, error)
                return None
            paths = tuple(path for _, path in found)
            if found and not missing:
                return Source(min(piece.step for piece, _ in found), paths)
        if self._initial is None or not self._initial.is_available:
            return None
        if not self.trains_experts:
            return Source()
        if self.is_pretrained:  # the base model supplies the experts that an older backup lacks
            return Source(0, paths)
        # Random initial weights are usable only if the owner has nothing better to return with. An owner that has read
        # no data has trained experts too if it only serves its peers' tokens, or got them in a topology change.
        is_trained = progress.consumed_by.get(name) or not self._shares[cluster] or progress.topology_changes
        return None if is_trained and any(saved_steps(self._storage.directory)) else Source()

    def describe(self, step: int) -> str:
        """Name the weights of `step` for a log message, for example "the weights of step 5".

        Step 0 gives "the pretrained weights" or "the initial weights".
        """
        if step:
            return f"the weights of step {step}"
        return "the pretrained weights" if self.is_pretrained else "the initial weights"

    def load(self, sources: Mapping[int, Source]) -> None:
        """Load the expert replicas on this rank that have no weights yet.

        `sources` maps a cluster's index to the stored weights of that cluster's experts. Non-trainable parameters are
        read from the model that the run started from.

        Raises:
            ConfigError: a source is damaged or lacks an expert.
        """
        store = self._store
        opened = {cluster: [*map(Checkpoint, source.paths)] for cluster, source in sources.items()}
        for stack, spec in store.specs.items():
            if self.loads_reference and stack in store.trainable:
                self._load_reference(stack)
            initial = []
            for expert in store.held(stack):
                if (name := expert_name(stack, expert)) in store.steps:
                    continue
                owners = store.placement.holders(*locate(name))
                saved = [
                    checkpoint
                    for owner in owners
                    for checkpoint in opened.get(owner, ())
                    if checkpoint.holds(WEIGHT, name)
                ]
                if saved:
                    newest = max(saved, key=lambda checkpoint: checkpoint.manifest.step)
                    store.write(name, newest.read(WEIGHT, name, 0, spec.shape.numel()), newest.manifest.step)
                elif (
                    stack not in store.trainable or self.is_pretrained or Source() in map(sources.get, owners)
                ):
                    initial.append(expert)
                else:
                    absent = self._fabric.names[owners[0]]
                    raise ConfigError(
                        f"the saved weights of cluster {absent} lack expert {expert} of {stack}; "
                        f"restart {absent} unless it is already restarting"
                    )
            if initial:
                self._load_initial(stack, initial)

    def _load_initial(self, stack: str, experts: list[int]) -> None:
        if self._initial is None:
            raise ConfigError(
                f"the initial values of expert parameter {stack} were not recorded; "
                "shard the model with FleetManager.fragment(), which records them"
            )
        for expert, values in zip(experts, self._initial.read(stack, experts), strict=True):
            self._store.write(expert_name(stack, expert), values, 0)

    def _load_reference(self, stack: str) -> None:
        """Round the initial weights like the replicas, so that an untrained model equals its reference."""
        store = self._store
        spec = store.specs[stack]
        experts = store.held(stack)
        if not experts:
            return
        assert self._initial is not None
        for expert, values in zip(experts, self._initial.read(stack, experts), strict=True):
            name = expert_name(stack, expert)
            rounded = values.to(spec.dtype).float()
            was_sent = name in store.steps
            store.write_initial(name, spec.encode(rounded) if was_sent else rounded)

    def release(self) -> None:
        """Free the host copy of the initial expert weights, which was kept for filling replicas."""
        if self._initial is not None:
            self._initial.release()
