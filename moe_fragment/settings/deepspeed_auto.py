"""Resolves the `auto` values in a DeepSpeed configuration.

Every change to what the user wrote is reported.

The result depends only on the training recipe and the model's hidden size. No device is queried, so all machines get
the same values, including a launcher without GPUs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from moe_fragment.settings.deepspeed import DeepSpeedConfig, is_bf16, normalize, offloads
from moe_fragment.settings.deepspeed_keys import AUTO, IGNORED_KEYS, RECIPE_KEYS
from moe_fragment.topology import Topology

_AUTO_SIZES: dict[str, Callable[[int], int]] = {
    "reduce_bucket_size": lambda hidden_size: hidden_size**2,
    "prefetch_bucket_size": lambda hidden_size: int(0.9 * hidden_size**2),
    "param_persistence_threshold": lambda hidden_size: 10 * hidden_size,
}
"""ZeRO sizes in elements for the value `auto`, by the same rules as the transformers Trainer."""


@dataclass(frozen=True)
class ResolvedConfig:
    """The configuration that a cluster passes to DeepSpeed."""

    config: dict[str, Any]
    changes: tuple[str, ...]
    """Descriptions of how the resolved configuration differs from the user's file."""

    @property
    def notes(self) -> list[str]:
        """A single message that tells the user how the DeepSpeed configuration was adjusted; empty if it was not."""
        return [f"DeepSpeed configuration: {'; '.join(self.changes)}"] if self.changes else []


def written_config(section: DeepSpeedConfig, cluster: str) -> dict[str, Any]:
    """Return a cluster's DeepSpeed configuration as the user wrote it."""
    config = section.clusters.get(cluster, section.config)
    assert isinstance(config, dict), "files are inlined when the recipe is read"
    return config


def resolve_config(
    section: DeepSpeedConfig, cluster: str, fleet: Callable[[], Topology], hidden_size: int | None = None
) -> ResolvedConfig:
    """Resolve the `auto` values in one cluster's validated DeepSpeed configuration.

    `fleet` returns the topology, and is called only if `bf16.enabled` is `auto`. ZeRO sizes set to `auto` are derived
    from the model's `hidden_size`, and omitted if it is None.
    """
    config = normalize(written_config(section, cluster))
    changes = []
    if config.get("bf16", {}).get("enabled") == AUTO:
        enabled, reason = _choose_bf16(section, fleet())
        config["bf16"]["enabled"] = enabled
        changes.append(f"bf16.enabled: auto selects {'bf16' if enabled else 'fp32'} because {reason}")
    if config.get("fp16", {}).get("enabled") == AUTO:
        config["fp16"]["enabled"] = False
        changes.append("fp16.enabled: auto resolves to false")
    changes += _resolve_sizes(config["zero_optimization"], hidden_size)
    changes += _adapt_zero(config)
    if from_recipe := [key for key in RECIPE_KEYS if config.pop(key, None) is not None]:
        changes.append(f"the recipe sets {', '.join(from_recipe)}")
    changes += [
        f"{key} is ignored ({reason})" for key, reason in IGNORED_KEYS.items() if config.pop(key, None)
    ]
    return ResolvedConfig(config, tuple(changes))


def _choose_bf16(section: DeepSpeedConfig, topology: Topology) -> tuple[bool, str]:
    """Return whether the whole fleet trains in bf16 rather than fp32, and the reason to show to the user."""
    for name in topology.names:
        enabled = normalize(written_config(section, name)).get("bf16", {}).get("enabled", False)
        if enabled != AUTO:
            return enabled, f"cluster {name} is configured for it"
    for cluster in topology.clusters:
        if not cluster.has_native_bf16:
            return False, f"cluster {cluster.name} trains on {cluster.accelerator}"
    return True, "all accelerators support it"


def _resolve_sizes(zero: dict[str, Any], hidden_size: int | None) -> Iterator[str]:
    for key in [key for key, value in zero.items() if value == AUTO]:
        if hidden_size is None:
            del zero[key]
            yield f"{key}: auto is derived from the model's hidden size"
        else:
            zero[key] = _AUTO_SIZES[key.removeprefix("stage3_")](hidden_size)
            yield f"{key}: auto resolves to {zero[key]}"


def _adapt_zero(config: dict[str, Any]) -> Iterator[str]:
    zero = config["zero_optimization"]
    if zero["stage"] == 0:
        # Sync and checkpoints need one owning rank per element, which stage 1 provides.
        zero["stage"] = 1
        yield "ZeRO stage 0 runs as stage 1 (the same updates, with sharded optimizer state)"
    if offloads(config):
        if config.get("zero_force_ds_cpu_optimizer"):
            yield "zero_force_ds_cpu_optimizer is ignored (the recipe's optimizer runs on the host)"
        config["zero_force_ds_cpu_optimizer"] = False
    if zero.get("compute_grad_norm") is False and _requires_grad_norm(config):
        del zero["compute_grad_norm"]
        yield "compute_grad_norm: false is ignored (DeepSpeed requires the norm in this mode)"


def _requires_grad_norm(config: Mapping[str, Any]) -> bool:
    stage = config["zero_optimization"]["stage"]
    accumulation = config.get("data_types", {}).get("grad_accum_dtype", "")
    mixed = is_bf16(config) and accumulation.endswith(("32", "float"))
    return bool(stage == 3 or offloads(config) or (stage == 1 and mixed))
