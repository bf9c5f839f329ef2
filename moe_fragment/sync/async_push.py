"""A fragment of an asynchronous strategy's trunk on one rank, its push under way, and what checkpoints hold of both."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any

import torch

from moe_fragment.codecs import ErrorFeedback
from moe_fragment.sync.async_server import SyncerAnswer
from moe_fragment.sync.error_feedback import settle
from moe_fragment.sync.rail_vector import RailVector
from moe_fragment.sync.state import (
    FEEDBACK,
    LOST,
    OUTER,
    PUSHED,
    Reader,
    StoredPiece,
    pieces_of,
    read_interval,
)


@dataclass
class Pushed:
    """A push that is not answered yet.

    Attributes:
        fragment: index.
        healthy: whether the weights were finite; if not, the push said nothing.
        tokens, steps: trained on since the one before.
        captured: own weights at the push, fp32, of this gateway's interval.
        answer: None on ranks that are no gateway, and for a push of the life before.
    """

    fragment: int
    healthy: bool
    tokens: float
    steps: int
    captured: torch.Tensor
    answer: Future[SyncerAnswer] | None

    def numbers(self) -> dict[str, Any]:
        """The state for JSON; the same on all ranks of a cluster."""
        return {name: getattr(self, name) for name in ("fragment", "healthy", "tokens", "steps")}


class PushedFragment:
    """Tensors are this gateway's interval, empty on other ranks.

    Args:
        vector: its parameters.
        masters: this rank's flat fp32 master weights.
        decay: of error feedback, None for none.
    """

    def __init__(self, vector: RailVector, masters: Sequence[torch.Tensor], decay: float | None) -> None:
        self.vector = vector
        self.base = vector.collect(masters)
        """The global copy that own weights have been trained from."""
        self.version = 0
        """Merges of this life that the base has seen."""
        self.counts = torch.zeros(vector.fabric.clusters, dtype=torch.int64)
        """Of the base, int64 [C]; see `Served`."""
        self.feedback = ErrorFeedback(vector.size, decay) if decay is not None else None
        self.tokens = 0.0
        self.steps = 0

    def trained_since(self, own: torch.Tensor, pushed: Pushed | None, counts: torch.Tensor) -> torch.Tensor:
        """What own weights have that a global copy has not, when clusters begin anew; settles a push without an answer.

        Collective over the cluster if there is one.

        Args:
            own: fp32, of this gateway's interval.
            pushed: a push of this fragment whose answer has not been taken.
            counts: of the copy.

        Returns:
            fp32, of the interval; nothing from weights that were not finite at the push.
        """
        if pushed is None:
            return own - self.base
        fabric = self.vector.fabric
        merged = not fabric.is_gateway or bool(counts[fabric.cluster] > self.counts[fabric.cluster])
        settle(self.feedback, merged and pushed.healthy)
        if not fabric.cluster_min(int(merged)):
            self.tokens += pushed.tokens
            self.steps += pushed.steps
        if not pushed.healthy:
            return torch.zeros_like(own)
        return own - (pushed.captured if merged else self.base)

    def state(self, pushed: Pushed | None) -> Iterator[StoredPiece]:
        """What a checkpoint must hold of this gateway, with a push of the fragment that is under way."""
        yield from pieces_of(self.vector, OUTER, self.base)
        if self.feedback is not None:
            yield from pieces_of(self.vector, FEEDBACK, self.feedback.state)
        if pushed is not None and pushed.healthy:
            yield from pieces_of(self.vector, PUSHED, pushed.captured)
            if self.feedback is not None and self.feedback.pending is not None:
                yield from pieces_of(self.vector, LOST, self.feedback.pending)

    def restore(
        self,
        read: Reader,
        numbers: Mapping[str, Any],
        counts: torch.Tensor,
        outstanding: Mapping[str, Any] | None,
    ) -> Pushed | None:
        """Inverse of `state`; the push that was under way, if there was one.

        Args:
            read: of this cluster's checkpoint.
            numbers: `tokens` and `steps`.
            counts: of the base.
            outstanding: `Pushed.numbers`.
        """
        self.tokens, self.steps, self.counts = numbers["tokens"], numbers["steps"], counts
        self.base = read_interval(self.vector, OUTER, read)
        if self.feedback is not None:
            self.feedback.load(read_interval(self.vector, FEEDBACK, read))
        if outstanding is None:
            return None
        if not outstanding["healthy"]:
            return Pushed(captured=self.base, answer=None, **outstanding)
        if self.feedback is not None:
            self.feedback.pending = read_interval(self.vector, LOST, read)
        return Pushed(captured=read_interval(self.vector, PUSHED, read), answer=None, **outstanding)
