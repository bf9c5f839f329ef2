"""Creates the built-in optimizers of one rank's part of a model."""

from __future__ import annotations

from collections.abc import Collection
from functools import partial
from typing import Any

import torch
from torch import nn

from moe_fragment.backends.deepspeed.local_experts import LocalExperts
from moe_fragment.backends.deepspeed.parameters import full_shape
from moe_fragment.backends.deepspeed.sharding import ModelShard
from moe_fragment.backends.deepspeed.tensor_parallel.weights import SplitWeights
from moe_fragment.models.fragmented import Fragmented
from moe_fragment.optim.adamw import AdamW
from moe_fragment.optim.muon import MuonAdamW, parameter_group
from moe_fragment.settings.deepspeed import (
    offloads,
)
from moe_fragment.settings.optimizer import OptimizerConfig


class OptimizerFactory:
    """Creates the optimizer that DeepSpeed wraps, and those of the weights that DeepSpeed does not manage.

    Attributes:
        matrices: the layout of each parameter that Muon trains; None with AdamW.
    """

    def __init__(self, shard: ModelShard, config: OptimizerConfig) -> None:
        self._shard = shard
        self._weight_decay = config.weight_decay
        self.matrices = shard.muon_matrices if config.name == "muon" else None
        kind = partial(MuonAdamW, momentum=config.muon_momentum) if config.name == "muon" else AdamW
        self._create = partial(kind, lr=config.learning_rate, betas=config.betas, eps=config.eps)

    def for_deepspeed(self) -> torch.optim.Optimizer:
        """Return the optimizer of the model's registered parameters."""
        _register_optimizers()
        model = self._shard.model
        groups = parameter_groups(model, model.fragmented, self._weight_decay, self.matrices or ())
        optimizer: torch.optim.Optimizer = self._create(groups)
        if isinstance(optimizer, MuonAdamW) and self.matrices and self._shard.layout.zero_stage == 0:
            names = {weight: name for name, weight in model.named_parameters()}
            ordered = [names[weight] for group in groups for weight in group["params"]]
            optimizer.unsharded_layouts = [self.matrices[name] for name in ordered if name in self.matrices]
        return optimizer

    def local_experts(self) -> LocalExperts | None:
        """Return this rank's experts with their optimizer, or None without expert parallelism."""
        shard = self._shard
        if shard.model.fragmented.parallel is None:
            return None
        return LocalExperts(
            shard.model.fragmented,
            shard.device,
            shard.layout.dtype,
            build_optimizer=self._create,
            weight_decay=self._weight_decay,
            muon_names=self.matrices or (),
        )

    def split_weights(self) -> SplitWeights | None:
        """Return the trainable tensor-parallel weights with their optimizer, or None if there are none."""
        shard = self._shard
        trainable = {name: held for name, held in shard.slices.items() if held[0].requires_grad}
        if not trainable:
            return None
        return SplitWeights(
            trainable,
            shard.model.fragmented.tensor_parallel,
            build_optimizer=self._create,
            weight_decay=self._weight_decay,
            muon_names=self.matrices or (),
            offload=offloads(shard.layout.deepspeed),
        )


def parameter_groups(
    model: nn.Module, fragmented: Fragmented, weight_decay: float, muon_names: Collection[str] = ()
) -> list[dict[str, Any]]:
    """Return the optimizer's parameter groups: trunk matrices, trunk vectors and experts.

    Trunk vectors have no weight decay. Parameters in `muon_names` go into separate groups for the Muon optimizer. Each
    group is sorted by parameter name.
    """
    groups: dict[str, list[nn.Parameter]] = {"matrices": [], "vectors": [], "experts": []}
    groups |= {f"muon {kind}": [] for kind in groups}
    for name, parameter in sorted(model.named_parameters()):
        if not parameter.requires_grad:
            continue
        kind = "experts"
        if fragmented.expert_ids(name) is None:
            kind = "matrices" if len(full_shape(parameter)) > 1 else "vectors"
        groups[f"muon {kind}" if name in muon_names else kind].append(parameter)
    return [
        parameter_group(parameters, 0.0 if kind == "vectors" else weight_decay, muon="muon" in kind)
        for kind, parameters in groups.items()
        if parameters
    ]


def _register_optimizers() -> None:
    """Add moe_fragment's elementwise optimizers to the list of optimizers that ZeRO accepts."""
    from deepspeed.runtime.zero.utils import ZERO_SUPPORTED_OPTIMIZERS

    ZERO_SUPPORTED_OPTIMIZERS.extend({AdamW, MuonAdamW}.difference(ZERO_SUPPORTED_OPTIMIZERS))
