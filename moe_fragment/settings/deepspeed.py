"""What a DeepSpeed configuration may say here, and what it says.

DeepSpeed sees a cluster's ranks only. Clipping, learning rate and the decision to step are the fleet's (`step.py`), so
a configuration that sets them is refused, not ignored.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from moe_fragment.schema import ConfigError, load_json

FLEET_FIELDS = {
    "optimizer": "train.optimizer, train.learning_rate, train.weight_decay and train.betas",
    "scheduler": "train.schedule",
    "gradient_clipping": "train.clip_norm",
    "train_batch_size": "train.batch",
    "train_micro_batch_size_per_gpu": "train.batch and train.accumulation",
    "gradient_accumulation_steps": "train.accumulation",
}
"""DeepSpeed fields that belong to the fleet, and where a recipe sets them."""

AUTO = "auto"
MEASURED = "measured"
METHODS = ("parameters", "uniform", MEASURED)
"""Ways to cut a model into stages, by name; the first is the default."""
BY_TYPE = "type:"
"""What the name of a method begins with that gives each stage as many layers whose class matches the rest, a regular
expression."""
_PIPELINE = ("stages", "partition", "activation_checkpoint_interval")
"""Fields of DeepSpeed's `pipeline` section that are read; the last one only to say what to use instead."""


_SIZES = ("reduce_bucket_size", "stage3_prefetch_bucket_size", "stage3_param_persistence_threshold")
"""Fields of `zero_optimization` that change the speed only; `auto` is DeepSpeed's default."""
_DEEPSPEEDS_OWN = ("keep_in_fp32_modules", "backend", "stages")
"""Fields for which DeepSpeed itself knows `auto`."""


def load_deepspeed_config(path: Path) -> dict[str, Any]:
    """The JSON file at `path`.

    Raises:
        ConfigError: missing file or bad JSON.
    """
    config = load_json(path)
    if not isinstance(config, dict):
        raise ConfigError(f"{path}: expected a JSON object")
    return config


def decided(config: Mapping[str, Any]) -> dict[str, Any]:
    """A configuration as DeepSpeed gets it: `auto` is gone where the recipe decides, or DeepSpeed's default does.

    A field that is null counts as not given. Files for the transformers Trainer say `auto` where it fills in its own
    options. Elsewhere `auto` stays, and `check_deepspeed_config` refuses it.
    """
    found = {name: value for name, value in config.items() if value is not None and not _is_open(name, value)}
    if "bf16" not in found and "bfloat16" in found:  # its former name, which DeepSpeed still takes
        found["bf16"] = found.pop("bfloat16")
    # Only somebody who asks for fp16 would get it, and nobody can.
    for section, fields in (("zero_optimization", _SIZES), ("fp16", ("enabled",))):
        written = found.get(section)
        if isinstance(written, Mapping):
            found[section] = {
                name: value for name, value in written.items() if name not in fields or value != AUTO
            }
    if offloads(found):  # with torch's AdamW: DeepSpeed's own for hosts would have to be compiled
        found["zero_force_ds_cpu_optimizer"] = False
    return found


def _is_open(name: str, value: Any) -> bool:
    """Whether a field is the fleet's and leaves everything to the recipe; AdamW is its default."""
    if name not in FLEET_FIELDS or not isinstance(value, Mapping):
        return name in FLEET_FIELDS and bool(value == AUTO)
    parameters = value.get("params")
    fits = name != "optimizer" or value.get("type") == "AdamW"
    return fits and isinstance(parameters, Mapping) and set(map(str, parameters.values())) == {AUTO}


def check_deepspeed_config(config: Mapping[str, Any], where: str) -> None:
    """Refuse what the fleet could not honour.

    Args:
        config: as `decided` returns it.
        where: a name for it.

    Raises:
        ConfigError: a field that belongs to the recipe, an unsupported stage, fp16 or way to offload, or an `auto`
            that nobody replaces.
    """
    for field, instead in FLEET_FIELDS.items():
        if config.get(field):
            raise ConfigError(f"{where}: {field}: is decided fleet-wide; set {instead} in the recipe")
    for section, field in (
        ("bf16", "enabled"),
        ("bf16", "bf16_master_weights_and_grads"),
        ("fp16", "enabled"),
    ):
        value = _section(config, section, where).get(field, False)
        if not isinstance(value, bool):
            raise ConfigError(f"{where}: {section}.{field}: expected true or false, got {value!r}")
    zero = _section(config, "zero_optimization", where)
    stage = zero.get("stage", 0)
    if stage not in (1, 2, 3) or isinstance(stage, bool):
        hint = "; 1 trains the same as no ZeRO does, in less memory" if stage == 0 else ""
        raise ConfigError(f"{where}: zero_optimization.stage: expected 1, 2 or 3, got {stage!r}{hint}")
    _check_pipeline(config, stage, where)
    _check_offloading(zero, f"{where}: zero_optimization")
    if _section(config, "bf16", where).get("bf16_master_weights_and_grads"):
        raise ConfigError(f"{where}: bf16.bf16_master_weights_and_grads: master weights are fp32 here")
    if _section(config, "fp16", where).get("enabled"):
        raise ConfigError(f"{where}: fp16.enabled: fp16 is not supported, use bf16 or fp32")
    if (dotted := next(_undecided(config), None)) is not None:
        raise ConfigError(f"{where}: {dotted}: expected a value, got 'auto', which nothing here replaces")


def offloads(config: Mapping[str, Any]) -> bool:
    """Whether a DeepSpeed configuration keeps the optimizer in host memory."""
    zero = config.get("zero_optimization")
    optimizer = zero.get("offload_optimizer") if isinstance(zero, Mapping) else None
    return isinstance(optimizer, Mapping) and optimizer.get("device") == "cpu"


def _check_offloading(zero: Mapping[str, Any], where: str) -> None:
    if _section(zero, "offload_param", where).get("device", "none") != "none":
        raise ConfigError(
            f"{where}.offload_param: offloading is not supported for parameters, only offload_optimizer"
        )
    optimizer = _section(zero, "offload_optimizer", where)
    device = optimizer.get("device", "none")
    if device == "none":
        return
    if device != "cpu":
        raise ConfigError(f"{where}.offload_optimizer.device: expected cpu or none, got {device!r}")
    if unknown := sorted(optimizer.keys() - {"device", "pin_memory"}):
        raise ConfigError(
            f"{where}.offload_optimizer.{unknown[0]}: is not supported, expected device, pin_memory"
        )
    if zero["stage"] != 3:
        raise ConfigError(f"{where}.stage: expected 3 with offload_optimizer, got {zero['stage']}")


def _undecided(config: Mapping[str, Any], within: str = "") -> Iterator[str]:
    """Dotted names of the fields that are still `auto`."""
    for name, value in config.items():
        if isinstance(value, Mapping):
            yield from _undecided(value, f"{within}{name}.")
        elif value == AUTO and name not in _DEEPSPEEDS_OWN:
            yield f"{within}{name}"


def _check_pipeline(config: Mapping[str, Any], zero_stage: int, where: str) -> None:
    section = _section(config, "pipeline", where)
    if unknown := sorted(section.keys() - _PIPELINE):
        raise ConfigError(
            f"{where}: pipeline.{unknown[0]}: has no effect here, expected {', '.join(_PIPELINE[:2])}"
        )
    stages = section.get("stages", 1)
    if stages != AUTO and (not isinstance(stages, int) or isinstance(stages, bool) or stages < 1):
        raise ConfigError(f"{where}: pipeline.stages: expected a number of stages from 1, got {stages!r}")
    if section.get("activation_checkpoint_interval"):
        raise ConfigError(
            f"{where}: pipeline.activation_checkpoint_interval: set model.activation_checkpointing in the recipe, "
            f"which routes no token twice"
        )
    if pipeline_stages(config) > 1 and zero_stage != 1:
        raise ConfigError(
            f"{where}: zero_optimization.stage: expected 1, which is all that DeepSpeed's pipeline works with, got "
            f"{zero_stage}"
        )
    method = section.get("partition", METHODS[0])
    if isinstance(method, list):
        counts = [count for count in method if isinstance(count, int) and count > 0]
        if len(counts) != len(method) or len(method) != pipeline_stages(config):
            raise ConfigError(
                f"{where}: pipeline.partition: expected the number of layers of each of the {pipeline_stages(config)} "
                f"stages, each at least 1, got {method}"
            )
    elif method not in (*METHODS, "best") and not (isinstance(method, str) and method.startswith(BY_TYPE)):
        raise ConfigError(
            f"{where}: pipeline.partition: expected {', '.join(METHODS)}, {BY_TYPE}REGEX or a list of numbers of "
            f"layers, got {method!r}"
        )


def pipeline_stages(config: Mapping[str, Any]) -> int:
    """How many stages a DeepSpeed configuration cuts the model into; 1 for no pipeline."""
    stages = config.get("pipeline", {}).get("stages", 1)
    return 1 if stages == AUTO else int(stages)


def partition_method(config: Mapping[str, Any]) -> str | list[int]:
    """How the model is cut into stages: a name of `METHODS`, `type:REGEX`, or the number of layers of each stage.

    DeepSpeed's own default, `best`, is the first of `METHODS`.
    """
    method: str | list[int] = config.get("pipeline", {}).get("partition", METHODS[0])
    return METHODS[0] if method == "best" else method


def _section(config: Mapping[str, Any], name: str, where: str) -> Mapping[str, Any]:
    section = config.get(name)
    if section is None:
        return {}
    if not isinstance(section, Mapping):
        raise ConfigError(f"{where}: {name}: expected a mapping of fields, got {section!r}")
    return section


def is_bf16(config: Mapping[str, Any]) -> bool:
    """Whether a DeepSpeed configuration computes in bf16; fp32 otherwise."""
    return bool(config.get("bf16", {}).get("enabled"))
