"""Checks whether a past training step can be replayed, that is, run again for debugging.

The `diagnose` command uses these checks both before suggesting a replay and before running one.
"""

from __future__ import annotations

import json

from moe_fragment.diagnosis.replay_comparison import ReplayMode
from moe_fragment.observe import RunLog
from moe_fragment.observe.layout import REPLICA_AGE
from moe_fragment.run_directory import saved_steps
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.wire_formats.codecs import read_codec


def uncompressed_overrides(recipe: FleetConfig) -> list[str]:
    """Return overrides that turn off all lossy compression in the recipe."""
    overrides = []
    if recipe.mode.quantization != "none":
        overrides.append(f"{recipe.mode.quantization_setting}=none")
    if not read_codec(recipe.sync.codec).lossless:
        excluded = {"preset", "codec", "error_feedback", "divide_by", "requantize"}
        sync = recipe.sync.model_dump(mode="json", include=recipe.sync.model_fields_set - excluded)
        overrides.append(f"sync={json.dumps(sync)}")
    return overrides


def replay_refusal(recipe: FleetConfig, log: RunLog, step: int, how: ReplayMode) -> str:
    """Return an error message if training step `step` cannot be replayed, or an empty string if it can.

    A replay reruns the step to diagnose a problem. `how` selects whether the step runs unchanged, without compression,
    or on a different cluster.
    """
    if recipe.script:
        return f"--replay: run {log.name} was trained by a script; only the built-in trainer can replay steps"
    if step not in log.step_numbers:
        return f"--replay: expected a step of run {log.name}, up to {log.last_complete_step}, got {step}"
    if len(log.cluster_lists) > 1 and step <= (changed_at := log.cluster_lists[-1][0]):
        return f"--replay: expected a step after the topology change at step {changed_at}, got {step}"
    if recipe.sync.is_asynchronous:
        return (
            f"--replay: steps of sync.strategy {recipe.sync.strategy} cannot be reproduced, because its outer steps "
            "depend on the order in which clusters arrive"
        )
    if reason := _unreproducible_state(recipe, log, step):
        return f"--replay: step {step} cannot be reproduced, because {reason}"
    if how == "uncompressed" and not uncompressed_overrides(recipe):
        return f"--how uncompressed: run {log.name} compresses nothing (sync.codec, experts.dispatch_quantization)"
    if how != "elsewhere":
        return ""
    if len(log.members) == 1:
        return f"--how elsewhere: run {log.name} has only one cluster"
    if not recipe.mode.replicates_trunk:
        return f"--how elsewhere: run {log.name} is a cross-cluster pipeline, in which only one cluster has each layer"
    experts = recipe.experts
    replicated = recipe.placement.policy == "replicated"
    if recipe.mode.keeps_replicas and experts.replica_quantization != "none" and not replicated:
        return f"--how elsewhere: each cluster of run {log.name} computes different experts from quantized replicas"
    if (
        not recipe.sync.is_gradient
        or experts.is_limited
        or experts.locality_bias
        or (experts.local_routing_setting and not replicated)
    ):
        return (
            f"--how elsewhere: the clusters of run {log.name} do not compute the same model, as they take local steps "
            "or prefer local experts; rely on evaluation, which compares ranks that have the same trunk"
        )
    return ""


def _unreproducible_state(recipe: FleetConfig, log: RunLog, step: int) -> str:
    """Return the reason why `step` cannot be rerun exactly from a checkpoint, or an empty string if it can.

    There are two possible reasons. The run may use cached copies of remote experts, which checkpoints do not store. Or
    a cluster may have been down during the steps that must be rerun.
    """
    # Replicas of frozen experts have no age, and are the same at every start.
    if recipe.mode.keeps_replicas and REPLICA_AGE in log.steps and log.steps[REPLICA_AGE].any():
        return "checkpoints do not hold the frozen replicas of experts.exchange: replicas"
    saved = [number for directory in log.directories for number in saved_steps(directory)]
    if not recipe.fleet().is_local:
        saved += log.events.loc[log.events["kind"] == "checkpoint", "step"].tolist()
    start = max((number for number in saved if number < step), default=0)
    absent = log.absent[log.absent["step"].between(start + 1, step + 1)]
    if absent.empty or recipe.mode.needs_all_clusters:
        return ""
    return (
        f"the replay would include step {absent['step'].iloc[0]}, which ran without cluster "
        f"{absent['cluster'].iloc[0]}; outages and their frozen replicas are not replayed"
    )
