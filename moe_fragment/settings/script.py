"""Reject settings of the built-in trainer when a run uses the user's own training script, which would ignore them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from moe_fragment.schema import FieldError
from moe_fragment.settings.objectives import OBJECTIVE_FIELDS

_REASONS = {
    "the script builds its own model and data loader": "model data",
    "the script computes its own loss": " ".join(
        f"train.{name}" for name in ("objective", *OBJECTIVE_FIELDS)
    ),
    "the script sets the number of steps and the batch size": (
        "train.steps train.epochs train.global_batch_size train.gradient_accumulation_steps"
    ),
    "the script sets up the optimizer, the learning rate schedule and gradient clipping": (
        "train.optimizer train.learning_rate train.min_learning_rate train.warmup_steps train.schedule train.betas "
        "train.decay_steps train.muon_momentum train.eps train.weight_decay train.max_grad_norm"
    ),
}
_TRAINER_FEATURES = {
    "train.replay": None,
    "train.branch": None,
    "train.profile_only": False,
    "train.sample_tokens": 0,
}
"""Features that only the recipe trainer implements, each with the value that turns it off."""


def reject_trainer_fields(data: Mapping[str, Any]) -> None:
    """Raise `FieldError` if the configuration has a setting that only the built-in trainer supports.

    This check is for runs that use the user's own training script. `data` is the configuration before validation, with
    its keys already translated to documented field names.
    """
    given = dict(data)
    for name, section in data.items():
        if isinstance(section, Mapping):
            given |= {f"{name}.{field}": value for field, value in section.items()}
    for reason, paths in _REASONS.items():
        for path in paths.split():
            if path in given:
                raise FieldError(path, f"has no effect with a script, because {reason}; remove it")
    for path, off in _TRAINER_FEATURES.items():
        if given.get(path, off) != off:
            raise FieldError(
                path,
                "is not supported with a script; remove this setting, or use the built-in trainer",
            )
