"""Recognizes a model that this package has pre-trained, and derives the defaults of its next stage."""

from __future__ import annotations

from dataclasses import dataclass

from moe_fragment.export.stages import read_own_stages
from moe_fragment.models.pretrained.source import Source
from moe_fragment.settings.objectives import SFT
from moe_fragment.settings.recipe import Recipe

_FULL_RATE_FRACTION = 0.1
"""Of the peak rate of pre-training. Llama 2 fine-tunes at 0.07 to 0.13 of it (arXiv:2307.09288)."""
_ANSWER_FORMAT_STEPS = 30
"""The steps at the peak rate that a base model needs to learn the chat tokens and to end its answers."""
_MAX_FULL_RATE_FRACTION = 1.0
_LORA_RATE_FRACTION = 1.0
_OPTIMIZERS = ("adamw", "muon")


@dataclass(frozen=True, kw_only=True)
class OwnModel:
    """How a model was pre-trained."""

    optimizer: str | None
    peak_rate: float | None
    has_pinned_experts: bool
    """Whether its latest stage dispatched tokens to the experts of other clusters."""
    is_base: bool
    """Whether all its stages have trained on plain text."""

    @staticmethod
    def read(name: str) -> OwnModel | None:
        """Read the stages of an export, local or on the hub. Return None unless it was trained from scratch."""
        try:
            source = Source.locate(name)
        except Exception:  # The hub client has no common base class. Planning reports the problem.
            return None
        stages = read_own_stages(source)
        if not stages:
            return None
        optimizer = stages[0].settings.get("train.optimizer")
        rate = stages[0].settings.get("train.learning_rate")
        latest = stages[-1]
        is_spread = (latest.clusters or 1) > 1 and latest.settings.get("placement.policy") != "replicated"
        return OwnModel(
            optimizer=optimizer if optimizer in _OPTIMIZERS else None,
            peak_rate=rate if isinstance(rate, float) and rate > 0 else None,
            has_pinned_experts=is_spread and latest.settings.get("experts.exchange") == "tokens",
            is_base=not any(dataset.examples for stage in stages for dataset in stage.datasets),
        )

    def rate_factor(self, recipe: Recipe, steps: int | None = None) -> float:
        """Return the factor on an objective's usual learning rate, which suits large published models.

        `steps` is the length of the run, if that is known.
        """
        if self.peak_rate is None:
            return 1.0
        if recipe.model.lora is None:
            return max(1.0, self._full_rate_fraction(recipe, steps) * self.peak_rate / SFT.full_learning_rate)
        return max(1.0, _LORA_RATE_FRACTION * self.peak_rate / SFT.lora_learning_rate)

    def _full_rate_fraction(self, recipe: Recipe, steps: int | None) -> float:
        """Return the fraction of the peak rate at which to train all weights. A short first fine-tune needs more."""
        if not (steps and self.is_base and recipe.objective == SFT):
            return _FULL_RATE_FRACTION
        return min(max(_FULL_RATE_FRACTION, _ANSWER_FORMAT_STEPS / steps), _MAX_FULL_RATE_FRACTION)
