"""Trains a recipe's model on several simulated sites in one process. Every site holds all experts."""

from __future__ import annotations

import copy
from dataclasses import dataclass
from typing import Any, cast

import torch
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from moe_fragment.codecs import parse_codec
from moe_fragment.data.mixture import ClusterData
from moe_fragment.models.fragmented import Fragmented
from moe_fragment.models.loss import micro_batch_losses
from moe_fragment.models.moe_layers import expert_layers
from moe_fragment.models.router import reset_router_load, router_load, routers, update_router_bias
from moe_fragment.optim.lr_schedule import learning_rate
from moe_fragment.optim.muon import MuonAdamW, parameter_group, replace_with_updates
from moe_fragment.optim.muon_parameters import find_muon_matrices
from moe_fragment.settings.recipe import Recipe
from moe_fragment.settings.train import TrainConfig
from moe_fragment.sync.outer_optimizer import OuterSGD
from moe_fragment.train.model_builder import build_model

_EVAL_BATCH = 32


@dataclass(frozen=True, kw_only=True)
class Method:
    """How the sites synchronize. By default, they sum their gradients in every step."""

    is_late: bool = False
    """Whether the summed gradient is applied one step late, which would hide its transfer."""
    quantizes: bool = False
    """Whether Muon orthogonalizes all matrices as it does the replicas of a bf16 model, instead of in fp32."""
    every: int = 0
    """The local steps between outer steps."""
    outer_rate: float = 1.0
    outer_momentum: float = 0.0
    equalizes: bool = False
    """Whether each matrix of the mean update gets equal singular values, as in IsoLoCo (arXiv:2607.03011)."""
    codec: str | None = None
    """The codec of each site's update."""


class Site:
    """A copy of the model with its optimizer."""

    def __init__(self, model: Any, train: TrainConfig, *, quantizes: bool = False) -> None:
        self.model = model
        self._quantizes = quantizes
        self.train = train
        unused = cast(Any, None)
        whole = Fragmented(placement=unused, cluster=0, layers=expert_layers(model), statistics=unused)
        self.matrices = find_muon_matrices(model, whole)
        self._muon_names = set(self.matrices) if train.optimizer == "muon" else set()
        groups = [
            parameter_group(
                [parameter], train.weight_decay if parameter.ndim > 1 else 0.0, muon=name in self._muon_names
            )
            for name, parameter in model.named_parameters()
        ]
        self._optimizer = MuonAdamW(groups, momentum=train.muon_momentum, betas=train.betas, eps=train.eps)

    def branch(self, train: TrainConfig) -> Site:
        """Return a copy of the model and the optimizer that continues with the learning rates of `train`."""
        site = Site(copy.deepcopy(self.model), train, quantizes=self._quantizes)
        site._optimizer.load_state_dict(copy.deepcopy(self._optimizer.state_dict()))
        return site

    def backward(self, batch: Any) -> tuple[float, float]:
        """Compute the clipped gradients of the batch's mean loss. Return that loss, and the norm before clipping."""
        self.model.zero_grad()
        losses = micro_batch_losses(self.model, batch)
        (losses.total / losses.tokens).backward()
        norm = torch.nn.utils.clip_grad_norm_(self.model.parameters(), self.train.max_grad_norm)
        return float(losses.cross_entropy.detach()) / losses.tokens, float(norm)

    def swap_gradients(self, others: list[torch.Tensor | None]) -> list[torch.Tensor | None]:
        """Replace the gradients with `others`, and return them."""
        own = [parameter.grad for parameter in self.model.parameters()]
        for parameter, gradient in zip(self.model.parameters(), others, strict=True):
            parameter.grad = gradient
        return own

    def update(self, step: int) -> None:
        """Apply the gradients, and update the routers' biases."""
        views = []
        for name, parameter in self.model.named_parameters():
            if name in self._muon_names and parameter.grad is not None:
                self._optimizer.add_momentum(parameter, parameter.grad)
                views.append(self.matrices[name].view(parameter.grad))
        dtype = torch.bfloat16 if self._quantizes else torch.float32
        replace_with_updates(views, dtype, reproducible=self._quantizes)
        for group in self._optimizer.param_groups:
            group["lr"] = learning_rate(self.train, step)
        self._optimizer.step()
        if self.model.config.router_bias:
            update_router_bias(self.model, router_load(self.model))
        reset_router_load(self.model)

    @torch.no_grad()
    def weights(self) -> torch.Tensor:
        """Return a flattened copy of the parameters."""
        return parameters_to_vector(self.model.parameters())


class OuterSteps:
    """The global weights of sites that take local steps."""

    def __init__(self, sites: list[Site], method: Method) -> None:
        self._sites = sites
        self._method = method
        self._weights = sites[0].weights()
        self._velocity: torch.Tensor | None = None
        self._optimizer = OuterSGD(learning_rate=method.outer_rate, momentum=method.outer_momentum)
        self._codec = None if method.codec is None else parse_codec(method.codec)

    @torch.no_grad()
    def step(self) -> None:
        """Update the global weights, copy them to all sites, and average the routers' biases."""
        updates = [self._weights - site.weights() for site in self._sites]
        if self._codec is not None:
            updates = [self._codec.decode(self._codec.encode(update), len(update)) for update in updates]
        mean = torch.stack(updates).mean(0)
        if self._method.equalizes:
            self._equalize(mean)
        self._velocity = self._optimizer.step_in_place(self._weights, self._velocity, mean)
        for site in self._sites:
            vector_to_parameters(self._weights.clone(), site.model.parameters())
        for copies in zip(*(routers(site.model) for site in self._sites), strict=True):
            biases = [cast(torch.Tensor, router.e_score_correction_bias) for router in copies]
            mean_bias = torch.stack(biases).mean(0)
            for bias in biases:
                bias.copy_(mean_bias)

    def _equalize(self, update: torch.Tensor) -> None:
        site = self._sites[0]
        sizes = {name: parameter.numel() for name, parameter in site.model.named_parameters()}
        for name, values in zip(sizes, update.split(list(sizes.values())), strict=True):
            if name in site.matrices:
                matrices = site.matrices[name].view(values)
                left, singular_values, right = torch.linalg.svd(matrices, full_matrices=False)
                matrices.copy_(singular_values.mean(-1)[..., None, None] * (left @ right))


def simulate(recipe: Recipe, method: Method, num_sites: int) -> float:
    """Train a recipe's model on the batches of its clusters, which must be equal. Return the held-out loss."""
    train = recipe.train
    names = recipe.fleet().names
    data = ClusterData(recipe.data, names, 0)
    partitions = [data.of(name) for name in names]
    count = train.global_batch_size // len(names)
    model = build_model(recipe.model, data.tokenizer).train()
    copies = num_sites if method.every else 1
    sites = [Site(copy.deepcopy(model), train, quantizes=method.quantizes) for _ in range(copies)]
    outer_steps = OuterSteps(sites, method)
    in_flight: list[torch.Tensor | None] = [None for _ in model.parameters()]
    for step in range(train.steps):
        sequences = torch.cat([partition.sequences(step * count, count) for partition in partitions])
        for site, share in zip(sites, sequences.chunk(copies), strict=True):
            site.backward(data.collate(share))
            if method.is_late:
                in_flight = site.swap_gradients(in_flight)
            site.update(step)
        if method.every and ((step + 1) % method.every == 0 or step + 1 == train.steps):
            outer_steps.step()
    return held_out_loss(sites[0].model, data)


@torch.no_grad()
def held_out_loss(model: Any, data: ClusterData) -> float:
    """Return the mean cross-entropy of the held-out text."""
    model.eval()
    total = 0.0
    tokens = 0
    for sequences in data.evaluation().split(_EVAL_BATCH):
        losses = micro_batch_losses(model, data.collate(sequences), auxiliary=False)
        total += float(losses.cross_entropy)
        tokens += losses.tokens
    return total / tokens
