"""Simulates DiLoCo on several clusters in one process, with different rules for training the routed experts.

Each cluster has a complete Qwen3-MoE. `Replicated`, `Masking`, `FrozenReplicas` and `TokenExchange` model modes of the
package.

Legend: T tokens, D model width, E experts, K experts per token.
"""

from __future__ import annotations

import copy
import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F

from moe_fragment.codecs.weight_quantization import dequantize, quantize
from moe_fragment.settings.replica_formats import BLOCK_FORMATS, ReplicaQuantization

INTERVAL = 10
"""Steps between outer steps, and between refreshes of a replica."""
DELAY = math.ceil(INTERVAL / 4)
"""Steps that a background transfer takes."""
PROJECTIONS = ("gate_up_proj", "down_proj")


class Matrix(NamedTuple):
    """One weight matrix of one expert: the name of the stacked parameter, and the index into it."""

    stack: str
    expert: int


def stack_name(layer: int, projection: str) -> str:
    return f"model.layers.{layer}.mlp.experts.{projection}"


def round_trip(values: torch.Tensor, quantization: ReplicaQuantization) -> torch.Tensor:
    """Return the values that the receiver of a quantized tensor decodes."""
    layout = BLOCK_FORMATS[quantization]
    return dequantize(quantize(values, layout), layout, values.shape)


def dense_experts(
    x_TD: torch.Tensor, gates_TE: torch.Tensor, up: torch.Tensor, down: torch.Tensor
) -> torch.Tensor:
    """Run every expert on every token and sum by the routing weights. For tiny experts this beats sorting tokens."""
    gate, value = (F.linear(x_TD, half.flatten(0, 1)) for half in up.chunk(2, dim=1))
    hidden = (F.silu(gate) * value).unflatten(1, (len(up), -1)) * gates_TE[..., None]
    return hidden.flatten(1) @ down.mT.flatten(0, 1)


class Replicated:
    """Every cluster trains every expert, and outer steps average them like the trunk."""

    pins_experts = False

    def __init__(self, model: Any, clusters: int) -> None:
        self.config, self.clusters = model.config, range(clusters)
        self.models = [copy.deepcopy(model) for _ in self.clusters]
        self.weights = [dict(each.named_parameters()) for each in self.models]
        self.optimizers = [
            torch.optim.Adam(each.parameters(), betas=(0.9, 0.95), fused=True) for each in self.models
        ]
        self.stacks = [name for name in self.weights[0] if ".experts." in name]
        self.owners_E = torch.arange(self.config.num_experts) * clusters // self.config.num_experts
        self._global = {
            name: weight.detach().clone()
            for name, weight in self.weights[0].items()
            if not (self.pins_experts and name in self.stacks)
        }
        # A momentum of 0.9 needs hundreds of outer steps to pay off.
        self._outer = torch.optim.SGD(self._global.values(), lr=0.7, momentum=0.5, nesterov=True)
        for cluster, each in enumerate(self.models):
            for index, layer in enumerate(each.model.layers):
                layer.mlp.experts.forward = partial(
                    self._route, cluster, [stack_name(index, p) for p in PROJECTIONS]
                )

    def _route(
        self,
        cluster: int,
        stacks: list[str],
        x_TD: torch.Tensor,
        ids_TK: torch.Tensor,
        gates_TK: torch.Tensor,
    ) -> torch.Tensor:
        gates_TE = gates_TK.new_zeros(len(x_TD), len(self.owners_E)).scatter(1, ids_TK, gates_TK)
        return self.experts(cluster, stacks, x_TD, gates_TE)

    def experts(
        self, cluster: int, stacks: list[str], x_TD: torch.Tensor, gates_TE: torch.Tensor
    ) -> torch.Tensor:
        """Compute one MoE layer, whose weights are named `stacks`, for a cluster's tokens."""
        return dense_experts(x_TD, gates_TE, *(self.weights[cluster][stack] for stack in stacks))

    def owners_weight(self, stack: str) -> torch.Tensor:
        """Return a stacked parameter in which each expert comes from its owner. Gradients flow to the owners."""
        return sum(self.weights[c][stack] * (self.owners_E == c).view(-1, 1, 1) for c in self.clusters)

    def step(self, step: int, batches: Sequence[torch.Tensor], learning_rate: float) -> None:
        """Train each cluster on its batch of token ids. `step` counts from 1."""
        for model, tokens in zip(self.models, batches, strict=True):
            output = model(tokens[:, :-1], output_router_logits=True, use_cache=False)
            loss = F.cross_entropy(output.logits.flatten(0, 1), tokens[:, 1:].flatten())
            (loss + self.config.router_aux_loss_coef * output.aux_loss).backward()
        with torch.no_grad():
            self.after_backward()
            for weights, optimizer in zip(self.weights, self.optimizers, strict=True):
                torch.nn.utils.clip_grad_norm_(weights.values(), 1.0, foreach=True)
                for group in optimizer.param_groups:
                    group["lr"] = learning_rate
                optimizer.step()
                optimizer.zero_grad()
            self.after_step(step)
            if step % INTERVAL == 0:
                self._outer_step()

    def after_backward(self) -> None:
        """Modify the gradients before they are clipped."""

    def after_step(self, step: int) -> None:
        """Send and receive what is due after the optimizer step."""

    def _outer_step(self) -> None:
        for name, values in self._global.items():
            values.grad = values - sum(weights[name] for weights in self.weights) / len(self.weights)
        self._outer.step()
        for weights in self.weights:
            for name, values in self._global.items():
                weights[name].copy_(values)

    def state_dict(self) -> dict[str, torch.Tensor]:
        """Return the complete model's weights. Call after an outer step."""
        return {stack: self.owners_weight(stack).detach() for stack in self.stacks} | self._global


class Masking(Replicated):
    """Tokens skip other clusters' experts, and the remaining routing weights are rescaled."""

    pins_experts = True

    def experts(
        self, cluster: int, stacks: list[str], x_TD: torch.Tensor, gates_TE: torch.Tensor
    ) -> torch.Tensor:
        kept_TE = gates_TE * (self.owners_E == cluster)
        kept_T1 = kept_TE.sum(1, keepdim=True)
        scale_T1 = gates_TE.sum(1, keepdim=True) / kept_T1.where(kept_T1 > 0, 1.0)
        return super().experts(cluster, stacks, x_TD, kept_TE * scale_T1)


class TokenExchange(Replicated):
    """All tokens are sent to the owners of their experts."""

    pins_experts = True

    def experts(
        self, cluster: int, stacks: list[str], x_TD: torch.Tensor, gates_TE: torch.Tensor
    ) -> torch.Tensor:
        return dense_experts(x_TD, gates_TE, *map(self.owners_weight, stacks))


class FrozenReplicas(Replicated):
    """Owners train their experts on their own tokens, and refresh the other clusters' int8 replicas in turn."""

    pins_experts = True

    def __init__(self, model: Any, clusters: int) -> None:
        super().__init__(model, clusters)
        self._snapshots: dict[int, dict[Matrix, torch.Tensor]] = defaultdict(dict)

    def due(self, step: int) -> Iterator[Matrix]:
        """Yield the matrices that their owners publish after `step`."""
        experts = len(self.owners_E)
        for index in range(-step % INTERVAL, self.config.num_hidden_layers * experts, INTERVAL):
            yield from (Matrix(stack_name(index // experts, name), index % experts) for name in PROJECTIONS)

    def original(self, matrix: Matrix) -> torch.Tensor:
        """Return a view of the owner's weights."""
        return self.weights[self.owners_E[matrix.expert]][matrix.stack][matrix.expert]

    def peers(self, matrix: Matrix) -> list[int]:
        """Return the clusters that hold replicas of a matrix."""
        return [cluster for cluster in self.clusters if cluster != self.owners_E[matrix.expert]]

    def after_backward(self) -> None:
        for cluster, weights in enumerate(self.weights):
            for stack in self.stacks:
                weights[stack].grad.mul_((self.owners_E == cluster).view(-1, 1, 1))

    def after_step(self, step: int) -> None:
        self._snapshots[step + DELAY] = {
            each: round_trip(self.original(each), "int8") for each in self.due(step)
        }
        for matrix, values in self._snapshots.pop(step, {}).items():
            for peer in self.peers(matrix):
                self.weights[peer][matrix.stack][matrix.expert] = values
