"""The features that settings turn on. `option_rules.py` says which of them cannot be combined."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from operator import attrgetter
from typing import Any

from moe_fragment.settings.spelling import standard_value
from moe_fragment.settings.strategies import ALL_REDUCE, STRATEGIES

Values = Mapping[str, Any]
"""The settings that apply to one cluster, by `Option.key`. An option whose key is missing is off."""


@dataclass(frozen=True, eq=False)
class Option:
    """A feature, and how to tell from the settings whether it is on."""

    label: str
    """The feature's name in the manual."""
    setting: str
    """The documented path of the setting, in a recipe or in a DeepSpeed configuration."""
    example: str
    """A value that turns the feature on, in YAML."""
    is_enabled_by: Callable[[Any], bool] = bool
    attribute: str = ""
    """The attribute of the configuration that `is_enabled_by` tests, if it is not `setting`."""
    in_deepspeed: bool = False
    """Whether the setting is part of a DeepSpeed configuration, and can therefore differ between clusters."""
    is_choice: bool = False
    """Whether the setting selects among several features, so that messages must quote its value."""

    @property
    def key(self) -> str:
        """The key of this option in `Values`."""
        return self.attribute or self.setting

    @property
    def in_model(self) -> bool:
        """Whether the setting is in the `model` section, which a script passes to `FleetManager.build`."""
        return self.setting.startswith("model.")

    @property
    def override(self) -> str:
        """A command-line override that turns the feature on."""
        prefix = "deepspeed.config." if self.in_deepspeed else ""
        return f"{prefix}{self.setting}={self.example}"

    def is_on(self, values: Values) -> bool:
        """Return whether `values` turn the feature on."""
        return self.key in values and self.is_enabled_by(values[self.key])

    def describe(self, values: Values) -> str:
        """Return the setting as messages name it, such as `experts.interleave` or `experts.exchange: local`."""
        if not self.is_choice:
            return self.setting
        return f"{self.setting}: {standard_value(self.setting, values[self.setting])}"


def _choice(label: str, setting: str, choice: str | int, *, in_deepspeed: bool = False) -> Option:
    example = str(standard_value(setting, choice))
    return Option(
        label, setting, example, lambda value: value == choice, in_deepspeed=in_deepspeed, is_choice=True
    )


def _is_above_one(value: int) -> bool:
    return value > 1


def _is_given(value: object) -> bool:
    return value is not None


GRADIENT_SYNC = Option(
    "gradient all-reduce", "sync.strategy", ALL_REDUCE, attribute="sync.is_gradient", is_choice=True
)
LOCAL_STEPS = Option(
    "local steps",
    "sync.strategy",
    "diloco",
    lambda is_gradient: not is_gradient,
    attribute="sync.is_gradient",
    is_choice=True,
)
STRATEGY_OPTIONS = {
    name: _choice(strategy.label, "sync.strategy", name)
    for name, strategy in STRATEGIES.items()
    if name != ALL_REDUCE
}
SYNC_CODEC = Option("sync compression", "sync.codec", "int8", _is_given)
OVERLAPPED_REDUCE = Option("overlapped all-reduce", "sync.overlap_grad_reduce", "true")

REPLICATED_EXPERTS = _choice("replicated experts", "placement.policy", "replicated")
TOKEN_DISPATCH = _choice("token dispatch", "experts.exchange", "tokens")
WEIGHT_GATHERING = _choice("expert weight gathering", "experts.exchange", "weights")
FROZEN_REPLICAS = _choice("frozen replicas", "experts.exchange", "replicas")
LOCAL_ROUTING = _choice("local routing", "experts.exchange", "local")
EXCHANGE_INTERVAL = Option("exchange interval", "experts.exchange_every", "4", _is_above_one)
REFRESH_INTERVAL = Option("replica refresh interval", "experts.replica_refresh_every", "4")
REPLICA_FORMAT = Option("replica format", "experts.replica_quantization", "none", lambda name: name != "int8")
INT4_REPLICAS = _choice("4-bit replicas", "experts.replica_quantization", "int4")
QUANTIZED_EXPERTS = Option(
    "quantized experts", "model.expert_quantization", "int4", lambda name: name != "none"
)
WAIT_OR_MASK = Option(
    "waiting or masking in an outage",
    "experts.on_cluster_loss",
    "wait",
    lambda response: response != "replicas",
    is_choice=True,
)
DISPATCH_QUANTIZATION = Option(
    "dispatch quantization", "experts.dispatch_quantization", "int8", lambda name: name != "none"
)
TRAFFIC_BUDGET = Option("traffic budget", "experts.traffic_budget", "1MB")
TRAFFIC_FRACTION = Option("relative traffic budget", "experts.traffic_budget_fraction", "0.5")
LOCALITY_BIAS = Option("locality bias", "experts.locality_bias", "0.5")
EXPERT_PARALLEL = Option("expert parallelism", "experts.expert_parallel", "true")
INTERLEAVING = Option("interleaving", "experts.interleave", "2", _is_above_one)
FORWARD_BACKWARD_OVERLAP = Option("forward/backward overlap", "experts.overlap_forward_backward", "true")
DELAYED_WGRAD = Option("delayed wgrad", "experts.delay_wgrad", "4")
OTHER_KERNEL = Option(
    "transformers' expert kernels",
    "experts.kernel",
    "batched_mm",
    lambda kernel: kernel in ("sonicmoe", "batched_mm"),
    is_choice=True,
)
AUTOMATIC_OVERLAP = Option("automatic overlap", "train.overlap", "auto", lambda overlap: overlap == "auto")

ZERO_2 = _choice("ZeRO-2", "zero_optimization.stage", 2, in_deepspeed=True)
ZERO_3 = _choice("ZeRO-3", "zero_optimization.stage", 3, in_deepspeed=True)
OFFLOAD = Option(
    "optimizer offload", "zero_optimization.offload_optimizer", "{device: cpu}", in_deepspeed=True
)
TENSOR_PARALLEL = Option(
    "tensor parallelism", "tensor_parallel.autotp_size", "2", _is_above_one, in_deepspeed=True
)
PIPELINE = Option("pipeline inside a cluster", "pipeline.stages", "2", _is_above_one, in_deepspeed=True)
CROSS_CLUSTER_PIPELINE = Option("cross-cluster pipeline", "cross_cluster_pipeline", "{}")

OBJECT_STORE = Option("object store", "fabric.object_store", "s3://bucket/runs", _is_given)
AUTOMATIC_FAILOVER = Option(
    "automatic failover", "fabric.failover_after", "30min", _is_given, attribute="fabric.failover_after_s"
)
STALENESS_LIMIT = Option("expert staleness limit", "fabric.max_expert_staleness", "100", _is_given)
BATCH_BALANCING = _choice("batch balancing", "train.shares", "auto")
CONSTANT_BATCH = Option("constant global batch", "train.keep_global_batch_size", "true")
SKIPPED_BATCHES = Option("skipped batches", "train.skip_batches", "[2,3]", _is_given)

SYNC_KINDS = (GRADIENT_SYNC, LOCAL_STEPS)
"""Every configuration has exactly one of these options; the first is the default."""
EXCHANGE_MODES = (TOKEN_DISPATCH, WEIGHT_GATHERING, FROZEN_REPLICAS, LOCAL_ROUTING)
"""Every configuration has exactly one of these options; the first is the default."""
DISPATCH_OPTIONS = (
    DISPATCH_QUANTIZATION,
    TRAFFIC_BUDGET,
    TRAFFIC_FRACTION,
    LOCALITY_BIAS,
    INTERLEAVING,
    FORWARD_BACKWARD_OVERLAP,
    DELAYED_WGRAD,
)
"""The options that tune token dispatch."""
OVERLAP_OPTIONS = (INTERLEAVING, FORWARD_BACKWARD_OVERLAP, DELAYED_WGRAD, OVERLAPPED_REDUCE)
"""The options that `train.overlap: auto` chooses from."""
ENGINE_OPTIONS = (
    CROSS_CLUSTER_PIPELINE,
    WEIGHT_GATHERING,
    EXPERT_PARALLEL,
    *OVERLAP_OPTIONS,
    AUTOMATIC_OVERLAP,
)
"""Like the `deepspeed` section, these options need a model from `FleetManager.build` on the built-in engine."""
OPTIONS = (
    *SYNC_KINDS,
    *STRATEGY_OPTIONS.values(),
    SYNC_CODEC,
    OVERLAPPED_REDUCE,
    REPLICATED_EXPERTS,
    *EXCHANGE_MODES,
    EXCHANGE_INTERVAL,
    REFRESH_INTERVAL,
    REPLICA_FORMAT,
    INT4_REPLICAS,
    QUANTIZED_EXPERTS,
    WAIT_OR_MASK,
    *DISPATCH_OPTIONS,
    AUTOMATIC_OVERLAP,
    OTHER_KERNEL,
    EXPERT_PARALLEL,
    ZERO_2,
    ZERO_3,
    OFFLOAD,
    TENSOR_PARALLEL,
    PIPELINE,
    CROSS_CLUSTER_PIPELINE,
    OBJECT_STORE,
    AUTOMATIC_FAILOVER,
    STALENESS_LIMIT,
    BATCH_BALANCING,
    CONSTANT_BATCH,
    SKIPPED_BATCHES,
)
"""All options, in the manual's order."""


def fleet_values(config: object) -> dict[str, Any]:
    """Read the values of all options outside the `deepspeed` and `model` sections from a `FleetConfig`."""
    keys = (option.key for option in OPTIONS if not option.in_deepspeed and not option.in_model)
    return {key: attrgetter(key)(config) for key in keys}


def model_values(model: object) -> dict[str, Any]:
    """Read the values of the options in the `model` section from a `ModelConfig`."""
    keys = (option.key for option in OPTIONS if option.in_model)
    return {key: getattr(model, key.removeprefix("model.")) for key in keys}
