"""The state that a cluster keeps for asynchronous sync with a parameter server.

The model is synced in parts, called fragments. This module tracks each fragment's global weights and any
pseudo-gradient that still awaits the server's reply.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any

import torch

from moe_fragment.codecs import Codec
from moe_fragment.codecs.chunks import chunk_buffer, chunks
from moe_fragment.fabric.collectives import all_reduce
from moe_fragment.sync.asynchronous.syncer import SyncerAnswer
from moe_fragment.sync.error_feedback import settle_residual
from moe_fragment.sync.norms import SquareNorms
from moe_fragment.sync.sharded.codec import ShardedCodec
from moe_fragment.sync.sharded.device import compute_device, staged
from moe_fragment.sync.sharded.exact_sum import ExactSum
from moe_fragment.sync.sharded.rail_vector import RailVector
from moe_fragment.sync.sharded.vector import ShardedVector
from moe_fragment.sync.state import (
    FEEDBACK,
    LOST,
    OUTER,
    PUSHED,
    Reader,
    StoredPiece,
    read_interval,
    split_interval,
)
from moe_fragment.sync.update_check import Exclusion, Fault, UpdateHistory


@dataclass
class PendingPush:
    """A pseudo-gradient that was sent to the parameter server. The server's reply has not been applied yet.

    Attributes:
        fragment: the index of the part of the model that the pseudo-gradient covers.
        healthy: whether the pseudo-gradient was plausible. If not, the push has no tokens and no values.
        tokens, steps: the amount of training since the previous pseudo-gradient for this part of the model.
        captured: this rank's shard of the local fp32 weights at the time of sending.
        answer: a future for the server's reply. None after loading from a checkpoint.
        square: the squared L2 norm of this rank's shard of the pseudo-gradient.
        step: the training step after which the pseudo-gradient was taken. 0 after loading from a checkpoint.
        rate_sum: see `UpdateHistory.rate_sum`. 0 after loading from a checkpoint.
        exclusions: why the push is not `healthy`.
    """

    fragment: int
    healthy: bool
    tokens: float
    steps: int
    captured: torch.Tensor
    answer: Future[SyncerAnswer] | None
    square: float = 0.0
    step: int = 0
    rate_sum: float = 0.0
    exclusions: Sequence[Exclusion] = ()

    def metadata(self) -> dict[str, Any]:
        """Return the scalar fields as a JSON-serializable dict for checkpoints.

        The result is the same on all ranks of a cluster.
        """
        return {name: getattr(self, name) for name in ("fragment", "healthy", "tokens", "steps")}


class AsyncFragment:
    """The state for syncing one part of the model with the parameter server.

    Each rank keeps the state of its own shard in host memory, and processes it in chunks on its device. Methods that
    take the master weights, `masters`, are collective over the cluster.

    Args:
        decay: the decay factor of the error-feedback residual; None disables error feedback.
        on_gateways, loads: passed to `ShardedVector`.
    """

    def __init__(
        self,
        rails: RailVector,
        masters: Sequence[torch.Tensor],
        codec: Codec,
        decay: float | None,
        *,
        on_gateways: bool,
        loads: Counter[int],
    ) -> None:
        self._device = compute_device(masters, codec)
        self.codec: ShardedCodec | None = None
        """Compresses the pushes; None if they are exact."""
        if codec.lossless:
            self.vector = ShardedVector(rails, self._device, on_gateways=on_gateways, loads=loads)
        else:
            self.codec = ShardedCodec(rails, self._device, codec, decay, on_gateways=on_gateways, loads=loads)
            self.vector = self.codec.vector
        self.exact = ExactSum(self.vector, everywhere=True)
        self.base = self.vector.collect(masters, pinned=False)
        """The global weights from which local training started. Never modified, because the server may share them."""
        self.version = 0
        """Number of outer steps included in `base`, counted since the parameter server last started."""
        self.counts = torch.zeros(rails.fabric.clusters, dtype=torch.int64)
        """Per cluster, the number of sequences consumed as of its latest update included in `base`, int64 [C]."""
        self.feedback = None if self.codec is None else self.codec.feedback
        self.final_feedback = None if self.codec is None else self.codec.final_feedback
        self.tokens = 0.0
        self.steps = 0
        self.history = UpdateHistory()
        self.push_weight = 0.0
        """The server's weight for the latest push. The residual is missing from the global weights in proportion."""

    def metadata(self) -> dict[str, Any]:
        """Return the fields that a checkpoint stores as JSON."""
        own = {"tokens": self.tokens, "steps": self.steps, "push_weight": self.push_weight}
        return own | self.history.metadata()

    def discard_local_progress(self, masters: Sequence[torch.Tensor]) -> None:
        """Set `masters` to the last global weights that this cluster has received."""
        self.vector.distribute(self.base, masters)
        self.tokens = 0.0
        self.steps = 0

    def capture(self, masters: Sequence[torch.Tensor], delta: torch.Tensor) -> tuple[torch.Tensor, float]:
        """Write the pseudo-gradient to `delta`. Return a copy of the local weights, and the squared norm of `delta`."""
        captured = torch.empty_like(self.base)
        buffers = self.vector.open(masters)
        norms = SquareNorms(1, self._device)
        for chunk in self.vector.chunks:
            local = self.vector.read(buffers, chunk)
            base = self.base[chunk.span].to(self._device)
            captured[chunk.span].copy_(local)
            with staged(delta[chunk.span], self._device, read=False) as difference:
                norms.add(0, torch.sub(base, local, out=difference))
        return captured, norms.totals()[0]

    def adopt(
        self, answer: SyncerAnswer, pushed: PendingPush, masters: Sequence[torch.Tensor]
    ) -> list[float]:
        """Set the local weights to the server's new global weights plus the local progress since `pushed`.

        Returns four squared L2 norms of this rank's shard: [global minus pushed weights, global weights, compression
        error, pushed update]. The last two are zero without error feedback.
        """
        norms = self._move(masters, pushed.captured, answer.weights, keep=pushed.healthy)
        self.base = answer.weights
        self.version = answer.version
        self.counts = answer.counts
        settle_residual(self.feedback, pushed.healthy)
        if self.codec is None or self.feedback is None or not pushed.healthy:
            return [*norms, 0.0, 0.0]
        return [*norms, self.codec.squares[0], pushed.square]

    def rebase(
        self,
        weights: torch.Tensor,
        counts: torch.Tensor,
        pushed: PendingPush | None,
        masters: Sequence[torch.Tensor],
    ) -> None:
        """Set the local weights to the global `weights` plus the local progress that those do not include.

        Args:
            counts: the number of training sequences from each cluster that `weights` include. An increase for this
                cluster shows that the server applied `pushed`.
            pushed: the last update sent to the server, if its reply has not been applied. If it was implausible,
                no local progress is kept.
        """
        start = self.base
        cluster = self.vector.fabric.cluster
        if pushed is not None:
            merged = bool(counts[cluster] > self.counts[cluster])
            settle_residual(self.feedback, merged and pushed.healthy)
            if merged:
                start = pushed.captured
            else:
                self.tokens += pushed.tokens
                self.steps += pushed.steps
                self.history.rate_sum += pushed.rate_sum
        self._move(masters, start, weights, keep=pushed is None or pushed.healthy)
        self.base = weights
        self.counts = counts
        self.version = 0

    def _move(
        self, masters: Sequence[torch.Tensor], start: torch.Tensor, weights: torch.Tensor, *, keep: bool
    ) -> list[float]:
        """Set `masters` to `weights`, plus their change since `start` if `keep`.

        Returns the squared L2 norms of `weights - start` and `weights`.
        """
        norms = SquareNorms(2, self._device)
        buffers = self.vector.open(masters)
        for chunk in self.vector.chunks:
            local = self.vector.read(buffers, chunk).float()
            old, new = (state[chunk.span].to(self._device) for state in (start, weights))
            buffer = chunk_buffer(local)
            for span, part in chunks(local):
                distance = torch.sub(new[span], old[span], out=buffer[: len(part)])
                norms.add(0, distance if keep else distance.nan_to_num_(0.0, torch.inf, -torch.inf))
                norms.add(1, new[span])
                (part.sub_(old[span]) if keep else part.zero_()).add_(new[span])
            self.vector.write(buffers, chunk, local)
        self.vector.flush(buffers)
        return norms.totals()

    def sum_over_fleet(self, state: torch.Tensor) -> torch.Tensor:
        """Sum a state buffer in place over the clusters, and return it. Collective over the fleet.

        If a transfer fails, the result is undefined, and the next commit vote fails.
        """
        fabric = self.vector.fabric
        self.exact.reduce(
            fabric.group,
            state,
            lambda window: fabric.run_collective(all_reduce, window, "trunk", fabric.present)[0],
        )
        return state

    def averaged(self, delta: torch.Tensor, share: float, residual_share: float = 0.0) -> torch.Tensor:
        """Return the global weights minus the sum of each cluster's `share` of its pseudo-gradient `delta`.

        Each cluster adds `residual_share` times the residual of `final_feedback`. `delta` is overwritten. The exchange
        is as in `sum_over_fleet`.
        """
        for chunk in self.vector.chunks:
            with staged(delta[chunk.span], self._device) as values:
                if share:
                    values.mul_(share)
                else:  # the values may not be finite
                    values.zero_()
                if self.final_feedback is not None:
                    values.add_(self.final_feedback.state[chunk.span].to(self._device), alpha=residual_share)
        self.sum_over_fleet(delta)
        weights = torch.empty_like(self.base)
        for chunk in self.vector.chunks:
            base, mean = (state[chunk.span].to(self._device) for state in (self.base, delta))
            with staged(weights[chunk.span], self._device, read=False) as values:
                torch.sub(base, mean, out=values)
        return weights

    def state(self, pushed: PendingPush | None) -> Iterator[StoredPiece]:
        """Yield the tensors that this rank saves in a checkpoint for this model fragment.

        `pushed` is an update that still awaits the parameter server's reply, if any. Its state is saved too.
        """
        yield from split_interval(self.vector, OUTER, self.base)
        if self.feedback is not None:
            yield from split_interval(self.vector, FEEDBACK, self.feedback.state)
        if pushed is not None and pushed.healthy:
            yield from split_interval(self.vector, PUSHED, pushed.captured)
            if self.feedback is not None and self.feedback.pending is not None:
                yield from split_interval(self.vector, LOST, self.feedback.pending)

    def restore(
        self,
        read: Reader,
        metadata: Mapping[str, Any],
        counts: torch.Tensor,
        outstanding: Mapping[str, Any] | None,
    ) -> PendingPush | None:
        """Load the sync state of this part of the model from a checkpoint.

        The checkpoint may have been saved while an update awaited the parameter server's reply. In that case,
        `outstanding` holds the update's metadata, and the restored update is returned. Otherwise, the result is None.
        """
        self.tokens = metadata["tokens"]
        self.steps = metadata["steps"]
        self.counts = counts
        self.push_weight = metadata.get("push_weight", 0.0)
        self.history = UpdateHistory.restore(metadata)
        self.base = read_interval(self.vector, OUTER, read)
        if self.feedback is not None:
            self.feedback.load(read_interval(self.vector, FEEDBACK, read))
        if outstanding is None:
            return None
        if not outstanding["healthy"]:
            exclusions = [Exclusion(self.vector.fabric.cluster, Fault.UPDATE)]
            return PendingPush(captured=self.base, answer=None, exclusions=exclusions, **outstanding)
        if self.feedback is not None:
            self.feedback.pending = read_interval(self.vector, LOST, read)
        return PendingPush(captured=read_interval(self.vector, PUSHED, read), answer=None, **outstanding)
