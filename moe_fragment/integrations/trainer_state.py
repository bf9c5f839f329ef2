"""The parts of a Trainer's state that must survive a resume, or be rolled back when a step is retried."""

from __future__ import annotations

import copy
from typing import Any

import torch


class TrainerHistory:
    """Checkpoints the `TrainerState` fields that cannot be recomputed from the step and the training arguments."""

    _FIELDS = ("log_history", "total_flos", "num_input_tokens_seen", "best_metric", "best_global_step")

    def __init__(self, state: Any) -> None:
        self._state = state

    def state_dict(self) -> dict[str, Any]:
        """Return the fields by name."""
        return {name: getattr(self._state, name) for name in self._FIELDS}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the fields."""
        vars(self._state).update(state)


class TrainerSnapshot:
    """A Trainer's counters, buffers and pending metrics at the start of a step.

    The copy is shallow: it undoes assignments to the Trainer's attributes, but not changes inside their values. TRL's
    lists of metrics are the exception.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._attributes = {
            name: value
            for name, value in vars(trainer).items()
            if isinstance(value, int | float | list | tuple | dict | torch.Tensor | None)
        }
        if "_metrics" in self._attributes:
            self._attributes["_metrics"] = _copy_containers(trainer._metrics)
        self._tokens_seen = trainer.state.num_input_tokens_seen

    def restore(self) -> None:
        """Undo the effects of a failed attempt at the step."""
        vars(self._trainer).update(self._attributes)
        self._trainer.state.num_input_tokens_seen = self._tokens_seen


def _copy_containers(value: Any) -> Any:
    if not isinstance(value, dict):
        return list(value) if isinstance(value, list) else value
    copied = copy.copy(value)
    for key, item in value.items():
        copied[key] = _copy_containers(item)
    return copied
