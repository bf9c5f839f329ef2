"""Converts optimizer state to the format that is checkpointed and sent to rejoining clusters.

For each parameter, the format holds a step count and at most two tensors of the parameter's size.

There is no list of supported optimizers. Instead, `inspect_optimizer` trains a small matrix with a copy of the
optimizer. It then restores one row's state into a second copy. The optimizer is supported if both copies give that row
the same next update.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch

_PROBE_SHAPE = (128, 128)
"""Shape of the matrix on which `inspect_optimizer` tests an optimizer.

A smaller one would not detect factored or 8-bit optimizers, which keep plain fp32 state for small parameters.
"""


@dataclass(frozen=True)
class StateLayout:
    """Converts one parameter's optimizer state to and from the checkpoint format.

    That format holds a step count and up to two 1-D tensors, such as Adam's first and second moments.
    """

    keys: Mapping[str, str]
    """The optimizer's own state key for each stored moment, such as `{"exp_avg": "momentum_buffer"}`."""
    step: torch.Tensor | int | None
    """A step count of the type, and on the device, that the optimizer expects; None if it counts no steps."""
    initial: Mapping[str, float] | None = None
    """Initial value of each moment, if the optimizer creates its state in the constructor (Adagrad)."""

    def to_moments(self, state: Mapping[str, Any]) -> dict[str, torch.Tensor]:
        """Convert one parameter's optimizer `state` to the checkpoint format.

        The result holds 1-D views of the state tensors, such as `exp_avg`, and the step count under `step`. The count
        is 1 if the optimizer does not track steps.
        """
        if not self.keys or not state:
            return {}
        moments = {kind: state[key].view(-1) for kind, key in self.keys.items()}
        return moments | {"step": torch.as_tensor(state.get("step", 1))}

    def to_state(self, moments: Mapping[str, torch.Tensor], parameter: torch.Tensor) -> dict[str, Any]:
        """Build `optimizer.state[parameter]` from its saved form.

        `moments` holds the step count and 1-D state tensors such as `exp_avg`. The result shares memory with those
        tensors. If `moments` is empty, the optimizer's initial state is returned.
        """
        moments = moments or {
            kind: torch.full_like(parameter, value) for kind, value in (self.initial or {}).items()
        }
        if not moments:
            return {}
        state: dict[str, Any] = {key: moments[kind].view_as(parameter) for kind, key in self.keys.items()}
        if self.step is not None:
            state["step"] = self.step * 0 + int(moments.get("step", 0))
        return state


ADAM_LAYOUT = StateLayout({"exp_avg": "exp_avg", "exp_avg_sq": "exp_avg_sq"}, torch.zeros((), device="cpu"))
MUON_LAYOUT = StateLayout({"exp_avg": "exp_avg"}, ADAM_LAYOUT.step)


def inspect_optimizer(
    optimizer: torch.optim.Optimizer, device: torch.device
) -> tuple[str, list[StateLayout]]:
    """Return the optimizer's name for checkpoints and each parameter group's state layout.

    A layout describes how to save and restore a parameter's optimizer state. The optimizer is not modified.

    Raises:
        ValueError: the optimizer is not elementwise, or has state that a checkpoint would lose.
    """
    name = type(optimizer).__name__
    try:
        layouts = [_probe(optimizer, group, device) for group in optimizer.param_groups]
    except Exception as error:  # third-party code may raise anything
        cause = (
            error if isinstance(error, _UnsupportedError) else f"a trial step on a copy failed ({error!r})"
        )
        raise ValueError(
            f"The optimizer {name} is not supported: {cause}. Saving checkpoints and restoring clusters that rejoin "
            "require an elementwise optimizer with at most two fp32 state tensors per parameter; "
            "use one such as AdamW (without amsgrad), SGD or RMSprop."
        ) from error
    if "adam" in name.lower() and all(layout.keys == ADAM_LAYOUT.keys for layout in layouts):
        return "adamw", layouts  # Adam's variants can resume from each other's moments
    keys = dict.fromkeys(", ".join(layout.keys.values()) for layout in layouts)
    return f"{name.lower()}({'; '.join(keys)})", layouts


class _UnsupportedError(Exception):
    """An optimizer failed the checks of `inspect_optimizer`. The message gives the reason."""


def _probe(optimizer: torch.optim.Optimizer, group: Mapping[str, Any], device: torch.device) -> StateLayout:
    values = torch.randn(4, *_PROBE_SHAPE, generator=torch.Generator().manual_seed(0), device="cpu")
    values[:, 0] *= 10  # the row that is resumed alone must differ from the matrix in every norm
    weight, *gradients = values.to(device, torch.float32)
    matrix = torch.nn.Parameter(weight.clone())
    original = _rebuild(optimizer, group, matrix)
    initial = {key: float(torch.as_tensor(value).max()) for key, value in original.state[matrix].items()}
    for gradient in gradients[:-1]:
        matrix.grad = gradient.clone()
        original.step()
    state = original.state[matrix]
    keys = _assign_keys(state)
    layout = StateLayout(
        keys, state.get("step"), {kind: initial[key] for kind, key in keys.items() if key in initial}
    )

    row = torch.nn.Parameter(matrix.detach()[0].clone())
    resumed = _rebuild(optimizer, group, row)
    moments = {kind: value.view(-1)[: len(row)].clone() for kind, value in layout.to_moments(state).items()}
    resumed.state[row] = layout.to_state(moments, row)
    matrix.grad, row.grad = gradients[-1].clone(), gradients[-1][0].clone()
    original.step()
    resumed.step()
    if not torch.allclose(row, matrix[0], rtol=1e-6, atol=1e-5):
        raise _UnsupportedError(
            "the optimizer's update is not elementwise, or uses state outside optimizer.state"
        )
    return layout


def _rebuild(optimizer: Any, group: Mapping[str, Any], parameter: torch.Tensor) -> Any:
    """Build a new optimizer of the same class for one parameter, with the options of `group`."""
    accepted = inspect.signature(type(optimizer)).parameters
    defaults = {key: value for key, value in optimizer.defaults.items() if key in accepted}
    options = {key: value for key, value in group.items() if key != "param_names"}
    # A warm-up schedule may have set the learning rate to zero, which would hide every difference.
    return type(optimizer)([{**options, "params": [parameter], "lr": 0.1}], **defaults)


def _assign_keys(state: Mapping[str, Any]) -> dict[str, str]:
    """Choose the checkpoint key for each tensor in a parameter's optimizer state.

    Checkpoints use Adam's keys, `exp_avg` and `exp_avg_sq`, for every optimizer. The result maps these keys to the
    optimizer's own keys in `state`. Momentum is always saved as `exp_avg`, because some codecs read it from there.
    """
    keys = sorted(key for key, value in state.items() if key != "step" and value is not None)
    for key in keys:
        if getattr(state[key], "shape", ()) != _PROBE_SHAPE or state[key].dtype != torch.float32:
            raise _UnsupportedError(
                f"the optimizer state {key!r} is not an fp32 tensor of its parameter's shape"
            )
    if len(keys) > 2:
        raise _UnsupportedError(
            f"the optimizer keeps {len(keys)} state tensors per parameter ({', '.join(keys)}), but the limit is 2"
        )
    momentum = [key for key in keys if key in ("exp_avg", "momentum_buffer")]
    kinds = ("exp_avg", "exp_avg_sq") if momentum else ("exp_avg_sq", "exp_avg")
    return dict(zip(kinds, dict.fromkeys([*momentum, *keys]), strict=False))
