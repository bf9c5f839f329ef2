"""Balance without a loss: routers' selection biases follow the load of the whole fleet, one step each.

FragmentMoe's routers count what they choose and know their rate. Of stock routers it is what their experts were given
that counts, and the recipe has the rate. All clusters come to the same biases, since all are told the same load.

Clusters that train apart know only their own load. Each follows that, and biases are merged when trunks are.
"""

from __future__ import annotations

from typing import Any

import torch

from moe_fragment.fabric import OK, Fabric
from moe_fragment.models.fragment import Fragmented, expert_layers
from moe_fragment.models.loss import stock_auxiliary_weight
from moe_fragment.models.router import reset_router_load, router_load, routers, update_router_bias
from moe_fragment.models.selection_bias import selection_biases
from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import Recipe

RATE = 0.001
"""The rate of DeepSeek-V3 for most of its training."""


class RouterBalance:
    """Moves a fragmented model's selection biases; built by all ranks of a cluster together.

    Args:
        model: fragmented, or a stage of such a model.
        fabric: of this rank.
        rate: what a stock router's biases move by in a step; 0 leaves them, None is the usual `RATE`.
        alone: no other cluster has these layers.
        apart: clusters do not meet in their steps.
    """

    def __init__(
        self,
        model: Any,
        fabric: Fabric,
        rate: float | None = None,
        *,
        alone: bool = False,
        apart: bool = False,
    ) -> None:
        self._model = model
        self._fabric = fabric
        self._fragmented: Fragmented = model.fragmented
        self._summed = fabric.cluster_sum if alone or apart else fabric.fleet_sum
        self._rate = RATE if rate is None else rate
        self._is_own = model.config.model_type == "moe_fragment"
        if self._is_own:
            self._learns = self._rate > 0 and bool(model.config.router_bias)
        else:  # also of a stage without any, whose load belongs to the sum
            self._learns = self._rate > 0 and any(fabric.cluster_gather(any(self._fragmented.biases)))
        self._before_LE = torch.zeros(0)
        self.drifts = self._learns and apart
        """Whether the clusters' biases come to differ, and need `merge`."""

    def begin_step(self) -> None:
        """What experts are given from now on counts."""
        if self._learns and not self._is_own:
            self._before_LE = self._fragmented.statistics.load_LE.clone()

    def fleet_load(self) -> torch.Tensor | None:
        """Tokens per expert of this rank's layers over all clusters that step together [L, E]; collective over them.
        None if there is nothing to move.
        """
        if not self._learns:
            return None
        load_LE = self._fragmented.statistics.load_LE.double()
        own = self._fragmented.positions()
        if not self._is_own:
            load_LE -= self._before_LE
        else:
            load_LE.zero_()
            if own:
                load_LE[own] = router_load(self._model).double().cpu()
            reset_router_load(self._model)
        return self._summed(load_LE)[own]

    def move(self, load_LE: torch.Tensor | None) -> None:
        """Take a step with what `fleet_load` said."""
        if load_LE is None or not len(load_LE):
            return
        for among_LE in self._fragmented.rivals():
            if self._is_own:
                update_router_bias(self._model, load_LE, among_LE)
                continue
            for layer, (bias, load_E) in enumerate(zip(self._fragmented.biases, load_LE, strict=True)):
                among_E = None if among_LE is None else among_LE[layer]
                if bias is not None and (among_E is None or among_E.any()):
                    bias.move(load_E, self._rate, among_E)

    @torch.no_grad()
    def merge(self, step: int) -> bool:
        """Give every expert the mean of its biases on the ranks that hold it; collective over the fleet.

        Returns whether that went well; if not, all have what they had.
        """
        fabric, fragmented = self._fabric, self._fragmented
        if self._is_own:
            biases = [router.e_score_correction_bias for router in routers(self._model)]
        else:
            biases = [None if bias is None else bias.values for bias in fragmented.biases]
        own = [
            (at, layer.index, bias.view(-1))
            for at, layer, bias in zip(fragmented.positions(), fragmented.layers, biases, strict=True)
            if bias is not None
        ]
        sums_LE, ranks_LE = both = torch.zeros(2, *fragmented.statistics.load_LE.shape, dtype=torch.float64)
        with fabric.meeting(step) as meeting:
            for at, index, bias_E in own if fabric.cluster in fabric.reading else ():
                ranks_LE[at, list(fragmented.placement.experts_of(index, fabric.cluster))] = 1
                sums_LE[at] = ranks_LE[at] * bias_E.cpu()
            sums_LE, ranks_LE = fabric.fleet_sum(both)
            if meeting.decide().outcome != OK:
                return False
        for at, _, bias_E in own:
            bias_E.copy_(torch.where(ranks_LE[at] > 0, sums_LE[at] / ranks_LE[at], bias_E.cpu()))
        return True


def balance_of(model: Any) -> str | None:
    """What keeps a model's experts equally busy: `loss`, `bias`, `loss and bias`; None for nothing."""
    layers, own = expert_layers(model), routers(model)
    if own:
        loss, bias = model.config.router_aux_loss_coef > 0, model.config.router_bias
    else:
        loss = stock_auxiliary_weight(model) > 0
        bias = any(selection_biases(model, layers, layers[0].module.num_experts))
    return " and ".join(["loss"] * loss + ["bias"] * bias) or None


def check_balance(model: Any, recipe: Recipe) -> None:
    """Refuse a rate for biases that a model does not have.

    Args:
        model: whole; its weights are not looked at.
        recipe: of the run.

    Raises:
        ConfigError: see above.
    """
    rate, layers, own = recipe.model.router_bias_update_rate, expert_layers(model), routers(model)
    stock = not own and any(selection_biases(model, layers, layers[0].module.num_experts))
    if rate is not None and not stock:
        raise ConfigError(
            f"model.router_bias_update_rate: {type(model).__name__} has no selection bias that it could move"
            + (" (FragmentMoe has a rate of its own in `config`)" if own else "")
        )
