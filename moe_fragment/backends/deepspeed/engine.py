"""A DeepSpeed engine around a fragmented model, inside one cluster: what runs micro-batches, and takes steps."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch

from moe_fragment.backends.deepspeed.local_experts import LocalExperts
from moe_fragment.experts.forward_backward_overlap import Ahead
from moe_fragment.experts.interface import ATTRIBUTE, PAUSES
from moe_fragment.models.fragment import Fragmented
from moe_fragment.models.loss import Batch, Losses, micro_batch_losses
from moe_fragment.optim.muon_parameters import Matrices


@dataclass
class StageTimes:
    """Times of one rank of a pipeline in one step, seconds."""

    busy_s: float = 0.0
    """Time in forwards and backwards, waits for other clusters in them included."""
    until_s: float = 0.0
    """Time from the start of the step's first micro-batch, on any stage, to the end of this rank's last backward."""


@dataclass(frozen=True)
class Shared:
    """Trunk parameters of which several clusters of a chain have a copy: a tied embedding, or none."""

    names: frozenset[str]
    among: tuple[int, ...]
    """Indices of these clusters; the first of the chain is one of them."""


class ClusterEngine:
    """What a rank trains with: DeepSpeed's engine around the model, or its part of it.

    Args:
        engine: from `deepspeed.initialize`.
        model: the fragmented transformers model (of a pipeline, this stage of it) that the engine trains.
        local_experts: what this rank trains besides.
        matrices: what Muon moves, by parameter name; None under AdamW.
        turns: parts in which micro-batches take turns (`experts.turns`).
        ahead: whether a forward runs in the waits of the backward before it (`experts.ahead`).
    """

    mirrored: frozenset[str] = frozenset()
    """Parameters of this rank that count as another stage's."""
    outline: str | None = None
    """Which stage of a pipeline runs what, for people."""
    times: StageTimes | None = None
    """Times of the last `run`, in a pipeline."""
    shared: Shared | None = None
    """What other clusters have of this one's trunk; None if all have all of it."""
    is_in_last_backward = False
    """Whether the backward that runs is of a step's last micro-batch."""

    def __init__(
        self,
        engine: Any,
        model: Any,
        local_experts: LocalExperts | None,
        matrices: Mapping[str, Matrices] | None,
        *,
        turns: int = 1,
        ahead: bool = False,
    ) -> None:
        self.deepspeed = engine
        self.module = model
        self.local_experts = local_experts
        self.turns = turns
        self._ahead: Ahead[Losses] | None = None
        if ahead:
            for layer in self.fragmented.layers:
                getattr(layer.module, ATTRIBUTE).own_last = turns > 1
            pauses = PAUSES * turns * len(self.fragmented.layers)
            self._ahead = Ahead(self.device, lead=turns // 2, pauses=pauses)
        self.matrices = matrices

    @property
    def fragmented(self) -> Fragmented:
        """What `fragment` did to the model."""
        found: Fragmented = self.module.fragmented
        return found

    @property
    def device(self) -> torch.device:
        """Where it computes."""
        return torch.device(self.deepspeed.device)

    @property
    def accumulation(self) -> int:
        """Micro-batches per step."""
        return int(self.deepspeed.gradient_accumulation_steps())

    @property
    def width(self) -> int:
        """How many ranks of the cluster have the same parameters; DeepSpeed averages gradients over them."""
        return int(self.deepspeed.dp_world_size)

    def run(self, batches: Sequence[Batch], expected_tokens: float) -> tuple[float, float]:
        """Forward and backward of a step's micro-batches; collective over the cluster.

        Args:
            batches: as many as `accumulation`, of this rank.
            expected_tokens: what the gradients are divided by.

        Returns:
            loss-bearing tokens and summed cross-entropy (nats), which count once in the cluster.
        """
        tokens, cross_entropy = 0, torch.zeros((), dtype=torch.float64, device=self.device)
        # DeepSpeed divides by the accumulation steps. Its average over ranks is undone after the reduction: a factor
        # that differs between clusters would scale the gradients that tokens bring to another cluster's experts.
        factor = self.accumulation / expected_tokens
        self.deepspeed.train()

        def forward(index: int) -> Losses:
            with self.fragmented.micro_batch(index, counted=not batches[index].filler):
                return micro_batch_losses(self.deepspeed, batches[index].to(self.device), turns=self.turns)

        def backward(index: int, losses: Losses) -> None:
            nonlocal tokens
            self.backward(losses.total * factor, last=index + 1 == len(batches))
            tokens += losses.tokens
            cross_entropy.add_(losses.cross_entropy.double())

        # A forward whose tokens stay would never give way, and hold its activations beside all of the last one's.
        if self._ahead is not None and not self.fragmented.stays:
            self._ahead.run([partial(forward, index) for index in range(len(batches))], backward)
        else:
            for index in range(len(batches)):
                backward(index, forward(index))
        return tokens, float(cross_entropy)

    def backward(self, loss: torch.Tensor, *, last: bool) -> None:
        """Of the next micro-batch, whatever forwards have run since its own; after the `last` gradients are reduced."""
        if hasattr(self.deepspeed.optimizer, "clear_backward_seen_flag"):
            # ZeRO tells one backward from the next by a forward between them.
            self.deepspeed.optimizer.clear_backward_seen_flag()
        self.is_in_last_backward = last
        self.deepspeed.backward(loss)
        self.is_in_last_backward = False
        if not last:
            self.deepspeed.step()

    @torch.no_grad()
    def evaluate(self, batches: Sequence[Batch]) -> tuple[float, float]:
        """Tokens and summed cross-entropy (nats) of any number of batches, as `run` counts them; nothing is learnt."""
        tokens, cross_entropy = 0, 0.0
        self.deepspeed.eval()
        for index, batch in enumerate(batches):
            with self.fragmented.micro_batch(index, counted=False):
                losses = micro_batch_losses(self.deepspeed, batch.to(self.device), auxiliary=False)
            tokens += losses.tokens
            cross_entropy += float(losses.cross_entropy)
        return tokens, cross_entropy

    def step(self) -> None:
        """DeepSpeed's optimizer step with the gradients that are set."""
        self.deepspeed.step()

    def destroy(self) -> None:
        """Give up what DeepSpeed holds."""
        if self._ahead is not None:
            self._ahead.close()
        self.deepspeed.destroy()
