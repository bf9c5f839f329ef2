"""A micro-batch's forward through one stage of a pipeline, be that inside a cluster or across several.

Nothing but hidden vectors and their gradients passes between stages: every stage reads the micro-batch itself, and
router losses are attached to the hidden vectors where they arise, as an identity whose backward gives them their
gradient.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial, reduce
from typing import Any

import torch

from moe_fragment.backends.deepspeed.pipeline.cross_cluster_transfer import Ends
from moe_fragment.backends.deepspeed.pipeline.stages import StageRange, run
from moe_fragment.data.batch import Batch
from moe_fragment.experts.interleave import run_interleaved
from moe_fragment.models.loss import auxiliary_loss, batch_options, router_options, token_losses


class _Attach(torch.autograd.Function):
    """Hidden vectors as they are; in backward the loss attached to them has the gradient 1."""

    @staticmethod
    def forward(ctx: Any, hidden_BSD: torch.Tensor, loss: torch.Tensor) -> torch.Tensor:
        ctx.dtype = loss.dtype
        return hidden_BSD.view_as(hidden_BSD)

    @staticmethod
    def backward(ctx: Any, gradient_BSD: torch.Tensor) -> Any:
        return gradient_BSD, gradient_BSD.new_ones((), dtype=ctx.dtype)


@dataclass
class MicroBatches:
    """Micro-batches to run, and what came of them."""

    batches: Sequence[Batch]
    expected_tokens: float
    accumulation: int
    begun: int = 0
    tokens: int = 0
    cross_entropy: float | torch.Tensor = 0.0


class StagePass:
    """Called with what the stage before gave, or token ids, for each of `work` in order.

    Args:
        model: of which `cut` has left the stage, fragmented.
        stage: which part of the model it is.
        turns: parts in which micro-batches take turns (`experts.turns`).
        ends: of the cluster, if it is part of a chain.
    """

    def __init__(self, model: Any, stage: StageRange, *, turns: int = 1, ends: Ends | None = None) -> None:
        self._model, self._turns = model, turns
        self.stage, self.ends = stage, ends
        self.work: MicroBatches | None = None

    def __call__(self, inputs: torch.Tensor) -> torch.Tensor:
        """Hidden vectors [B, S, D] for the cluster's next stage; without one the loss, or what stands for it."""
        model, work, ends = self._model, self.work, self.ends
        assert work is not None, "no micro-batches to run"
        index = work.begun
        batch = work.batches[index]
        work.begun += 1
        if ends is not None and ends.takes:
            inputs = ends.take(index)
        count = self._turns if model.training else 1
        parts, rows = batch.parts(count), batch.split(inputs, count)
        with model.fragmented.micro_batch(index, counted=not batch.filler):
            found = run_interleaved(
                [partial(self._run, *each, inputs[:1, :1]) for each in zip(parts, rows, strict=True)],
                lambda at: model.fragmented.count(not parts[at].filler),
            )
        losses = [loss for _, loss in found if loss is not None]
        loss = reduce(torch.add, losses) if losses else None
        if self.stage.is_last:
            assert loss is not None
            work.tokens += batch.tokens
            return loss * (work.accumulation / work.expected_tokens)  # the engine divides by the accumulation
        hidden = [own_BSD for own_BSD, _ in found if own_BSD is not None]
        hidden_BSD = batch.concatenate(hidden)
        if loss is not None:
            hidden_BSD = _Attach.apply(hidden_BSD, loss / work.expected_tokens)
        return ends.give(index, hidden_BSD) if ends is not None and ends.gives else hidden_BSD

    def _run(
        self, batch: Batch, inputs: torch.Tensor, stand_in: torch.Tensor
    ) -> tuple[torch.Tensor | None, torch.Tensor | None]:
        """Of a micro-batch, or a part of it: hidden vectors [B, S, D], if another stage is to have them, and what there
        is of its loss. Where there are no `inputs`, it is run with a stand-in.
        """
        model, work = self._model, self.work
        assert work is not None
        options = router_options(model) if model.training else {}
        outputs, decoder = run(
            model,
            self.stage,
            inputs if inputs.numel() else stand_in,
            **batch_options(model, batch, head=self.stage.is_last),
            **options,
        )
        loss = auxiliary_loss(model, decoder, batch) if model.training else None
        if self.stage.is_last:
            cross_entropy = token_losses(outputs, batch)
            work.cross_entropy += cross_entropy.detach().double()
            return None, cross_entropy if loss is None else cross_entropy + loss.to(cross_entropy.dtype)
        if inputs.numel():
            return outputs, loss
        nothing = 0.0 * outputs.sum()  # has its part in backward all the same
        return None, nothing if loss is None else loss + nothing
