"""Outer optimizers, which update the global weights (arXiv 2311.08105, algorithm 1).

A pseudo-gradient is the global weights minus a cluster's weights after its local steps. SGD with Nesterov momentum
treats their mean as a gradient. Learning rate 1 without momentum gives parameter averaging (local SGD).
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from typing import Any

import torch

from moe_fragment.codecs.chunks import chunk_buffer, chunks, scalar
from moe_fragment.codecs.staging import to_device
from moe_fragment.sync.sharded.device import pin, staged
from moe_fragment.sync.sharded.vector import ShardedVector, chunk_spans
from moe_fragment.sync.state import Reader, StoredPiece, read_interval, split_interval

_VELOCITY = "velocity"


class OuterOptimizer(ABC):
    """Updates the global weights from the clusters' mean pseudo-gradient. Pass a subclass to `FleetManager.prepare`.

    The fleet allocates the state, shards it over the ranks, saves it, and sends it to a cluster that rejoins. The
    optimizer itself must not change, because `update` is called several times per outer step, also on copies.
    """

    @property
    def state_names(self) -> tuple[str, ...]:
        """The names of the state tensors. Each starts as zeros, and takes 4 bytes of host memory per parameter."""
        return ()

    @property
    def is_elementwise(self) -> bool:
        """Whether `update` treats each element on its own. If not, each gateway updates its rail's whole slice."""
        return True

    @abstractmethod
    def update(
        self, weights: torch.Tensor, gradient: torch.Tensor, state: dict[str, torch.Tensor], step: int
    ) -> None:
        """Update a chunk of the global weights, and its state, in place.

        Every cluster computes this update, and all must get the same bits. Fused operators, such as `lerp_`,
        `addcmul_` and `add_` with `alpha`, round differently on different processors, so use separate ones.

        Args:
            weights: flattened fp32 weights. A chunk may span several parameters, and differs between clusters.
            gradient: their mean pseudo-gradient, which is the global minus the local weights. It may be overwritten.
            state: a tensor like `weights` for each of `state_names`.
            step: the number of this outer step for these weights, from 1.
        """


@dataclass(frozen=True)
class OuterSGD(OuterOptimizer):
    """SGD with optional Nesterov momentum on flat fp32 vectors, equivalent to `torch.optim.SGD`."""

    learning_rate: float = 0.7
    momentum: float = 0.9
    nesterov: bool = True

    @property
    def state_names(self) -> tuple[str, ...]:
        return (_VELOCITY,) if self.momentum or self.overrides_step else ()

    @property
    def is_elementwise(self) -> bool:
        return not self.overrides_step

    def update(
        self, weights: torch.Tensor, gradient: torch.Tensor, state: dict[str, torch.Tensor], step: int
    ) -> None:
        velocity = self.step_in_place(weights, state.get(_VELOCITY) if step > 1 else None, gradient)
        if velocity is not None:
            state[_VELOCITY] = velocity

    def step(
        self, weights: torch.Tensor, velocity: torch.Tensor | None, gradient: torch.Tensor
    ) -> tuple[torch.Tensor, torch.Tensor | None]:
        """Return the updated weights and velocity without modifying the inputs, which are fp32 [n].

        The velocity is None before the first step and without momentum.
        """
        weights = weights.clone()
        return weights, self._update(weights, None if velocity is None else velocity.clone(), gradient)

    def step_in_place(
        self, weights: torch.Tensor, velocity: torch.Tensor | None, gradient: torch.Tensor
    ) -> torch.Tensor | None:
        """Update `weights` and `velocity` in place, and return the velocity. All tensors are fp32 [n].

        The velocity is None before the first step, which allocates it, and without momentum.
        """
        if not self.overrides_step:
            return self._update(weights, velocity, gradient)
        # The subclass may keep its inputs, for example the first gradient as the velocity.
        updated, velocity = self.step(weights.clone(), velocity, gradient.clone())
        weights.copy_(updated)
        return velocity

    @property
    def overrides_step(self) -> bool:
        """Whether a subclass defines its own `step`, which is then called once per outer step with whole vectors."""
        return type(self).step is not OuterSGD.step

    def _update(
        self, weights: torch.Tensor, velocity: torch.Tensor | None, gradient: torch.Tensor
    ) -> torch.Tensor | None:
        first = velocity is None
        buffer = chunk_buffer(weights)
        if not self.momentum:
            velocity = None
        elif first:
            velocity = gradient.clone()
        momentum = scalar(self.momentum, weights.dtype)
        learning_rate = scalar(self.learning_rate, weights.dtype)
        # Products and sums are separate operators, because fused ones round differently on different CPUs.
        for span, gradient_chunk in chunks(gradient):
            direction = gradient_chunk
            work = buffer[: len(gradient_chunk)]
            if velocity is not None:
                direction = velocity[span]
                if not first:
                    direction.mul_(momentum).add_(gradient_chunk)
                if self.nesterov:
                    direction = torch.mul(direction, momentum, out=work).add_(gradient_chunk)
            weights[span].sub_(torch.mul(direction, learning_rate, out=work))
        return velocity


@dataclass
class OuterState:
    """An outer optimizer's state for this rank's shard of one fragment. It is empty before the first outer step."""

    tensors: dict[str, torch.Tensor] = field(default_factory=dict)
    steps: int = 0
    optimizer_class: str = OuterSGD.__name__
    """The name of the class that has computed this state."""

    def step(
        self, optimizer: OuterOptimizer, weights: torch.Tensor, gradient: torch.Tensor, device: torch.device
    ) -> None:
        """Update `weights` and this state in place, one chunk at a time on `device`."""
        if not self._belongs_to(optimizer):
            self.optimizer_class = _class_name(optimizer)
            self.tensors = {name: _zeros_like(weights, device) for name in optimizer.state_names}
            self.steps = 0
        self.steps += 1
        whole = slice(0, len(weights))
        if not optimizer.is_elementwise:
            device = weights.device
        for span in chunk_spans(whole) if optimizer.is_elementwise else [whole]:
            with ExitStack() as copies:
                chunk = copies.enter_context(staged(weights[span], device))
                state = {
                    name: copies.enter_context(staged(each[span], device))
                    for name, each in self.tensors.items()
                }
                updated = dict(state)
                optimizer.update(chunk, to_device(gradient[span], device), updated, self.steps)
                for name, tensor in state.items():
                    if updated[name] is not tensor:  # the optimizer has assigned a new tensor
                        tensor.copy_(updated[name])

    def copy(self, span: slice = slice(None), device: torch.device | None = None) -> OuterState:
        """Return a copy of the elements `span`, on `device` if one is given."""
        tensors = {
            name: each[span].to(device or each.device, copy=True) for name, each in self.tensors.items()
        }
        return replace(self, tensors=tensors)

    def _belongs_to(self, optimizer: OuterOptimizer) -> bool:
        has_same_names = self.tensors.keys() == set(optimizer.state_names)
        return has_same_names and self.optimizer_class == _class_name(optimizer)

    def describe_reset(self, optimizer: OuterOptimizer) -> str:
        """Return a warning if another optimizer has saved this state, so that the next `step` discards it."""
        name = _class_name(optimizer)
        has_nothing_to_lose = not self.steps or (not self.tensors and self.optimizer_class == name)
        if has_nothing_to_lose or self._belongs_to(optimizer):
            return ""
        return (
            f"warning: the outer optimizer has changed from {self.optimizer_class} with the state {[*self.tensors]} "
            f"to {name} with {[*optimizer.state_names]}; its state is reset"
        )

    def metadata(self) -> dict[str, Any]:
        """Return the fields for a checkpoint's manifest."""
        optimizer = {"class": self.optimizer_class, "state": [*self.tensors], "steps": self.steps}
        return {"moved": bool(self.tensors), "optimizer": optimizer}

    def pieces(self, vector: ShardedVector, prefix: str) -> Iterator[StoredPiece]:
        """Yield the tensors for a checkpoint. Their kinds are their names with `prefix`."""
        for name, tensor in self.tensors.items():
            yield from split_interval(vector, prefix + name, tensor)

    @staticmethod
    def allocate(vector: ShardedVector, metadata: Mapping[str, Any]) -> OuterState:
        """Return the state that `metadata` describes, with zeros in its tensors."""
        # Earlier releases had only `OuterSGD`, and saved only whether it had a velocity.
        legacy = {"state": [_VELOCITY] if metadata["moved"] else [], "steps": int(metadata["moved"])}
        saved = metadata.get("optimizer", legacy)
        tensors = {name: vector.empty().zero_() for name in saved["state"]}
        return OuterState(tensors, saved["steps"], saved.get("class", OuterSGD.__name__))

    @staticmethod
    def restore(vector: ShardedVector, metadata: Mapping[str, Any], read: Reader, prefix: str) -> OuterState:
        """Load what `metadata` and `pieces` have saved, from any rank layout."""
        state = OuterState.allocate(vector, metadata)
        for name, tensor in state.tensors.items():
            read_interval(vector, prefix + name, read, out=tensor)
        return state


def _class_name(optimizer: OuterOptimizer) -> str:
    """Subclasses of `OuterSGD` have its name, because earlier releases saved their velocity without one."""
    return OuterSGD.__name__ if isinstance(optimizer, OuterSGD) else type(optimizer).__name__


def _zeros_like(weights: torch.Tensor, device: torch.device) -> torch.Tensor:
    zeros = torch.zeros_like(weights)
    return pin(zeros, device) if zeros.is_cpu else zeros
