"""The table of options that cannot be combined.

Recipes, the configurations of scripts and the planner are all checked against this table, and the manual is generated
from it. Limits on a setting's value, such as a number of stages that must divide a cluster's ranks, are not listed.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from moe_fragment.schema import FieldError
from moe_fragment.settings import options
from moe_fragment.settings.options import Option, Values
from moe_fragment.settings.strategies import STRATEGIES, Strategy


@dataclass(frozen=True, kw_only=True)
class Rule:
    """Refuses each option in `refuses` while any option in `given` is on."""

    refuses: tuple[Option, ...]
    given: tuple[Option, ...]
    reason: str
    """Completes a sentence after "because"."""
    advice: str = "remove it"
    is_ignored: bool = False
    """Whether the refused option would have no effect, rather than fail."""

    def explain(self, other: str) -> str:
        """Return the message for a refused setting. `other` names the setting that it conflicts with."""
        verdict = "has no effect" if self.is_ignored else "cannot be combined"
        return f"{verdict} with {other}, because {self.reason}; {self.advice}"


def _strategies(selects: Callable[[Strategy], bool]) -> tuple[Option, ...]:
    return tuple(option for name, option in options.STRATEGY_OPTIONS.items() if selects(STRATEGIES[name]))


_ASYNCHRONOUS = _strategies(lambda strategy: strategy.asynchronous)
_NEEDS_LOCKSTEP = "it needs all clusters at the same step, and that strategy is asynchronous"
_USE_AUTOMATIC_OVERLAP = "replace it with train.overlap: auto, which turns on what the layout supports"

UNUSED_IN_PIPELINE = Rule(
    refuses=(
        *options.STRATEGY_OPTIONS.values(),
        options.LOCAL_STEPS,
        options.SYNC_CODEC,
        options.OVERLAPPED_REDUCE,
        options.REPLICATED_EXPERTS,
        options.WEIGHT_GATHERING,
        options.FROZEN_REPLICAS,
        options.LOCAL_ROUTING,
        options.EXCHANGE_INTERVAL,
        options.REFRESH_INTERVAL,
        options.REPLICA_FORMAT,
        options.INT4_REPLICAS,
        options.WAIT_OR_MASK,
        *options.DISPATCH_OPTIONS,
    ),
    given=(options.CROSS_CLUSTER_PIPELINE,),
    reason="each layer is on one cluster",
    is_ignored=True,
)

RULES = (
    # The cross-cluster pipeline.
    Rule(
        refuses=(options.DISPATCH_QUANTIZATION,),
        given=(options.CROSS_CLUSTER_PIPELINE,),
        reason="only the activations between stages cross clusters",
        advice="use cross_cluster_pipeline.activation_quantization",
        is_ignored=True,
    ),
    UNUSED_IN_PIPELINE,
    Rule(
        refuses=(options.BATCH_BALANCING, options.CONSTANT_BATCH),
        given=(options.CROSS_CLUSTER_PIPELINE,),
        reason="every cluster computes the whole batch in every step",
        is_ignored=True,
    ),
    Rule(
        refuses=(options.STALENESS_LIMIT,),
        given=(options.CROSS_CLUSTER_PIPELINE,),
        reason="all clusters roll back together after a failure",
        is_ignored=True,
    ),
    Rule(
        refuses=(options.OBJECT_STORE,),
        given=(options.CROSS_CLUSTER_PIPELINE,),
        reason="it is too slow for the activations of every micro-batch",
        advice="connect the clusters directly",
    ),
    # The experts of other clusters.
    Rule(
        refuses=options.DISPATCH_OPTIONS,
        given=(options.WEIGHT_GATHERING, options.FROZEN_REPLICAS, options.LOCAL_ROUTING),
        reason="that mode dispatches no tokens",
        is_ignored=True,
    ),
    Rule(
        refuses=(options.EXCHANGE_INTERVAL, options.WAIT_OR_MASK),
        given=(options.FROZEN_REPLICAS, options.LOCAL_ROUTING),
        reason="training steps do not depend on other clusters for experts",
        is_ignored=True,
    ),
    Rule(
        refuses=(options.REFRESH_INTERVAL,),
        given=(options.TOKEN_DISPATCH, options.WEIGHT_GATHERING, options.LOCAL_ROUTING),
        reason="that mode refreshes no replicas",
        advice="remove it, or set experts.exchange: replicas",
        is_ignored=True,
    ),
    Rule(
        refuses=(options.REPLICA_FORMAT, options.INT4_REPLICAS),
        given=(options.LOCAL_ROUTING, options.WAIT_OR_MASK),
        reason="that mode keeps no copies of other clusters' experts",
        is_ignored=True,
    ),
    Rule(
        refuses=(options.TRAFFIC_FRACTION,),
        given=(options.TRAFFIC_BUDGET,),
        reason="both limit the same traffic",
        advice="remove one of the two",
    ),
    # Quantized experts.
    Rule(
        refuses=(options.WEIGHT_GATHERING,),
        given=(options.QUANTIZED_EXPERTS,),
        reason="that mode sends experts in the compute precision",
        advice="set experts.exchange to tokens or replicas",
    ),
    Rule(
        refuses=(options.INT4_REPLICAS,),
        given=(options.QUANTIZED_EXPERTS,),
        reason="the replica of a quantized expert has the same format as the original",
        is_ignored=True,
    ),
    # Parallelism inside a cluster.
    Rule(
        refuses=(options.ZERO_2, options.ZERO_3),
        given=(options.PIPELINE,),
        reason="DeepSpeed's pipeline engine does not support ZeRO-2 or ZeRO-3",
        advice="use ZeRO stage 1, or remove the pipeline",
    ),
    Rule(
        refuses=(options.OFFLOAD,),
        given=(options.PIPELINE,),
        reason="it needs DeepSpeed's gradient norm, which deadlocks if stages have different parameter groups",
        advice="remove one of the two",
    ),
    Rule(
        refuses=(options.TENSOR_PARALLEL,),
        given=(options.CROSS_CLUSTER_PIPELINE, options.PIPELINE),
        reason="a pipeline gives every rank of a stage different sequences",
        advice="remove one of the two",
    ),
    Rule(
        refuses=(options.EXPERT_PARALLEL,),
        given=(options.OFFLOAD,),
        reason="offloading already shards the experts' optimizer state",
        advice="set experts.expert_parallel to false",
    ),
    # Overlap of communication with computation.
    Rule(
        refuses=(options.INTERLEAVING,),
        given=(options.ZERO_3,),
        reason="ZeRO-3 gathers weights for one part of a micro-batch at a time",
        advice="use ZeRO stage 1 or 2, or more gradient accumulation steps if you only need smaller micro-batches",
    ),
    Rule(
        refuses=(options.FORWARD_BACKWARD_OVERLAP, options.DELAYED_WGRAD),
        given=(options.ZERO_3, options.PIPELINE),
        reason="DeepSpeed controls the order of forward and backward passes under ZeRO-3 or a pipeline",
        advice=_USE_AUTOMATIC_OVERLAP,
    ),
    Rule(
        refuses=(options.DELAYED_WGRAD,),
        given=(options.OTHER_KERNEL,),
        reason="that kernel cannot delay weight gradients",
        advice="remove one of the two",
    ),
    Rule(
        refuses=(options.OVERLAPPED_REDUCE,),
        given=(options.TENSOR_PARALLEL, options.ZERO_3),
        reason="no rank has a layer's whole gradient under tensor parallelism or ZeRO-3",
        advice=_USE_AUTOMATIC_OVERLAP,
    ),
    Rule(
        refuses=(options.OVERLAPPED_REDUCE,),
        given=(options.LOCAL_STEPS, *_strategies(lambda strategy: strategy.has_local_steps)),
        reason="clusters that take local steps do not all-reduce gradients",
        advice="remove it, or set sync.strategy: allreduce",
        is_ignored=True,
    ),
    # Synchronization and transport.
    Rule(
        refuses=(options.SYNC_CODEC,),
        given=_strategies(lambda strategy: "codec" not in strategy.options),
        reason="that strategy sends uncompressed values",
        is_ignored=True,
    ),
    Rule(
        refuses=(options.OBJECT_STORE,),
        given=(options.GRADIENT_SYNC,),
        reason="it is too slow to reduce gradients in every step",
        advice="choose a strategy with local steps, such as local_sgd",
    ),
    Rule(
        refuses=(options.OBJECT_STORE,),
        given=(options.TOKEN_DISPATCH, options.WEIGHT_GATHERING),
        reason="it is too slow to reach remote experts in every layer",
        advice="set experts.exchange: replicas",
    ),
    Rule(
        refuses=(options.CONSTANT_BATCH, options.BATCH_BALANCING),
        given=_ASYNCHRONOUS,
        reason=_NEEDS_LOCKSTEP,
        advice="remove it, and set fixed train.shares if the clusters differ in speed",
    ),
    Rule(refuses=(options.SKIPPED_BATCHES,), given=_ASYNCHRONOUS, reason=_NEEDS_LOCKSTEP),
    Rule(
        refuses=(options.AUTOMATIC_FAILOVER,),
        given=_ASYNCHRONOUS,
        reason=_NEEDS_LOCKSTEP,
        advice="remove it, and list lost clusters in placement.failed_over instead",
    ),
    Rule(
        refuses=(options.AUTOMATIC_FAILOVER,),
        given=_strategies(lambda strategy: strategy.overlaps_interval),
        reason="a failover puts experts on some but not all clusters",
        advice="remove it, or set sync.strategy: local_sgd",
    ),
    Rule(
        refuses=(options.TOKEN_DISPATCH, options.WEIGHT_GATHERING),
        given=_ASYNCHRONOUS,
        reason=_NEEDS_LOCKSTEP,
        advice="set experts.exchange: replicas",
    ),
)
"""The first rule that a configuration breaks is reported."""


@dataclass(frozen=True)
class Conflict:
    """A refused option, with a message that is meant to follow the name of its setting."""

    option: Option
    message: str


def find_conflict(values: Values, cluster: str = "") -> Conflict | None:
    """Return the first conflict among one cluster's settings, or None if they can be combined.

    The message names `cluster` if the conflict involves its DeepSpeed configuration.
    """
    enabled = {option for option in options.OPTIONS if option.is_on(values)}
    for rule in RULES:
        if enabled.isdisjoint(rule.refuses) or enabled.isdisjoint(rule.given):
            continue
        refused = next(option for option in rule.refuses if option in enabled)
        given = next(option for option in rule.given if option in enabled)
        other = given.describe(values)
        if cluster and (refused.in_deepspeed or given.in_deepspeed):
            other += f" on cluster {cluster}"
        message = rule.explain(other)
        if refused.is_choice and not rule.is_ignored:
            message = f"`{values[refused.setting]}` {message}"
        return Conflict(refused, message)
    return None


def check_model_options(config: object, model: object) -> None:
    """Raise `FieldError` if a `ModelConfig` cannot be combined with a `FleetConfig` that is valid by itself."""
    if conflict := find_conflict(options.fleet_values(config) | options.model_values(model)):
        raise FieldError(conflict.option.setting, conflict.message)
