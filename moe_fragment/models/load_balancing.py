"""Auxiliary-loss-free load balancing: adjust router biases so that overloaded experts receive fewer tokens.

In the built-in FragmentMoe model, the routers count the tokens per expert and define the bias update rate. For other
models, tokens are counted as they are sent to the experts.

In synchronous training, all clusters use fleet-wide counts and so keep identical biases. With DiLoCo-style local steps,
each cluster uses its own counts, and the biases are averaged at each outer step.
"""

from __future__ import annotations

from typing import Any

import torch

from moe_fragment.codecs import to_device
from moe_fragment.fabric import OK, Fabric
from moe_fragment.models.fragmented import Fragmented
from moe_fragment.models.loss import transformers_auxiliary_weight
from moe_fragment.models.moe_layers import expert_layers
from moe_fragment.models.router import reset_router_load, router_load, routers, update_router_bias
from moe_fragment.models.selection_bias import selection_biases
from moe_fragment.prose import join_names
from moe_fragment.schema import ConfigError
from moe_fragment.settings.model import ModelConfig

RATE = 0.001
"""Default bias update rate of a new model, which DeepSeek-V3 used for most of its training."""


class RouterBalance:
    """Balances the experts' load by adjusting the per-expert biases that routers add to their scores.

    `model` is a sharded model or one pipeline stage. All ranks of a cluster must construct this object together.

    Args:
        rate: Bias change per step. 0 disables updates, and None means 0.001. The built-in FragmentMoe model takes the
            size of the change from its configuration instead.
        exclusive_layers: Whether no other cluster holds the layers of `model`, as in a cross-cluster pipeline.
        local_steps: Whether clusters step independently between outer steps.
    """

    def __init__(
        self,
        model: Any,
        fabric: Fabric,
        rate: float | None = None,
        *,
        exclusive_layers: bool = False,
        local_steps: bool = False,
    ) -> None:
        self._model = model
        self._fabric = fabric
        self._fragmented: Fragmented = model.fragmented
        self._all_reduce = fabric.cluster_sum if exclusive_layers or local_steps else fabric.fleet_sum
        self._rate = RATE if rate is None else rate
        self._is_fragment_moe = model.config.model_type == "moe_fragment"
        if self._is_fragment_moe:
            self._enabled = self._rate > 0 and bool(model.config.router_bias)
        else:  # A stage without biases must still take part in summing the load.
            self._enabled = self._rate > 0 and any(fabric.cluster_gather(any(self._fragmented.biases)))
        self._before_LE = torch.zeros(0)
        self.drifts = self._enabled and local_steps
        """Whether the biases diverge between clusters and must be averaged with `merge`."""

    def begin_step(self) -> None:
        """Start measuring the expert load of a new step."""
        if self._enabled and not self._is_fragment_moe:
            self._before_LE = self._fragmented.statistics.load_LE.clone()

    def fleet_load(self) -> torch.Tensor | None:
        """Return how many tokens each expert received in this step, as a [layers, experts] tensor.

        The counts are all-reduced over the fleet. If clusters step independently or hold different layers, only this
        cluster is counted. Returns None if load balancing with router biases is disabled.
        """
        if not self._enabled:
            return None
        load_LE = self._fragmented.statistics.load_LE.double()
        positions = self._fragmented.positions()
        if not self._is_fragment_moe:
            load_LE -= self._before_LE
        else:
            load_LE.zero_()
            group = self._fragmented.tensor_parallel  # its routers all count the same tokens
            if positions and not (group and group.rank):
                load_LE[positions] = router_load(self._model).double().cpu()
            reset_router_load(self._model)
        return self._all_reduce(load_LE)[positions]

    def update(self, load_LE: torch.Tensor | None) -> None:
        """Adjust the routers' per-expert biases so that overloaded experts are selected less often.

        `load_LE` holds the [layers, experts] token counts from `fleet_load`. If it is None, nothing changes.
        """
        if load_LE is None or not len(load_LE):
            return
        for group_LE in self._fragmented.competing_groups():
            if self._is_fragment_moe:
                update_router_bias(self._model, load_LE, group_LE)
                continue
            for layer, (bias, load_E) in enumerate(zip(self._fragmented.biases, load_LE, strict=True)):
                group_E = None if group_LE is None else group_LE[layer]
                if bias is not None and (group_E is None or group_E.any()):
                    bias.update(load_E, self._rate, group_E)

    @torch.no_grad()
    def merge(self, step: int, weight: float = 1.0) -> bool:
        """Average the routers' load-balancing biases across clusters. Every rank of the fleet must call this.

        Each expert's bias is averaged over the clusters that hold the expert. `weight` is this cluster's positive
        weight in that average, whatever its number of ranks. Returns True if all clusters confirmed success. Otherwise
        returns False and leaves the biases unchanged.
        """
        fabric, fragmented = self._fabric, self._fragmented
        if self._is_fragment_moe:
            biases = [router.e_score_correction_bias for router in routers(self._model)]
        else:
            biases = [None if bias is None else bias.values for bias in fragmented.biases]
        entries = [
            (position, layer.index, bias.view(-1))
            for position, layer, bias in zip(fragmented.positions(), fragmented.layers, biases, strict=True)
            if bias is not None
        ]
        sums_LE, ranks_LE = both = torch.zeros(2, *fragmented.statistics.load_LE.shape, dtype=torch.float64)
        own_LE = torch.zeros_like(sums_LE)
        if entries:
            positions, _, values = zip(*entries, strict=True)
            own_LE[list(positions)] = torch.stack(values).cpu().double()
        with fabric.commit_scope(step) as scope:
            for position, index, _ in entries if fabric.cluster in fabric.contributing else ():
                ranks_LE[position] = fragmented.replicates_all
                ranks_LE[position, list(fragmented.placement.experts_of(index, fabric.cluster))] = 1
                sums_LE[position] = ranks_LE[position] * own_LE[position]
            fabric.cluster_sum(both)  # pipeline stages hold different layers
            both.div_(ranks_LE.clamp(min=1)).mul_(weight if fabric.local_rank == 0 else 0.0)
            sums_LE, weights_LE = fabric.fleet_sum(both)
            if scope.vote().outcome != OK:
                return False
        merged_LE = torch.where(weights_LE > 0, sums_LE / weights_LE, own_LE)
        for position, _, bias_E in entries:
            bias_E.copy_(to_device(merged_LE[position].to(bias_E.dtype), bias_E.device))
        return True


def balancing_method(model: Any, bias_rate: float | None = None) -> str | None:
    """Return how a model balances its expert load: "loss", "bias", "loss and bias" or None.

    `bias_rate` is the `rate` of `RouterBalance`.
    """
    layers, native_routers = expert_layers(model), routers(model)
    if native_routers:
        loss, bias = model.config.router_aux_loss_coef > 0, model.config.router_bias
    else:
        loss = transformers_auxiliary_weight(model) > 0
        bias = any(selection_biases(model, layers, layers[0].module.num_experts))
    return join_names(["loss"] * loss + ["bias"] * (bias and bias_rate != 0)) or None


def describe_missing_balance(model: Any) -> str:
    """Return the note for a model whose routers train without load balancing, with the setting that adds it."""
    message = f"{type(model).__name__} trains its routers without load balancing"
    if balancing_method(model) == "bias":
        return f"{message}; to update their biases, set model.router_bias_update_rate, for example to {RATE}"
    if hasattr(model.config, "router_aux_loss_coef"):
        return f"{message}; to add that loss, set model.config.router_aux_loss_coef, for example to 0.001"
    return message


def check_balance(model: Any, config: ModelConfig) -> None:
    """Raise `ConfigError` if `model.router_bias_update_rate` is set for a model to which it does not apply."""
    rate, layers, native_routers = config.router_bias_update_rate, expert_layers(model), routers(model)
    has_selection_bias = not native_routers and any(
        selection_biases(model, layers, layers[0].module.num_experts)
    )
    if rate is not None and not has_selection_bias:
        raise ConfigError(
            "model.router_bias_update_rate: this setting does not apply to the routers of "
            f"{type(model).__name__}"
            + ("; set model.config.router_bias_update_rate instead" if native_routers else "; remove it")
        )
