"""Load, validate and query DeepSpeed configurations.

Each cluster runs its own DeepSpeed engine. Gradient clipping, the learning rate and the batch size apply to the whole
fleet, so a DeepSpeed configuration must not set them. Values set to `auto` are resolved in `deepspeed_auto.py`.
"""

from __future__ import annotations

import reprlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from pydantic import Field

from moe_fragment.schema import ConfigError, FieldError, Section, load_json, match_case
from moe_fragment.settings.deepspeed_keys import (
    AUTO,
    QUANTIZATION_KEYS,
    RECIPE_KEYS,
    STAGE3_KEYS,
    is_auto,
    validate_keys,
)
from moe_fragment.settings.option_rules import find_conflict
from moe_fragment.settings.options import OFFLOAD, PIPELINE, TENSOR_PARALLEL, ZERO_3

MEASURED = "measured"
METHODS = ("parameters", "uniform", MEASURED)
"""Named methods for partitioning a model into pipeline stages; the first is the default."""
BY_TYPE = "type:"
"""Prefix of the partition method `type:REGEX`, which balances the layers whose class name matches."""
PARTLY_FROZEN_BUCKET = 2**25
"""The default `reduce_bucket_size` with LoRA or frozen parameters, in elements. DeepSpeed's own default takes 1 or 2 GB
of device memory, however few parameters are trained."""


class DeepSpeedConfig(Section):
    """The `deepspeed` section: a default DeepSpeed configuration, and optional ones for individual clusters."""

    config: str | dict[str, Any]
    """DeepSpeed configuration (a file or mapping) of all clusters that are not listed in `clusters`."""
    clusters: dict[str, str | dict[str, Any]] = Field(default_factory=dict)
    """DeepSpeed configurations for individual clusters. All clusters must use the same precision."""


DEFAULT_DEEPSPEED = DeepSpeedConfig(
    config={
        "bf16": {"enabled": AUTO},
        "data_types": {"grad_accum_dtype": "fp32"},
        "zero_optimization": {"stage": 1},
    }
)
"""Applies to a script whose configuration has no `deepspeed` section."""


def load_deepspeed_config(path: Path) -> dict[str, Any]:
    """Read a DeepSpeed JSON file; raise `ConfigError` if it is missing or malformed."""
    config = load_json(path)
    if not isinstance(config, dict):
        raise ConfigError(f"{path}: expected a JSON object of DeepSpeed settings, got {reprlib.repr(config)}")
    return config


def normalize(written: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy with validated keys, deprecated names replaced, and an explicit ZeRO stage.

    Raises:
        FieldError: a key is unknown, unsupported or given under two names, or its value has the wrong type.
    """
    config = validate_keys(written)
    if "bfloat16" in config:
        config.setdefault("bf16", config.pop("bfloat16"))
    zero = config.setdefault("zero_optimization", {})
    zero.setdefault("stage", 0)
    if zero.pop("cpu_offload", False):
        zero.setdefault("offload_optimizer", {"device": "cpu"})
    for key in STAGE3_KEYS:
        if key in zero and f"stage3_{key}" in zero:
            raise FieldError(f"zero_optimization.{key}", f"is also given as stage3_{key}; remove one")
    for key, choices in (("stages", (AUTO,)), ("partition", (*METHODS, "best"))):
        if key in config.get("pipeline", {}):
            config["pipeline"][key] = match_case(config["pipeline"][key], choices)
    return config


def check_deepspeed_config(
    config: Mapping[str, Any], where: str, *, on_cpu: bool = False, for_script: bool = False
) -> None:
    """Raise `ConfigError` if a user's DeepSpeed configuration cannot be used across clusters.

    `where` names the file or section in errors. `on_cpu` says that the cluster is known to have no accelerators.
    `for_script` says that a script, rather than a recipe, sets the optimizer and the batch size.
    """
    try:
        config = normalize(config)
        for key, fields in RECIPE_KEYS.items():
            if config.get(key) and not _defers_to_recipe(key, config[key]):
                fix = "pass it to FleetManager.prepare" if for_script else f"set {fields} in the recipe"
                raise FieldError(key, f"is decided fleet-wide; {fix}, and remove this key")
        if config.get("fp16", {}).get("enabled") is True:
            raise FieldError("fp16.enabled", "fp16 is not supported, use bf16 or fp32")
        if config.get("steps_per_print", 1) < 1:
            raise FieldError("steps_per_print", f"expected at least 1, got {config['steps_per_print']}")
        _check_zero(config["zero_optimization"], on_cpu)
        if config.get("tensor_parallel") and "autotp_size" not in config["tensor_parallel"]:
            raise FieldError(
                "tensor_parallel", "has no effect without autotp_size; set it, or remove the section"
            )
        _check_pipeline(config)
        if conflict := find_conflict(engine_values(config)):
            raise FieldError(conflict.option.setting, conflict.message)
        _check_partition(config)
    except FieldError as error:
        raise ConfigError(f"{where}: {error}") from None


def _defers_to_recipe(key: str, value: Any) -> bool:
    """Return whether a DeepSpeed setting is `auto`, meaning that moe_fragment supplies the value.

    A nested section, such as `scheduler`, counts as `auto` if every value in its `params` is `auto`. For the
    `optimizer` section, `type` must also be AdamW.
    """
    if not isinstance(value, Mapping):
        return is_auto(value)
    if key == "optimizer" and str(value.get("type")).lower() != "adamw":
        return False
    parameters = value.get("params")
    return isinstance(parameters, Mapping) and bool(parameters) and all(map(is_auto, parameters.values()))


def _check_zero(zero: Mapping[str, Any], on_cpu: bool) -> None:
    for key in ("reduce_bucket_size", "allgather_bucket_size"):
        if zero.get(key) == 0 and (zero["stage"] < 3 or key == "reduce_bucket_size"):
            raise FieldError(f"zero_optimization.{key}", "expected at least 1, got 0")
    if zero["stage"] < 3 and (size := zero.get("allgather_bucket_size", 0)) % 2:
        raise FieldError("zero_optimization.allgather_bucket_size", f"expected an even number, got {size}")
    for key in QUANTIZATION_KEYS:
        if on_cpu and zero["stage"] == 3 and zero.get(key):
            raise FieldError(f"zero_optimization.{key}", "requires GPUs; remove it to train on the CPU")


def _check_pipeline(config: Mapping[str, Any]) -> None:
    stages = config.get("pipeline", {}).get("stages", 1)
    if stages != AUTO and (type(stages) is not int or stages < 1):
        raise FieldError("pipeline.stages", f"expected a positive integer, got {stages!r}")


def _check_partition(config: Mapping[str, Any]) -> None:
    method, stages = partition_method(config), pipeline_stages(config)
    if isinstance(method, list):
        if len(method) != stages or not all(isinstance(count, int) and count > 0 for count in method):
            raise FieldError(
                "pipeline.partition",
                f"expected {stages} positive layer counts, one per pipeline stage, got {method}",
            )
    elif method not in METHODS and not (isinstance(method, str) and method.startswith(BY_TYPE)):
        raise FieldError(
            "pipeline.partition",
            f"expected {', '.join(METHODS)}, {BY_TYPE}REGEX or a list with one layer count per stage, got "
            f"{method!r}",
        )


def engine_values(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of a normalized DeepSpeed configuration that the option rules refer to."""
    return {
        ZERO_3.key: config["zero_optimization"]["stage"],
        OFFLOAD.key: offloads(config),
        PIPELINE.key: pipeline_stages(config),
        TENSOR_PARALLEL.key: tensor_parallel_size(config),
    }


def offloads(config: Mapping[str, Any]) -> bool:
    """Return whether a configuration keeps the optimizer in host memory."""
    zero = config.get("zero_optimization")
    optimizer = zero.get("offload_optimizer") if isinstance(zero, Mapping) else None
    return isinstance(optimizer, Mapping) and optimizer.get("device") == "cpu"


def pipeline_stages(config: Mapping[str, Any]) -> int:
    """Return the number of pipeline stages in a DeepSpeed configuration; 1 means no pipeline."""
    stages = config.get("pipeline", {}).get("stages", 1)
    return 1 if stages == AUTO else int(stages)


def tensor_parallel_size(config: Mapping[str, Any]) -> int:
    """Return the number of ranks per tensor-parallel group in a DeepSpeed configuration; 1 means none."""
    return int(config.get("tensor_parallel", {}).get("autotp_size") or 1)


def partition_method(config: Mapping[str, Any]) -> str | list[int]:
    """Return how layers are split into pipeline stages: DeepSpeed's `pipeline.partition` setting.

    The result is a method name such as `uniform`, a `type:REGEX` pattern, or a list of layer counts per stage. `best`
    is returned as `parameters`, the default method.
    """
    method: str | list[int] = config.get("pipeline", {}).get("partition", METHODS[0])
    return METHODS[0] if method == "best" else method


def is_bf16(config: Mapping[str, Any]) -> bool:
    """Return whether a DeepSpeed configuration trains in bf16 rather than fp32."""
    return bool(config.get("bf16", {}).get("enabled"))
