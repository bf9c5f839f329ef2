"""A baseline with LoRA factors that the experts of a layer share, which recipes cannot express.

The shared factors are those of the model's width: A of the gate and up projection, and B of the down projection.

Shape suffixes: T tokens, P tokens of one expert, K selected experts, D model width.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import peft
import torch
import torch.nn.functional as F
from torch import nn

from moe_fragment import Recipe
from moe_fragment.data.batch import Batch
from moe_fragment.models.lora import initial_factor
from moe_fragment.models.moe_layers import expert_layers
from moe_fragment.optim.lr_schedule import learning_rate
from moe_fragment.sweep.exact_match import Scores, load_for_scoring, score_examples
from moe_fragment.sweep.scores import read_test_examples
from moe_fragment.train.data_agreement import open_data

RANK = 4
"""Gives about as many parameters as rank 2 without sharing."""


class SharedFactorExperts(nn.Module):
    """Adds adapters to a transformers experts module with gated experts and without biases."""

    def __init__(self, experts: Any, rank: int, scaling: float) -> None:
        super().__init__()
        count, width, inner = experts.down_proj.shape
        self.experts = experts
        self.scaling = scaling
        self.up_lora_A = nn.Parameter(torch.empty(rank, width))
        self.up_lora_B = nn.Parameter(torch.empty(count, 2 * inner, rank))
        self.down_lora_A = nn.Parameter(torch.empty(count, rank, inner))
        self.down_lora_B = nn.Parameter(torch.empty(width, rank))

    def forward(
        self, x_TD: torch.Tensor, selected_TK: torch.Tensor, weights_TK: torch.Tensor
    ) -> torch.Tensor:
        y_TD = torch.zeros_like(x_TD)
        stacks = (self.experts.gate_up_proj, self.experts.down_proj, self.up_lora_B, self.down_lora_A)
        for expert, (up, down, up_b, down_a) in enumerate(zip(*stacks, strict=True)):
            token_P, slot_P = torch.where(selected_TK == expert)
            x_PD = x_TD[token_P]
            gate, value = self._project(x_PD, up, self.up_lora_A, up_b).chunk(2, dim=-1)
            y_PD = self._project(self.experts.act_fn(gate) * value, down, down_a, self.down_lora_B)
            y_TD.index_add_(0, token_P, y_PD * weights_TK[token_P, slot_P, None])
        return y_TD

    def _project(
        self, x: torch.Tensor, weight: torch.Tensor, a: torch.Tensor, b: torch.Tensor
    ) -> torch.Tensor:
        return F.linear(x, weight) + F.linear(self.scaling * F.linear(x, a), b)


def add_shared_adapters(model: Any, rank: int, alpha: float, seed: int) -> list[nn.Parameter]:
    """Adapt the attention and the routed experts of `model` in place, and return the new parameters."""
    layers = expert_layers(model)
    targets = ["q_proj", "k_proj", "v_proj", "o_proj"]
    peft.inject_adapter_in_model(peft.LoraConfig(r=rank, lora_alpha=alpha, target_modules=targets), model)
    for layer in layers:
        model.set_submodule(layer.name, SharedFactorExperts(layer.module, rank, alpha / rank))
    factors = {name: factor for name, factor in model.named_parameters() if factor.requires_grad}
    for name, factor in factors.items():
        factor.data = initial_factor(name, factor.shape, seed)
    return list(factors.values())


def shared_factors(recipe: Recipe, test_file: Path, at_most: int) -> Scores:
    """Train on the batches and with the schedule of a one-cluster recipe, and score the model without merging it."""
    assert recipe.model.pretrained is not None
    assert recipe.model.lora is not None
    train = recipe.train
    examples = read_test_examples(recipe, str(test_file), at_most)
    (cluster,) = recipe.fleet().names
    data = open_data(recipe, cluster)
    model = load_for_scoring(recipe.model.pretrained)
    factors = add_shared_adapters(model, RANK, recipe.model.lora.lora_alpha, recipe.model.seed)
    optimizer = torch.optim.AdamW(factors, betas=train.betas, eps=train.eps, weight_decay=train.weight_decay)
    for step in range(train.steps):
        sequences = data.sequences(step * train.global_batch_size, train.global_batch_size)
        batch = Batch.of(sequences, data.tokenizer.eos_token_id, "flat").to(model.device)
        positions, labels = batch.targets
        output = model(
            batch.input_ids, position_ids=batch.position_ids, use_cache=False, logits_to_keep=positions
        )
        loss = F.cross_entropy(output.logits[0], labels)
        loss.backward()
        nn.utils.clip_grad_norm_(factors, train.max_grad_norm)
        optimizer.param_groups[0]["lr"] = learning_rate(train, step)
        optimizer.step()
        optimizer.zero_grad()
        print(f"step {step + 1}: loss {loss.item():.4f}", flush=True)
    return score_examples(model, examples)
