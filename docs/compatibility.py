"""Generate the table of compatible options by validating a recipe for every pair of options."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from functools import cache
from typing import Any

from moe_fragment.schema import ConfigError
from moe_fragment.settings.files import read_recipe
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.recipe import Recipe
from moe_fragment.settings.spelling import apply_override, standard_value
from moe_fragment.settings.strategies import ALL_REDUCE, STRATEGIES
from moe_fragment.shipped import shipped

HEAD = """# Which options combine

This table comes from validating a recipe for every pair of options, on two clusters of two ranks each. Options that
set the same field are alternatives, and are not listed as conflicts. Limits that depend on the model, the data or three
options together are not covered; `moe-fragment launch --dry-run` checks a complete recipe. A script sets up its own
DeepSpeed engine, so its configuration has no `deepspeed` section.

| Option | Example | Also needs, for example | Cannot be combined with | Allowed in a script's configuration |
|---|---|---|---|---|
"""
OPTIONS = {
    **{
        strategy.label: f"sync.strategy={standard_value('sync.strategy', name)}"
        for name, strategy in STRATEGIES.items()
        if name != ALL_REDUCE
    },
    "sync compression": "sync.codec=int8",
    "replicated experts": "placement.policy=replicated",
    "frozen replicas": "experts.exchange=replicas",
    "local routing": "experts.exchange=local",
    "expert weight gathering": "experts.exchange=weights",
    "dispatch quantization": "experts.dispatch_quantization=int8",
    "traffic budget": "experts.traffic_budget=1MB",
    "expert parallelism": "experts.expert_parallel=true",
    "interleaving": "experts.interleave=2",
    "forward/backward overlap": "experts.overlap_forward_backward=true",
    "delayed wgrad": "experts.delay_wgrad=4",
    "overlapped all-reduce": "sync.overlap_grad_reduce=true",
    "automatic overlap": "train.overlap=auto",
    "ZeRO-2": "deepspeed.config.zero_optimization.stage=2",
    "ZeRO-3": "deepspeed.config.zero_optimization.stage=3",
    "optimizer offload": "deepspeed.config.zero_optimization.offload_optimizer.device=cpu",
    "tensor parallelism": "deepspeed.config.tensor_parallel.autotp_size=2",
    "pipeline inside a cluster": "deepspeed.config.pipeline.stages=2",
    "cross-cluster pipeline": "cross_cluster_pipeline={}",
    "object store": "fabric.object_store=s3://bucket/runs",
    "automatic failover": "fabric.failover_after=30min",
    "batch balancing": "train.shares=auto",
    "constant global batch": "train.keep_global_batch_size=true",
}
"""The override that turns on each option."""
_PREREQUISITES = (
    (),
    ("experts.exchange=replicas",),
    ("experts.exchange=replicas", "sync.strategy=diloco"),
    ("experts.exchange=replicas", "sync.every=8"),
)


@cache
def _base_recipe() -> dict[str, Any]:
    return read_recipe(shipped("recipe")["demo"], ["topology=two-by-two", "fabric={}"])


def prerequisites(*options: str, script: bool = False) -> Sequence[str] | None:
    """Return the further overrides with which these options validate together, or None if they never do."""
    for extra in _PREREQUISITES:
        data = copy.deepcopy(_base_recipe())
        if script:
            data = {"name": "run", "topology": data["topology"], "script": "train.py"}
        for override in (*extra, *(OPTIONS[option] for option in options)):
            apply_override(data, override)
        try:
            (FleetConfig if script else Recipe).from_dict(data)
        except ConfigError:
            continue
        return extra
    return None


def conflicts(option: str) -> list[str]:
    """List the options that no valid recipe combines with `option`."""
    return [other for other in OPTIONS if prerequisites(option, other) is None]


def page() -> str:
    """Return the compatibility page as Markdown."""
    rows = []
    for option, override in OPTIONS.items():
        required = prerequisites(option)
        assert required is not None, f"{override} is never valid"
        needs = ", ".join(f"`{extra}`" for extra in required)
        in_script = "no" if prerequisites(option, script=True) is None else "yes"
        rows.append(f"| {option} | `{override}` | {needs} | {', '.join(conflicts(option))} | {in_script} |\n")
    return HEAD + "".join(rows)
