"""The training objectives of a recipe (`train.objective`), as the data, the trainer, the planner and the card see them.

The loss functions themselves need torch, and are in `moe_fragment.train.losses`.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Literal

ObjectiveName = Literal["sft", "dpo"]


@dataclass(frozen=True, kw_only=True)
class ObjectiveSpec:
    """What an objective needs from the data and the model, and its usual settings."""

    name: ObjectiveName
    title: str
    """The name in a sentence."""
    uses_pairs: bool
    """Whether a sample is a chosen and a rejected answer instead of one sequence."""
    needs_reference: bool
    """Whether the loss compares the model with itself at the start of the run."""
    lora_learning_rate: float
    full_learning_rate: float
    initial_loss: float | None = None
    """The loss of the model that a run starts from, if it is the same for all models and data."""
    fields: tuple[tuple[str, str], ...] = ()
    """The fields of the `train` section that only this objective reads, each with the comment that `init` writes."""

    @property
    def field_names(self) -> list[str]:
        """The names in `fields`."""
        return [name for name, _ in self.fields]


SFT = ObjectiveSpec(
    name="sft",
    title="supervised fine-tuning",
    uses_pairs=False,
    needs_reference=False,
    lora_learning_rate=2e-4,
    full_learning_rate=1e-5,
)
DPO = ObjectiveSpec(
    name="dpo",
    title="DPO",
    uses_pairs=True,
    needs_reference=True,
    lora_learning_rate=1e-5,
    full_learning_rate=1e-6,
    initial_loss=math.log(2),
    fields=(("dpo_beta", "a higher value keeps the model closer to the one that the run starts from"),),
)
OBJECTIVES: dict[str, ObjectiveSpec] = {spec.name: spec for spec in (SFT, DPO)}
OBJECTIVE_FIELDS = [name for spec in OBJECTIVES.values() for name in spec.field_names]


def default_objective(*, has_pairs: bool) -> ObjectiveSpec:
    """Return the objective of a recipe that does not set `train.objective`."""
    return DPO if has_pairs else SFT
