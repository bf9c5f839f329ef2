"""The settings of the built-in optimizers."""

from __future__ import annotations

from copy import copy
from typing import Annotated, Any

from pydantic import Field

from moe_fragment.schema import Section
from moe_fragment.settings.train import OptimizerName, TrainConfig

_Beta = Annotated[float, Field(ge=0, lt=1)]


def _as_in_recipes(field: str) -> Any:
    """Return the default value and the limits of a field of the `train` section."""
    return copy(TrainConfig.model_fields[field])


class OptimizerConfig(Section):
    """The optimizer of a model from `FleetManager.build`. The defaults are those of a recipe's `train` section."""

    name: OptimizerName = _as_in_recipes("optimizer")
    """`adamw`, or `muon` for the weight matrices of layers and experts with AdamW for all other parameters."""
    learning_rate: float = _as_in_recipes("learning_rate")
    """The learning rate, unless `prepare` gets an `lr_scheduler`."""
    betas: tuple[_Beta, _Beta] = _as_in_recipes("betas")
    """AdamW's beta1 and beta2."""
    eps: float = _as_in_recipes("eps")
    """Epsilon of AdamW."""
    weight_decay: float = _as_in_recipes("weight_decay")
    """Weight decay of matrices, not of norms and biases."""
    muon_momentum: float = _as_in_recipes("muon_momentum")
    """Momentum of the Muon optimizer."""

    @classmethod
    def of(cls, train: TrainConfig) -> OptimizerConfig:
        """Return the optimizer that a recipe's `train` section describes."""
        return cls(name=train.optimizer, **train.model_dump(include=set(cls.model_fields)))

    def train_fields(self) -> dict[str, Any]:
        """Return these settings by their names in the `train` section."""
        return {"optimizer": self.name, **self.model_dump(exclude={"name"})}
