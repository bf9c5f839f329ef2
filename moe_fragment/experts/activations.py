"""Names the function between the two projections of an experts module, and returns it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
import torch.nn.functional as F

Activation = Callable[[torch.Tensor], torch.Tensor]

_NAMES = {"SiLU": "swiglu", "SiLUActivation": "swiglu", "GELUActivation": "geglu", "ReLU": "reglu"}
"""The names of gated activations, by the class that transformers uses for the gate's function."""


def activation_name(module: Any) -> str | None:
    """Return the usual name of the experts' gated activation, or None if the family has a function of its own."""
    from transformers.integrations.moe import _default_apply_gate

    if not module.has_gate or type(module)._apply_gate is not _default_apply_gate:
        return None
    return _NAMES.get(type(module.act_fn).__name__)


def activation_function(module: Any, name: str | None) -> Activation:
    """Return the activation in a form that runs no module hooks. `name` is the result of `activation_name`.

    ZeRO-3 requires all ranks to call the same modules, but the number of calls depends on a rank's tokens.
    """
    if name == "swiglu":
        return _swiglu
    view: Any = object.__new__(type(module))  # `copy.copy` fails after `fully_shard(module)`
    # The function lives until backward, and must not keep weights alive that were fetched from other clusters.
    vars(view).update(
        (name, value) for name, value in vars(module).items() if getattr(value, "grad_fn", None) is None
    )
    if isinstance(activation := getattr(module, "act_fn", None), torch.nn.Module):
        vars(view)["act_fn"] = activation.forward
    return view._apply_gate if module.has_gate else view.act_fn


def _swiglu(gate_and_up: torch.Tensor) -> torch.Tensor:
    gate, up = gate_and_up.chunk(2, dim=-1)
    return F.silu(gate) * up
