"""Collects the trained weights of all clusters on the disk of one, the writer.

Each cluster writes a temporary checkpoint without optimizer state, and streams the parameters that the writer lacks.
The experts of an absent cluster come from its backups and checkpoints, like the frozen replicas that training uses.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import torch

from moe_fragment.catalog.parts import Parts, named_parts
from moe_fragment.checkpoint.canonical_state import WEIGHT
from moe_fragment.checkpoint.checkpointer import Checkpointer
from moe_fragment.checkpoint.format import Checkpoint, seal
from moe_fragment.checkpoint.progress import Progress
from moe_fragment.fabric import FAILED, OK
from moe_fragment.fault_tolerance.checkpoint_transport import Inbox, serialize_checkpoint
from moe_fragment.fault_tolerance.rail_transfer import transfer
from moe_fragment.fault_tolerance.storage import Storage
from moe_fragment.prose import join_names
from moe_fragment.remote_storage.bucket import OutageError
from moe_fragment.run_directory import DOWNLOADS, CheckpointError, final_path, partial_path
from moe_fragment.runtime.context import RunContext
from moe_fragment.runtime.model_saving.agreement import Agreement, SaveInterruptedError
from moe_fragment.runtime.model_saving.frozen_weights import FrozenWeights


class WeightsOnly(Checkpoint):
    """A checkpoint that hides its optimizer and sync state."""

    def holds(self, kind: str, name: str) -> bool:
        return kind == WEIGHT and super().holds(kind, name)


@dataclass(frozen=True)
class Source:
    """A checkpoint on the disk of `cluster`, and the experts or pipeline layers to take from it."""

    cluster: int
    path: str
    step: int
    parts: Parts


class Collection:
    """One attempt to collect the weights. Construction and `collect` are collective."""

    def __init__(
        self, context: RunContext, checkpointer: Checkpointer, progress: Progress, agreement: Agreement
    ) -> None:
        self._config = context.config
        self._fabric = context.fabric
        self._storage = Storage(context.directory, context.config.remote_storage_path)
        self._directory = context.directory / DOWNLOADS / "save_model"  # a restart deletes leftovers there
        self._checkpointer = checkpointer
        self._state = checkpointer.state
        self._progress = progress
        self._agreement = agreement
        self._frozen_shapes: dict[str, list[int]] = {}
        self._frozen_tensors: dict[str, torch.Tensor] = {}
        # A cluster without experts cannot tell whether a script trains them.
        self._has_frozen_experts = all(agreement.gather(self._state.info.frozen_experts).values())

    def include(self, frozen: FrozenWeights, names: Sequence[str], *, has_experts: bool) -> None:
        """Also collect the frozen parameters `names`, which may include routed experts. Collective over the cluster."""
        fabric = self._fabric
        self._frozen_shapes, self._frozen_tensors = frozen.collect(
            names, fabric.local_rank, fabric.cluster_gather
        )
        self._has_frozen_experts = self._has_frozen_experts and not has_experts

    def remote_parts(self, clusters: Sequence[int]) -> Parts:
        """Return the trained parts of the model that none of `clusters` holds."""
        state = self._state
        names = self._fabric.names
        if self._has_frozen_experts and not state.info.pipeline_layers:
            return 0
        return state.parts_of(names) & ~state.parts_of([names[cluster] for cluster in clusters])

    def collect(self, writer: int) -> list[Source]:
        """Return checkpoints that cover the model, beginning with the writer's own. Only the writer can read them."""
        error = None
        offers = []
        with self._fabric.busy(self._config.fabric.load_timeout_s):
            try:
                offers = self._offer(writer)
            except (CheckpointError, OutageError, OSError) as caught:
                error = str(caught)
        self._agreement.check(error)
        sources = [
            Source(cluster, path, step, int(parts, 16))
            for cluster, offered in self._agreement.gather(offers).items()
            for path, step, parts in offered
        ]
        return [
            source
            if source.cluster == writer
            else self._transfer(source, writer, self._directory / str(number))
            for number, source in enumerate(self._select(sources, writer))
        ]

    def _offer(self, writer: int) -> list[tuple[str, int, str]]:
        """Write this cluster's weights. Return the path, step and parts of each checkpoint that it can send."""
        fabric = self._fabric
        step = self._progress.step
        if fabric.cluster != writer and not self.remote_parts([writer]):
            return []
        self.close()
        path = self._checkpointer.save_weights(
            self._directory / "own", self._progress, self._frozen_shapes, self._frozen_tensors
        )
        offers = [(str(path), step, hex(self._state.parts_of([fabric.names[fabric.cluster]])))]
        absent = self.remote_parts(fabric.present)
        if absent and fabric.local_rank == 0 and not self._state.info.pipeline_layers:
            present = [fabric.names[cluster] for cluster in fabric.present]
            found, _ = self._storage.find_experts(
                absent, self._checkpointer.identity, step, present, download=True
            )
            offers += [(str(path), piece.step, hex(piece.parts & absent)) for piece, path in found]
        return offers

    def _select(self, sources: Sequence[Source], writer: int) -> list[Source]:
        """Choose the newest source of each part, preferring those that need no transfer."""
        fabric = self._fabric
        selected = [source for source in sources if source.cluster == writer][:1]
        if not selected:
            raise SaveInterruptedError(f"cluster {fabric.names[writer]} was lost")
        missing = self.remote_parts([writer])
        for source in sorted(sources, key=lambda source: (-source.step, source.cluster != writer)):
            if source.parts & missing:
                selected.append(replace(source, parts=source.parts & missing))
                missing &= ~source.parts
        if missing:
            absent = [name for cluster, name in enumerate(fabric.names) if cluster not in fabric.present]
            raise SaveInterruptedError(
                f"no remaining cluster has a copy of the weights of cluster {join_names(absent)}"
            )
        return selected

    def _transfer(self, source: Source, writer: int, directory: Path) -> Source:
        fabric = self._fabric
        experts = self._state.placement.num_experts

        def serialize(share: tuple[int, int]) -> Iterator[torch.Tensor]:
            checkpoint = WeightsOnly(Path(source.path))
            names = list(checkpoint.manifest.sizes)
            if not self._state.info.pipeline_layers:
                names = [name for name in names if named_parts([name], experts) & source.parts]
            return serialize_checkpoint(checkpoint, names, buffers=False, local=True, share=share)

        inbox = Inbox(partial_path(directory, source.step), fabric.names[source.cluster], fabric.local_rank)
        with fabric.commit_scope(self._progress.step) as scope:
            error: str | None = "a cluster was lost"
            if source.cluster in scope.present and writer in scope.present:
                error = transfer(
                    fabric, source.cluster, writer, serialize, inbox, self._config.fabric.join_timeout_s
                )
            vote = scope.vote(FAILED if error else OK)
        if vote.outcome == FAILED:
            raise SaveInterruptedError(
                error or fabric.failure_reason() or "a transfer of another cluster failed"
            )
        files = [file for share in fabric.cluster_gather(inbox.files) for file in share]
        path = final_path(directory, source.step)

        def finish() -> None:
            inbox.directory.mkdir(parents=True, exist_ok=True)
            seal(directory, inbox.manifest(), files)
            inbox.directory.rename(path)

        self._agreement.run_on(writer, finish)
        return replace(source, cluster=writer, path=str(path))

    def close(self) -> None:
        """Delete the temporary checkpoints."""
        if self._fabric.local_rank == 0:
            shutil.rmtree(self._directory, ignore_errors=True)
