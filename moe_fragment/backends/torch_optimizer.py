"""Steps a user's torch optimizer on the weights that one rank owns, for the plain PyTorch and FSDP2 back ends."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping

import torch
from torch import nn

from moe_fragment.optim.state_layout import inspect_optimizer
from moe_fragment.sync.sharded_state import ModelHost, ShardedState


class TorchOptimizerState(ShardedState):
    """A `ShardedState` with one flat buffer per parameter, which is empty if this rank owns no part of it.

    A subclass decides what the rank owns, collects the gradients, and copies updated weights into the model.
    """

    def __init__(
        self, host: ModelHost, parameters: Mapping[str, nn.Parameter], optimizer: torch.optim.Optimizer
    ) -> None:
        super().__init__(host)
        self.num_zero_flats = len(parameters)
        self._optimizer = optimizer
        self._parameters = list(parameters.values())
        group_of = {
            parameter: index
            for index, group in enumerate(optimizer.param_groups)
            for parameter in group["params"]
        }
        self._groups = [group_of[parameter] for parameter in self._parameters]
        self._inspect_optimizer()
        self._gradients: dict[int, torch.Tensor] = {}
        self._owned: dict[int, torch.Tensor] = {}
        """The fp32 tensors that the optimizer updates on this rank, by buffer index."""
        self._masters = [torch.empty(0, device=host.device)] * len(parameters)

    def _inspect_optimizer(self) -> None:
        self.optimizer, layouts = inspect_optimizer(self._optimizer, self.engine.device)
        self._layouts = [layouts[group] for group in self._groups]

    @abstractmethod
    def _update_model(self) -> None:
        """Copy the master weights into the model's parameters on all ranks. Collective over the cluster."""

    def _replace_parameters(self, replacements: Mapping[torch.Tensor, torch.Tensor]) -> None:
        for group in self._optimizer.param_groups:
            group["params"] = [replacements.get(parameter, parameter) for parameter in group["params"]]

    def _accumulate(self, flat: int, gradient: torch.Tensor) -> None:
        if flat in self._gradients:
            self._gradients[flat].add_(gradient)
        else:
            self._gradients[flat] = gradient.float()

    def gradient(self, flat: int) -> torch.Tensor:
        if flat not in self._owned:
            return self._masters[flat]
        if flat not in self._gradients:
            self._gradients[flat] = torch.zeros_like(self._masters[flat])
        return self._gradients[flat]

    def set_gradients(self, flats: list[torch.Tensor]) -> None:
        self._gradients = dict(enumerate(flats))

    def step(self) -> None:
        self.before_step()
        for flat, master in self._owned.items():
            master.grad = self.gradient(flat).view_as(master)
        self._optimizer.step()  # skips the parameters of other ranks, which have no gradient
        # DeepSpeed's FusedAdam counts steps in a group's last parameter only, which changes with the number of ranks.
        counting = [state for state in self._optimizer.state.values() if isinstance(state.get("step"), int)]
        steps = max((state["step"] for state in counting), default=0)
        for state in counting:
            state["step"] = steps
        self.discard_step()
        self._update_model()

    def discard_step(self) -> None:
        self._gradients = {}
        for parameter in (*self._parameters, *self._owned.values()):
            parameter.grad = None

    def masters(self) -> list[torch.Tensor]:
        return list(self._masters)

    def publish_masters(self) -> None:
        self.after_publish()
        self._update_model()

    @property
    def learning_rate(self) -> float:
        return float(self._optimizer.param_groups[0]["lr"])

    @property
    def largest_learning_rate(self) -> float:
        return max(float(group["lr"]) for group in self._optimizer.param_groups)

    def set_learning_rate(self, rate: float) -> None:
        for group in self._optimizer.param_groups:
            group["lr"] = rate

    def moment_kinds(self, flat: int) -> tuple[str, ...]:
        return tuple(self._layouts[flat].keys)

    def moments(self, flat: int) -> Mapping[str, torch.Tensor]:
        state = self._optimizer.state.get(self._owned[flat], {}) if flat in self._owned else {}
        return self._layouts[flat].to_moments(state)

    def set_moments(self, flat: int, moments: Mapping[str, torch.Tensor]) -> None:
        if (master := self._owned.get(flat)) is not None:
            self._optimizer.state[master] = self._layouts[flat].to_state(moments, master)


def trainable_parameters(module: nn.Module, optimizer: torch.optim.Optimizer) -> dict[str, nn.Parameter]:
    """Return the trainable parameters by name, after checking that the optimizer holds exactly these."""
    trainable = {name: parameter for name, parameter in module.named_parameters() if parameter.requires_grad}
    optimized = {parameter for group in optimizer.param_groups for parameter in group["params"]}
    for name, parameter in trainable.items():
        if parameter not in optimized:
            raise ValueError(
                f"{name} is trainable but not in the optimizer. Build the optimizer after fleet.fragment(model) "
                f"and any fully_shard call, and freeze the parameters that it should not update."
            )
        if parameter.dtype not in (torch.float32, torch.bfloat16):
            raise ValueError(f"{name} has the unsupported dtype {parameter.dtype}. Use float32 or bfloat16.")
    if extra := [parameter for parameter in optimized - {*trainable.values()} if parameter.requires_grad]:
        raise ValueError(
            f"The optimizer holds {len(extra)} parameter(s) outside the model, which would not be synchronized. "
            f"Register them in the model that you pass to fleet.fragment()."
        )
    if len(devices := sorted({str(parameter.device) for parameter in trainable.values()})) > 1:
        raise ValueError(f"The model is spread over {', '.join(devices)}. Use one device per process.")
    return trainable
