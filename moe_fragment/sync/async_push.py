"""The state that a cluster keeps for asynchronous sync with a parameter server.

The model is synced in parts, called fragments. This module tracks each fragment's global weights and any
pseudo-gradient that still awaits the server's reply.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any

import torch

from moe_fragment.codecs import Codec, ErrorFeedback
from moe_fragment.codecs.chunks import chunk_buffer, chunks
from moe_fragment.sync.async_server import SyncerAnswer
from moe_fragment.sync.error_feedback import settle_residual
from moe_fragment.sync.norms import SquareNorms, square_norm
from moe_fragment.sync.sharded.rail_vector import RailVector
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


@dataclass
class PendingPush:
    """A pseudo-gradient that was sent to the parameter server. The server's reply has not been applied yet.

    Attributes:
        fragment: the index of the part of the model that the pseudo-gradient covers.
        healthy: whether the local weights were finite. If not, zeros were sent.
        tokens, steps: the amount of training since the previous pseudo-gradient for this part of the model.
        captured: this gateway's slice of the local fp32 weights at the time of sending.
        answer: a future for the server's reply. None on non-gateway ranks and after loading from a checkpoint.
    """

    fragment: int
    healthy: bool
    tokens: float
    steps: int
    captured: torch.Tensor
    answer: Future[SyncerAnswer] | None

    def metadata(self) -> dict[str, Any]:
        """Return the scalar fields as a JSON-serializable dict for checkpoints.

        The result is the same on all ranks of a cluster.
        """
        return {name: getattr(self, name) for name in ("fragment", "healthy", "tokens", "steps")}


class AsyncFragment:
    """The state for syncing one part of the model with the parameter server.

    Each gateway stores the state for its own slice of those parameters. On other ranks, the weight tensors are empty.
    """

    def __init__(self, vector: RailVector, masters: Sequence[torch.Tensor], decay: float | None) -> None:
        self.vector = vector
        self.base = vector.collect(masters)
        """The global weights from which local training started. Never modified, because the server may share them."""
        self.version = 0
        """Number of outer steps included in `base`, counted since the parameter server last started."""
        self.counts = torch.zeros(vector.fabric.clusters, dtype=torch.int64)
        """Per cluster, the number of sequences consumed as of its latest update included in `base`, int64 [C]."""
        self.feedback = ErrorFeedback(vector.size, decay) if decay is not None else None
        self.tokens = 0.0
        self.steps = 0

    def encode(
        self, codec: Codec, delta: torch.Tensor, seed: int, *, healthy: bool, decode: bool
    ) -> torch.Tensor:
        """Compress the pseudo-gradient `delta`, and return the payload, which may be a view of `delta`.

        Args:
            healthy: whether the local weights were finite. If not, error feedback is skipped.
            decode: whether to overwrite `delta` with the decoded payload, for a server in this process.
        """
        if self.feedback is not None and healthy:
            return self.feedback.encode(codec, delta, seed, decoded=delta if decode else None)
        if codec.lossless:
            return delta.view(torch.uint8)
        payload = codec.encode(delta, seed=seed)
        if decode:
            codec.decode(payload, len(delta), out=delta)
        return payload

    def adopt(self, answer: SyncerAnswer, pushed: PendingPush, local: torch.Tensor) -> list[float]:
        """Set the `local` weights to the server's new global weights plus the local progress since `pushed`.

        Returns four squared L2 norms: [global minus pushed weights, global weights, compression error, pushed update].
        The last two are zero without error feedback.
        """
        error = None if self.feedback is None else self.feedback.pending
        norms, buffer = SquareNorms(3, local.device), chunk_buffer(local)
        for span, chunk in chunks(local):
            weights, captured, work = answer.weights[span], pushed.captured[span], buffer[: len(chunk)]
            torch.sub(weights, captured, out=work)
            norms.add(0, work if pushed.healthy else work.nan_to_num_(0.0, torch.inf, -torch.inf))
            norms.add(1, weights)
            if error is not None:
                norms.add(2, torch.sub(self.base[span], captured, out=work))
            (chunk.sub_(captured) if pushed.healthy else chunk.zero_()).add_(weights)
        self.base, self.version, self.counts = answer.weights, answer.version, answer.counts
        distance, norm, update = norms.totals()
        return [distance, norm, 0.0 if error is None else square_norm(error), update]

    def unmerged_update(
        self, local: torch.Tensor, pushed: PendingPush | None, counts: torch.Tensor
    ) -> torch.Tensor:
        """Return the local weight change that the parameter server has not applied yet.

        Args:
            local: this gateway's slice of the local fp32 weights. It is overwritten with the result.
            pushed: the last update sent to the server, if no reply arrived. If given, all ranks of the cluster must
                call this method, and the error-feedback residual is updated. The result is zero if `pushed` was
                computed from non-finite weights.
            counts: the number of training sequences from each cluster that the server's weights include. An increase
                for this cluster shows that the server applied `pushed`.
        """
        if pushed is None:
            return local.sub_(self.base)
        fabric = self.vector.fabric
        merged = not fabric.is_gateway or bool(counts[fabric.cluster] > self.counts[fabric.cluster])
        settle_residual(self.feedback, merged and pushed.healthy)
        if not fabric.cluster_min(int(merged)):
            self.tokens += pushed.tokens
            self.steps += pushed.steps
        if not pushed.healthy:
            return local.zero_()
        return local.sub_(pushed.captured if merged else self.base)

    def state(self, pushed: PendingPush | None) -> Iterator[StoredPiece]:
        """Yield the tensors that this gateway saves in a checkpoint for this model fragment.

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
        self.tokens, self.steps, self.counts = metadata["tokens"], metadata["steps"], counts
        self.base = read_interval(self.vector, OUTER, read)
        if self.feedback is not None:
            self.feedback.load(read_interval(self.vector, FEEDBACK, read))
        if outstanding is None:
            return None
        if not outstanding["healthy"]:
            return PendingPush(captured=self.base, answer=None, **outstanding)
        if self.feedback is not None:
            self.feedback.pending = read_interval(self.vector, LOST, read)
        return PendingPush(captured=read_interval(self.vector, PUSHED, read), answer=None, **outstanding)
