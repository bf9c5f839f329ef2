"""The checks that train a model: parity with one process, recovery from a kill, and speed."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from moe_fragment.observe import RunLog
from moe_fragment.observe.layout import COMPILE_FAILED, COMPILED
from moe_fragment.run_directory import saved_steps
from moe_fragment.selftest import recipes
from moe_fragment.selftest.processes import Workers
from moe_fragment.selftest.results import Devices, Result, check_errors
from moe_fragment.settings.deepspeed import is_bf16
from moe_fragment.settings.model import ExpertQuantization
from moe_fragment.settings.recipe import Recipe

_FP32_TOLERANCES = {"loss": 1e-5, "gradient norm": 1e-4, "trunk update": 1e-3, "expert update": 1e-3}
_BF16_TOLERANCES = {"loss": 2e-3, "gradient norm": 2e-2, "trunk update": 5e-2, "expert update": 5e-2}
_OUTER_STEPS = 2
"""Outer steps to wait for during the outage, and again after it."""


def parity(workers: Workers, devices: Devices, deepspeed: str) -> Result:
    """Check that two clusters train like one fp32 process on the CPU. `deepspeed` names a shipped configuration."""
    if "bf16" in deepspeed and not devices.bf16:
        return Result("skipped", "the device has no bf16 arithmetic")
    recipe = recipes.parity_recipe(workers.directory, devices, deepspeed)
    return _compare_with_one_process(workers, devices, recipe)


def finetune(workers: Workers, devices: Devices, quantization: ExpertQuantization) -> Result:
    """Check that two clusters run the kind of recipe that `init` writes like one fp32 process on the CPU."""
    base = workers.directory / "base"
    workers.start("model", str(base))
    workers.wait("the base model to be written")
    recipe = recipes.finetune_recipe(workers.directory, devices, base, quantization)
    return _compare_with_one_process(workers, devices, recipe)


def compiled(workers: Workers, devices: Devices) -> Result:
    """Check that two clusters with `model.compile` train like one eager fp32 process on the CPU."""
    recipe = recipes.compiled_recipe(workers.directory, devices)
    result = _compare_with_one_process(workers, devices, recipe)
    return judge_compilation(RunLog(recipe.run_directory).events.to_dict("records"), result)


def judge_compilation(events: Sequence[Mapping[Any, Any]], parity: Result) -> Result:
    """Combine the comparison with one process and the run's own comparison of each graph with eager mode."""
    failures = [event for event in events if event["kind"] == COMPILE_FAILED]
    if wrong := [event for event in failures if event["fields"]["disagrees"]]:
        return Result("failed", wrong[0]["message"].removeprefix("warning: "))
    if parity.status != "passed":
        return parity
    if failures:
        return Result("skipped", failures[0]["message"].removeprefix("warning: "))
    for event in events:
        if event["kind"] == COMPILED:
            return replace(parity, message=f"{event['message']}; {parity.message}")
    return Result("failed", "nothing was compiled")


def _compare_with_one_process(workers: Workers, devices: Devices, recipe: Recipe) -> Result:
    layout = recipes.two_clusters(devices)
    for cluster, ids in layout.items():
        workers.start_cluster("parity", recipe, cluster, ids)
    workers.wait("two clusters to train")
    tolerances = _BF16_TOLERANCES if is_bf16(recipe.deepspeed_config("alpha")) else _FP32_TOLERANCES
    return check_errors(
        {
            f"{name} on {cluster}": (workers.records(cluster)[0][name], tolerance)
            for cluster in layout
            for name, tolerance in tolerances.items()
        }
    )


def rejoin(workers: Workers, devices: Devices) -> Result:
    """Kill one of two clusters, let the other train alone, restart the first, and check its weights."""
    recipe, layout = recipes.rejoin_recipe(workers.directory, devices), recipes.two_clusters(devices)

    def outer_steps(cluster: str, contributors: int, after: int = 0) -> list[int]:
        return [
            record["step"]
            for record in workers.records(cluster)
            if record["synced"] and record["contributors"] == contributors and record["step"] > after
        ]

    for cluster, ids in layout.items():
        workers.start_cluster("rejoin", recipe, cluster, ids)
    workers.wait("the first checkpoint", lambda: any(saved_steps(recipe.run_directory / "beta")))
    workers.kill("beta")
    workers.wait("cluster alpha to train alone", lambda: len(outer_steps("alpha", 1)) >= _OUTER_STEPS)
    before, outage_step = workers.records("beta"), outer_steps("alpha", 1)[-1]
    workers.start_cluster("rejoin", recipe, "beta", layout["beta"])
    workers.wait(
        "cluster beta to rejoin",
        lambda: all(len(outer_steps(cluster, 2, outage_step)) >= _OUTER_STEPS for cluster in layout),
    )
    return check_recovery(workers.records("alpha"), before, workers.records("beta")[len(before) :])


def check_recovery(
    survivor: Sequence[dict[str, Any]], before: Sequence[dict[str, Any]], after: Sequence[dict[str, Any]]
) -> Result:
    """Check the weight checksums of a run in which one of two clusters was killed and restarted.

    `before` and `after` come from the killed cluster. Each sequence has one record for the start and one per step.
    """
    trunks = {record["step"]: record["trunk"] for record in survivor}
    compared = [record for record in after if record["synced"] and record["step"] in trunks]
    if after[0]["experts"] not in {record["experts"] for record in before[1:]}:
        return Result("failed", "the restarted cluster's experts differ from those that it saved")
    if after[-1]["experts"] == after[0]["experts"]:
        return Result("failed", "the restarted cluster's experts do not train")
    if not compared or any(record["trunk"] != trunks[record["step"]] for record in compared):
        return Result("failed", "the clusters' trunks differ after the rejoin")
    killed, back = before[-1]["step"], compared[0]["step"]
    message = f"killed after step {killed}; experts restored, and trunks bit-identical from step {back}"
    return Result("passed", message, {"killed_step": killed, "rejoined_step": back})


def speed(workers: Workers, devices: Devices) -> Result:
    """Compare one cluster's throughput with plain DeepSpeed's. Unequal losses fail the check, but timings cannot."""
    recipe = recipes.speed_recipe(workers.directory, devices)
    workers.start_cluster("speed", recipe, "alpha", recipes.device_ids(devices))
    workers.wait("the timed steps")
    (figures,) = workers.records("alpha")
    if not math.isclose(figures["loss"], figures["plain_loss"], rel_tol=0.01):
        return Result(
            "failed",
            f"the loss is {figures['loss']:.4f}, but {figures['plain_loss']:.4f} with plain DeepSpeed",
        )
    ours, plain = figures["tokens_per_s"], figures["plain_tokens_per_s"]
    message = (
        f"{ours / plain:.2f} times plain DeepSpeed: {ours:,.0f} against {plain:,.0f} tokens/s "
        f"(one cluster, {figures['parameters'] / 1e6:.0f}M parameters)"
    )
    return Result("passed", message, figures)
