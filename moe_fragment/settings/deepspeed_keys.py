"""The keys of a DeepSpeed configuration and the values that each accepts.

DeepSpeed ignores unknown top-level keys and validates the rest only inside a rank. This table lets a recipe be checked
without importing torch. A test compares it with the installed DeepSpeed.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from moe_fragment.schema import FieldError, describe_value, match_case, suggestion

AUTO = "auto"


@dataclass(frozen=True)
class Unsupported:
    """A DeepSpeed feature that is accepted only when it is turned off."""

    advice: str = "remove it"
    off: tuple[Any, ...] = (False,)
    """Values that turn the feature off."""
    switch: str = "enabled"
    """The key that turns the feature on or off, if the feature is a section."""


@dataclass(frozen=True)
class OrAuto:
    """A value of type `kind`, or `auto`."""

    kind: type


def _keys(kind: Any, names: str) -> dict[str, Any]:
    return dict.fromkeys(names.split(), kind)


RECIPE_KEYS = {
    "optimizer": "train.optimizer, train.learning_rate, train.weight_decay and train.betas",
    "scheduler": "train.schedule",
    "gradient_clipping": "train.max_grad_norm",
    "train_batch_size": "train.global_batch_size",
    "train_micro_batch_size_per_gpu": "train.global_batch_size and train.gradient_accumulation_steps",
    "gradient_accumulation_steps": "train.gradient_accumulation_steps",
}
"""DeepSpeed keys that the recipe controls for all clusters, each mapped to the recipe fields to use instead."""

IGNORED_KEYS = {
    **_keys("DeepSpeed does not read it", "comms_config monitor_config"),
    "activation_checkpointing": "use model.activation_checkpointing in the recipe",
    "checkpoint": "checkpoints are not written by DeepSpeed",
    "aio": "nothing is offloaded to NVMe",
}
"""Common DeepSpeed sections that have no effect here, each mapped to the reason that is shown to the user."""

_PRECISIONS = ("fp32", "bf16", "fp16")
_TORCH_DTYPES = ("float32", "bfloat16", "float16")
_DTYPES = (*_PRECISIONS, *_TORCH_DTYPES, *(f"torch.{name}" for name in _TORCH_DTYPES), "float", "half")
_FP32_STATE = Unsupported("remove it, master weights and optimizer state are always fp32")
_MONITOR = {"enabled": bool, "output_path": str, "job_name": str}
_BF16 = {
    "enabled": OrAuto(bool),
    **_keys(bool, "immediate_grad_update check_grad_overflow"),
    **_keys(_FP32_STATE, "bf16_master_weights_and_grads bf16_optimizer_states"),
}
STAGE3_KEYS = {
    **_keys(OrAuto(int), "prefetch_bucket_size param_persistence_threshold"),
    **_keys(
        int, "model_persistence_threshold max_live_parameters max_reuse_distance module_granularity_threshold"
    ),
    **_keys(bool, "gather_16bit_weights_on_model_save use_all_reduce_for_fetch_params allgather_sequential"),
}
"""Keys that DeepSpeed accepts with or without the prefix `stage3_`."""
QUANTIZATION_KEYS = (
    "zero_quantized_weights",
    "zero_quantized_nontrainable_weights",
    "zero_quantized_gradients",
)
_ZERO = {
    "stage": (0, 1, 2, 3),
    "reduce_bucket_size": OrAuto(int),
    **_keys(int, "allgather_bucket_size sub_group_size zero_hpz_partition_size"),
    **_keys(
        bool,
        "contiguous_gradients reduce_scatter use_multi_rank_bucket_allreduce allgather_partitions overlap_comm "
        "compute_grad_norm load_from_fp32_weights elastic_checkpoint cpu_offload cpu_offload_use_pin_memory "
        "stage3_gather_fp16_weights_on_model_save ignore_unused_parameters round_robin_gradients "
        "parameter_alignment memory_efficient_linear pipeline_loading_checkpoint override_module_apply "
        "log_trace_cache_warnings enable_sanity_checks save_muon_momentum_buffer_in_memory",
    ),
    **dict.fromkeys(QUANTIZATION_KEYS, bool),
    **STAGE3_KEYS,
    **{f"stage3_{name}": kind for name, kind in STAGE3_KEYS.items()},
    "leaf_module": _keys(list, "classes names name_suffixes"),
    "offload_optimizer": {
        "device": ("cpu", "none"),
        **_keys(bool, "pin_memory pipeline_read pipeline_write fast_init"),
        "nvme_path": str,
        "buffer_count": int,
        "cpuadam_cores_perc": float,
        "ratio": Unsupported("remove it to offload the whole optimizer", off=(1,)),
        "super_offload": Unsupported(),
    },
    "offload_param": {
        "device": Unsupported("set it to none, only the optimizer can be offloaded", off=("none",)),
        "pin_memory": bool,
        "nvme_path": str,
        **_keys(int, "buffer_count buffer_size max_in_cpu"),
    },
    "cpu_offload_param": Unsupported("remove it, only the optimizer can be offloaded"),
    "mics_shard_size": Unsupported(off=(-1,)),
    **_keys(
        Unsupported(),
        "zenflow reflow legacy_stage1 mics_hierarchical_params_gather zeropp_loco_param "
        "retain_gpu_grad_partition_until_step",
    ),
}

KEYS: dict[str, Any] = {
    **dict.fromkeys([*RECIPE_KEYS, *IGNORED_KEYS], object),
    **_keys(_BF16, "bf16 bfloat16"),
    "fp16": {
        "enabled": OrAuto(bool),
        "loss_scale": float,
        **_keys(bool, "auto_cast consecutive_hysteresis"),
        **_keys(int, "initial_scale_power loss_scale_window hysteresis min_loss_scale"),
        "fp16_master_weights_and_grads": _FP32_STATE,
    },
    "zero_optimization": _ZERO,
    "pipeline": {
        **_keys(object, "stages partition"),
        "activation_checkpoint_interval": Unsupported("set model.activation_checkpointing in the recipe"),
    },
    "data_types": {
        **_keys(_DTYPES, "grad_accum_dtype param_dtype buffer_dtype"),
        "keep_in_fp32_modules": OrAuto(list),
    },
    **_keys(_PRECISIONS, "communication_data_type seq_parallel_communication_data_type"),
    **_keys(
        bool,
        "zero_allow_untested_optimizer zero_force_ds_cpu_optimizer prescale_gradients disable_allgather dump_state "
        "disable_python_gc wall_clock_breakdown memory_breakdown dataloader_drop_last "
        "use_data_before_expert_parallelism",
    ),
    **_keys(float, "steps_per_print gradient_predivide_factor"),
    "vocabulary_size": int,
    "log_level": str,
    **_keys(_MONITOR, "tensorboard csv_monitor"),
    "wandb": {"enabled": bool, **_keys(str, "group team project")},
    "comet": {
        **_keys(bool, "enabled online"),
        **_keys(str, "project workspace api_key experiment_name experiment_key mode"),
        "samples_log_interval": int,
    },
    "comms_logger": {**_keys(bool, "enabled prof_all verbose debug"), "prof_ops": list},
    "flops_profiler": {
        **_keys(bool, "enabled detailed"),
        **_keys(float, "recompute_fwd_factor profile_step module_depth top_modules"),
        "output_file": str,
    },
    "timers": {"throughput": _keys(bool, "enabled synchronized")},
    "tensor_parallel": {
        "autotp_size": int,
        "tp_overlap_comm": bool,
        "dtype": Unsupported("remove it, and use bf16.enabled"),
        **_keys(Unsupported("remove it, and set only autotp_size"), "tp tensor_parallel"),
        **_keys(
            Unsupported("remove it, the layers to split are chosen by model family"),
            "partition_config preset_model injection_policy_tuple",
        ),
        **_keys(
            Unsupported("remove it, ranks divide the LM head's tokens instead", off=(False, "torch")),
            "vocab_parallel_lm_head vocab_parallel_ce_backend",
        ),
        **_keys(
            Unsupported(),
            "keep_module_on_host replace_with_kernel_inject kernel_inject vocab_parallel_embedding",
        ),
    },
    "sequence_parallel_size": Unsupported(off=(1,)),
    "expert_parallel": Unsupported("set experts.expert_parallel in the recipe"),
    "compile": Unsupported("set model.compile in the recipe", switch="deepcompile"),
    "gradient_allreduce_op": Unsupported(off=("mean",)),
    "managed_gradient_accumulation": Unsupported(off=(True,)),
    **_keys(Unsupported("use bf16.enabled", off=(False, AUTO)), "amp torch_autocast"),
    **_keys(
        Unsupported(),
        "autotuning hybrid_engine data_efficiency datastates weight_quantization nebula compression_training "
        "quantize_training sparse_gradients eigenvalue sparse_attention elasticity graph_harvesting "
        "curriculum_learning progressive_layer_drop quantization deterministic_mode",
    ),
}
"""The schema of a DeepSpeed configuration. Maps each key to a type, a tuple of choices, a nested schema, `OrAuto` or
`Unsupported`."""

_QUOTED_NUMBER = re.compile(r"(0|[1-9][0-9]{0,18})(\.[0-9]+)?([eE][-+]?[0-9]+)?")
_EXPECTED = {
    bool: "true or false",
    int: "a non-negative whole number",
    float: "a number",
    str: "text",
    list: "a list",
}


def validate_keys(
    section: Mapping[Any, Any], table: Mapping[str, Any] = KEYS, prefix: str = ""
) -> dict[str, Any]:
    """Check a section of a DeepSpeed configuration against the allowed keys in `table`, and return a cleaned copy.

    The copy has enumerated values in lower case, and no nulls, comment keys or disabled unsupported features.

    Raises:
        FieldError: a key is unknown or unsupported, or its value has the wrong type.
    """
    valid = {}
    for key, value in section.items():
        path = f"{prefix}{key}"
        if str(key).startswith(("_", "#", "//", "$")):
            continue
        if key not in table:
            raise FieldError(path, f"unknown key{_hint(key, table)}")
        if value is None and key != "enabled":
            continue
        if path == "tensor_parallel" and _is_tensor_parallel_off(value):
            continue
        if isinstance(table[key], Unsupported):
            _require_off(value, table[key], path)
        else:
            valid[key] = _validate_value(value, table[key], path)
    return valid


def _is_tensor_parallel_off(section: Any) -> bool:
    return (section.get("autotp_size", section) if isinstance(section, Mapping) else section) in (0, 1, {})


def _hint(key: object, table: Mapping[str, Any]) -> str:
    if table is KEYS and key in _ZERO:
        return ", move it into zero_optimization"
    if table is not KEYS and key in KEYS:
        return ", move it to the top level"
    return suggestion(key, set(table))


def _require_off(value: Any, feature: Unsupported, path: str) -> None:
    if isinstance(value, Mapping) and feature.switch in value:
        value, path = value[feature.switch], f"{path}.{feature.switch}"
    if value != {} and match_case(value, feature.off) not in feature.off:
        subject = "this section" if isinstance(value, Mapping) else describe_value(value)
        raise FieldError(path, f"{subject} is not supported; {feature.advice}")


def _validate_value(value: Any, kind: Any, path: str) -> Any:
    if kind not in (str, object) and isinstance(value, str) and _QUOTED_NUMBER.fullmatch(value):
        value = json.loads(value)  # DeepSpeed accepts quoted numbers too
    if isinstance(kind, Mapping):
        if isinstance(value, Mapping):
            return validate_keys(value, kind, f"{path}.")
        expected = "a mapping of fields"
    elif isinstance(kind, tuple):
        choice = match_case(value, kind)
        if choice in kind and not isinstance(choice, bool):
            return kind[kind.index(choice)]
        expected = f"{', '.join(map(str, kind[:-1]))} or {kind[-1]}"
    elif isinstance(kind, OrAuto):
        return AUTO if is_auto(value) else _validate_value(value, kind.kind, path)
    elif _has_type(value, kind):
        return value
    else:
        expected = _EXPECTED[kind]
    raise FieldError(path, f"expected {expected}, got {describe_value(value)}")


def _has_type(value: Any, kind: type) -> bool:
    if kind not in (int, float):
        return isinstance(value, kind)
    # Sizes are usually written as 5e8, which JSON reads as a float.
    return type(value) in (int, float) and (
        abs(value) < math.inf if kind is float else value >= 0 and value % 1 == 0
    )


def is_auto(value: object) -> bool:
    """Return whether a value is `auto`, in any letter case."""
    return bool(match_case(value, (AUTO,)) == AUTO)
