"""The model of a run on one rank, with all that trains it."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from moe_fragment.backends.deepspeed.builder import build_engine
from moe_fragment.backends.deepspeed.pipeline.cross_cluster_partition import Cut
from moe_fragment.callbacks.evaluation import evaluate, evaluation_batch_size
from moe_fragment.checkpoint.rng_state import seed_everything
from moe_fragment.data.mixture import ClusterData
from moe_fragment.fabric import Fabric, FleetError
from moe_fragment.models.load_balancing import balance_of
from moe_fragment.models.loss import Batch
from moe_fragment.models.materialize import AdaptedWeights
from moe_fragment.models.pretrained.loading import Pretrained
from moe_fragment.models.trainable import has_trainable_experts, has_trainable_routers, select_trainable
from moe_fragment.runtime.optimizer_step import Stepper
from moe_fragment.runtime.rank import Place
from moe_fragment.schema import ConfigError
from moe_fragment.settings.dispatch_quantization import ROW_LEVELS
from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.base_model import open_base, record_base
from moe_fragment.train.data_agreement import data_notes
from moe_fragment.train.generation_config import generation_config
from moe_fragment.train.model_builder import (
    draft_model,
    experts_of,
    parameter_shapes,
    place_model,
    split_groups,
)
from moe_fragment.train.pipeline_partition import agree


class Trained:
    """Built from a recipe with the weights that a new run begins with; collective over the fleet.

    Args:
        recipe: the run.
        place: of this rank.
        data: its tokenizer and held-out sequences.
        fabric: to the other clusters.
        base: the result of `agree_on_base`; default that of `open_base`.
    """

    def __init__(
        self, recipe: Recipe, place: Place, data: ClusterData, fabric: Fabric, base: Pretrained | None = None
    ) -> None:
        self._recipe, self._place, self._data, self._fabric = recipe, place, data, fabric
        topology, train = recipe.fleet(), recipe.train
        base = base or open_base(recipe)
        self.base = None if base is None else record_base(base, recipe.model)
        """See `Manifest.base`."""
        model, weights = draft_model(recipe.model, data.tokenizer, base)
        if (adapters := select_trainable(model, recipe.model)) is not None:
            weights = AdaptedWeights(weights, adapters, recipe.model.seed)
        frozen_routers = recipe.model.is_partly_frozen and not has_trainable_routers(model)
        self.has_frozen_experts = recipe.model.is_partly_frozen and not has_trainable_experts(model)
        """Whether no cluster trains any routed expert."""
        bias_rate = recipe.model.router_bias_update_rate
        self.cut: Cut | None = None
        """Of a chain."""
        self.notes = data_notes(recipe, data)
        """What is to be said of it: kind of event and message."""
        if recipe.chain is None:
            self.placement = place_model(model, recipe, topology)
        else:
            self.cut, warning = agree(model, weights, recipe, fabric)
            self.placement = self.cut.placement(topology.names, **experts_of(model))
            if place.index == self.cut.members[0]:
                self.notes += [
                    ("chain", said) for said in (self.cut.outline(topology.names), warning) if said
                ]
        self.configuration = model.config.to_dict()
        """The model's configuration, as transformers has it."""
        self.generation = None if base is None else generation_config(base, data)
        """The `generation_config.json` to export, if any."""
        if balance_of(model) is None and not frozen_routers:
            self.notes.append(
                ("unbalanced", f"nothing keeps the experts of {type(model).__name__} equally busy")
            )
        if (split := split_groups(model, self.placement)) is not None:
            self.notes.append(("groups", split))
        share = place.largest_share(recipe.batches(topology)[place.index], train.accumulation)
        hidden_size = model.config.get_text_config(decoder=True).hidden_size
        self.notes += [("deepspeed", note) for note in recipe.deepspeed_notes([place.cluster], hidden_size)]
        engine = build_engine(
            model,
            self.placement,
            fabric,
            recipe.deepspeed_config(place.cluster, hidden_size),
            weights=weights,
            shares=recipe.local_shares(topology, place.cluster),
            sample=(share, recipe.data.sequence_length),
            rows=ROW_LEVELS[(recipe.chain or recipe.experts).rows],
            turns=recipe.experts.interleave,
            ahead=recipe.experts.ahead,
            fetches=recipe.experts.exchange == "weights",
            chain=self.cut,
            accumulation=train.accumulation,
            optimizer=train.optimizer,
            muon_momentum=train.muon_momentum,
            learning_rate=train.learning_rate,
            betas=train.betas,
            eps=train.eps,
            weight_decay=train.weight_decay,
        )
        sync = recipe.sync.fitted(train.steps, train.momentum)
        if recipe.sync.outer.fit:
            chosen = f"learning rate {sync.outer.learning_rate:g} and momentum {sync.outer.momentum:g}"
            self.notes.append(("outer", f"the outer optimizer is fitted to this run: {chosen}"))
        self.stepper = Stepper(
            engine,
            fabric,
            expected_tokens=train.batch * recipe.data.sequence_length,
            clip_norm=train.clip_norm,
            sync=sync,
            defer=recipe.experts.defer,
            exchange_tokens=recipe.experts.exchange != "local",
            exchange_every=recipe.experts.exchange_every,
            router_bias_update_rate=0.0 if frozen_routers and bias_rate is None else bias_rate,
        )
        if engine.outline is not None:
            self.notes.append(("stages", engine.outline))
        self._fragmented = engine.fragmented
        if recipe.experts.home_bias:
            self._fragmented.prefer_home(recipe.experts.home_bias)
        self.shapes: dict[str, list[int]] = {}
        """Shapes of every canonical parameter that the cluster trains."""
        for shapes in fabric.cluster_gather(parameter_shapes(model)):
            self.shapes |= {
                name: shape for name, shape in shapes.items() if name in self.stepper.shards.canonical_sizes
            }
        self._route_as_trained()
        seed_everything(train.seed, place.index, place.rank)

    @property
    def chain(self) -> dict[str, int]:
        """See `Manifest.chain`."""
        return {} if self.cut is None else self.cut.by_name(self._fabric.names)

    @property
    def needed(self) -> Sequence[int]:
        """Indices of the clusters that hold something which nobody else has."""
        if self.cut is not None:
            return self.cut.members
        return [cluster for cluster in self._fabric.everybody if self.placement.is_needed(cluster)]

    def evaluate(
        self, step: int, come_together: Callable[[], None], recompute: Callable[[Batch], None] | None = None
    ) -> tuple[float, int]:
        """Held-out loss in nats per token and the number of tokens, over the fleet.

        Tokens go to all experts here, whatever they do in training; only where their own cluster has all do they stay.

        Args:
            step: after which this happens.
            come_together, recompute: see `evaluation.evaluate`.
        """
        stay = self._recipe.experts.exchange == "local" and self.placement.is_everywhere
        self._fragmented.route_locally(stay or self.cut is not None)
        sequences, shares, train = self._data.evaluation(), None, self._recipe.train
        if self.cut is not None:  # micro-batches as large as in training, for which there is room
            shares = self._place.shares(
                len(sequences), math.ceil(len(sequences) * train.accumulation / train.batch)
            )
        loss, tokens = evaluate(
            self.stepper.engine,
            self._fabric,
            self._data.held_out(),
            batch_size=evaluation_batch_size(self._recipe, self._place.replicas, len(self._data.tokenizer)),
            layout=self._data.layout,
            step=step,
            replicas=self._place.replicas,
            replica=self._place.replica,
            filler=self._data.tokenizer.eos_token_id,
            retries=self._recipe.fabric.max_retries,
            come_together=come_together,
            shares=shares,
            recompute=recompute
            if self.cut is None
            else None,  # no other cluster of a chain has the same layers
        )
        self._route_as_trained()
        return loss, tokens

    def merge_biases(self, step: int, come_together: Callable[[], None]) -> None:
        """`RouterBalance.merge` where it is needed, tried again as an evaluation is.

        Raises:
            FleetError: it keeps failing.
        """
        if not self.stepper.balance.drifts:
            return
        tries = self._recipe.fabric.max_retries + 1
        for _ in range(tries):
            come_together()
            if self.stepper.balance.merge(step):
                return
        raise FleetError(
            f"merging the routers' biases after step {step} failed {tries} times in a row: {self._fabric.cause()}"
        )

    def _route_as_trained(self) -> None:
        try:
            self._fragmented.route_locally(self._recipe.experts.exchange == "local" or self.cut is not None)
        except ValueError as error:
            raise ConfigError(f"experts.exchange: local: {error}") from None
