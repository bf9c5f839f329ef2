"""What is to be trained: the model, its batch, its number format."""

from __future__ import annotations

import math
from typing import Literal

from pydantic import Field, model_validator

from moe_fragment.planning.catalogue.models import Shape
from moe_fragment.schema import Count, FieldError, Positive, Section, Share
from moe_fragment.settings.dispatch_quantization import RowLevel
from moe_fragment.settings.sections import OptimizerName


class Job(Section):
    """A training run, apart from where and how it runs."""

    model: Shape
    """A name of the catalogue, a transformers configuration, or a shape."""
    sequence_length: Count
    """Tokens of a sequence."""
    batch: Count
    """Sequences per step over the whole fleet."""
    tokens: Positive | None = None
    """Tokens to train on, for hours and dollars of the whole run; None leaves them out."""
    budget_usd: Positive | None = None
    """What `tokens` useful tokens may cost, rent and traffic; None for no limit."""
    deadline_s: Positive | None = None
    """How long they may take, interruptions included; None for no limit."""
    dtype: Literal["bf16", "fp16", "fp32"] = "bf16"
    """Number format of weights and activations while computing; masters and moments of Adam are fp32."""
    fp8: bool = False
    """The layers' matrix products are in FP8 on accelerators that have it; `launch` does not train so."""
    optimizer: OptimizerName = "adamw"
    """As a recipe has it."""
    activation_checkpointing: bool = True
    """Layers are recomputed in backward, routing replayed, where a candidate does not say; a search chooses."""
    rows: RowLevel = "exact"
    """In how many bits tokens travel to experts in other clusters, as a recipe has it."""
    link_bytes: Positive | None = None
    """What they may take of each link in a step, likewise; None for all that they ask for."""
    link_share: Share | None = None
    """The same as a part of what a link carries meanwhile, unless `link_bytes` is given."""
    shared_bytes: tuple[tuple[float, ...], ...] | None = None
    """What that comes to on one fleet, by source and target; `trips.in_bytes` sets it."""
    ahead: bool = False
    """Whether plans have forwards run ahead wherever they can, as a recipe has it."""
    defer: int = Field(default=0, ge=0)
    """Likewise, of how many layers experts put off their weights' gradients."""
    early: bool = False
    """Likewise, whether a sum of gradients begins during the last backward."""
    groups: tuple[Count, Count] = (1, 1)
    """Groups of experts, and from how many of them a token chooses: `n_group` and `topk_group` of a recipe's model."""
    checkpoint_every: Count = 100
    """Steps between two checkpoints, half of which are repeated when a lost cluster stops all."""

    @property
    def tokens_per_step(self) -> int:
        """Tokens per step of the whole fleet."""
        return self.sequence_length * self.batch

    def excess(self, useful_tokens_per_s: float, usd_per_hour: float | None) -> float:
        """How many times its budget or its deadline a pace and price take, whichever is more; 1 within both."""
        seconds = (self.tokens or 0.0) / useful_tokens_per_s
        usd = seconds / 3600 * (usd_per_hour or 0.0)
        return max(1.0, seconds / (self.deadline_s or math.inf), usd / (self.budget_usd or math.inf))

    @model_validator(mode="after")
    def _check(self) -> Job:
        if self.tokens is not None and self.tokens < self.tokens_per_step:
            raise FieldError("tokens", f"expected at least one step of {self.tokens_per_step} tokens")
        if self.tokens is None and (self.budget_usd or self.deadline_s):
            raise FieldError("tokens", "required with a budget or a deadline, which are for so many tokens")
        if self.fp8 and self.dtype == "fp32":
            raise FieldError("fp8", "expected dtype bf16 or fp16 beside it, got fp32")
        return self
