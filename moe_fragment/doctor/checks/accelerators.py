"""Check that this host has the accelerators that the topology specifies."""

from __future__ import annotations

import ast
import functools
import re
from collections.abc import Iterator, Mapping
from importlib.metadata import entry_points
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from moe_fragment.doctor.context import CheckContext
from moe_fragment.doctor.finding import Finding, error, warning
from moe_fragment.doctor.gpus import VISIBLE, Gpu
from moe_fragment.doctor.registry import check
from moe_fragment.settings.deepspeed import is_bf16
from moe_fragment.units import format_size

_PLUGINS = ("habana_frameworks", "torch_npu", "torch_xla", "torch_mlu", "intel_extension_for_pytorch")
"""Packages that add accelerator support to a CPU-only build of torch, possibly without torch's entry point for that."""
_DRIVERS = {11: 450, 12: 525, 13: 580}
"""Oldest driver for each CUDA release (docs.nvidia.com/deploy/cuda-compatibility, minor version compatibility)."""
_OCCUPIED_FRACTION = 0.05
"""A GPU counts as occupied if more than this fraction of its memory is in use. An idle driver uses less."""
_ON_CPU = "set accelerator: cpu in the topology to train on the CPU"


@check(quick=True)
def torch_build(context: CheckContext) -> Iterator[Finding]:
    """Check that torch is built with accelerator support if a cluster needs it."""
    build = _torch_build()
    if not build or any(build.get(kind) for kind in ("cuda", "hip", "xpu")):
        return
    if not context.on_accelerators or any(map(find_spec, _PLUGINS)) or entry_points(group="torch.backends"):
        return
    for cluster in context.on_accelerators:
        yield error(
            f"torch {build['__version__']} is built for CPUs only, but cluster {cluster.name} trains on "
            f"{cluster.accelerator}",
            f"install torch's build for your GPUs (pytorch.org/get-started/locally); or {_ON_CPU}",
        )


@check(quick=True)
def driver(context: CheckContext) -> Iterator[Finding]:
    """Check that the GPU driver works. An NVIDIA driver must also support the CUDA version of torch."""
    cuda = _torch_build().get("cuda")
    if (probed := _probe_other_vendor(context)) and not probed["gpus"]:
        yield error(f"torch finds no GPU: {probed['why']}", f"check the driver; or {_ON_CPU}")
    if not cuda or (context.config is not None and not context.on_accelerators):
        return
    gpus, probed = context.gpus(), context.probe("torch")
    if gpus.error:
        yield (error if context.on_accelerators else warning)(
            f"the NVIDIA driver does not work: {gpus.error}",
            "restart the machine if the driver was updated since it booted; otherwise reinstall the driver",
        )
        return
    oldest = _DRIVERS.get(int(cuda.partition(".")[0]), 0)
    works = probed is not None and probed["gpus"]
    if gpus.driver and int(gpus.driver.partition(".")[0]) < oldest and not works:
        # An older driver may work with NVIDIA's forward compatibility package, which only torch can detect.
        yield (warning if probed is None or not context.on_accelerators else error)(
            f"the NVIDIA driver {gpus.driver} is too old for torch's CUDA {cuda}, which needs {oldest} or later",
            f"install driver {oldest} or later, or torch's build for an older CUDA",
        )
    elif probed is not None and context.on_accelerators and not works:
        yield error(f"torch finds no GPU: {probed['why']}", f"check the driver and {VISIBLE}; or {_ON_CPU}")


@check(quick=True)
def number_of_gpus(context: CheckContext) -> Iterator[Finding]:
    """Check that there is a visible GPU for each rank on this host."""
    needed = sum(map(context.ranks, context.on_accelerators))
    if (probed := _probe_other_vendor(context)) and 0 < probed["gpus"] < needed:
        yield error(
            f"{needed} ranks here need a GPU each, and torch finds {probed['gpus']}",
            "make more GPUs visible, or give the cluster fewer processes or slots in the topology",
        )
    if not needed or not _torch_build().get("cuda"):
        return
    gpus = context.gpus()
    if not gpus.has_nvidia_smi or gpus.error or gpus.uses_mig or len(gpus.visible) >= needed:
        return
    requirement = f"{needed} ranks here need a GPU each"
    if len(gpus.devices) >= needed:
        yield error(
            f"{requirement}, but {VISIBLE} shows {len(gpus.visible)} of this host's {len(gpus.devices)} GPUs",
            f"run `unset {VISIBLE}`, or list {needed} GPUs in that variable",
        )
    else:
        yield error(
            f"{requirement}, and this host has {len(gpus.devices)}",
            f"give the cluster fewer processes or slots in the topology; or {_ON_CPU}",
        )


@check()
def kind_of_gpus(context: CheckContext) -> Iterator[Finding]:
    """Check that the GPU model matches the topology's `accelerator`, on which the planner relies."""
    for cluster in context.on_accelerators:
        for name in dict.fromkeys(gpu.name for gpu in _assigned_gpus(context)):
            if not _name_matches(name, cluster.accelerator):
                yield warning(
                    f"the topology lists {cluster.accelerator} for cluster {cluster.name}, but this host has {name}",
                    "correct `accelerator` in the topology: plans and memory estimates depend on it",
                )


@check()
def bf16(context: CheckContext) -> Iterator[Finding]:
    """Check that the GPUs support bf16 if the recipe uses it."""
    from moe_fragment.planning.catalogue import accelerators

    lacking = [name for name, row in accelerators().items() if "bf16" in row.lacks]
    probed = context.probe("torch")
    config = context.config
    if config is None or not config.engine_settings:  # A script may choose its own precision.
        return
    for cluster in context.on_accelerators:
        if not is_bf16(config.deepspeed_config(cluster.name)):
            continue
        names = [
            gpu.name
            for gpu in _assigned_gpus(context)
            if any(_name_matches(gpu.name, name) for name in lacking)
        ]
        if names or (probed is not None and probed["gpus"] and not probed["bf16"]):
            yield warning(
                f"{names[0] if names else 'the GPU here'} has no bf16 arithmetic, which the recipe asks for: cluster "
                f"{cluster.name} would be many times slower",
                "leave the cluster out, or train in fp32, such as with deepspeed=zero1-fp32",
            )


@check()
def memory_of_gpus(context: CheckContext) -> Iterator[Finding]:
    """Check that the model fits in the GPU memory that other processes leave free."""
    gpus = _assigned_gpus(context)
    for cluster in context.on_accelerators:
        needs = (context.probe("model") or {}).get("needs", {}).get(cluster.name)
        assigned, gpus = gpus[: context.ranks(cluster)], gpus[context.ranks(cluster) :]
        for gpu in assigned:
            free = gpu.memory_bytes - gpu.used_bytes
            occupied = gpu.used_bytes > _OCCUPIED_FRACTION * gpu.memory_bytes
            capacity = f"GPU {gpu.index} has {format_size(gpu.memory_bytes)}"
            if occupied:
                capacity += f", {format_size(gpu.used_bytes)} of which other processes hold"
            if needs and free < needs["states"]:
                yield error(
                    f"{capacity}, and weights and optimizer take {format_size(needs['states'])} on each rank of "
                    f"cluster {cluster.name}",
                    "end the other processes (nvidia-smi lists them)"
                    if occupied and gpu.memory_bytes > needs["states"]
                    else "use a higher ZeRO stage or more ranks; `moe-fragment plan` finds what fits",
                )
            elif needs and free < needs["accelerator"]:
                yield warning(
                    f"{capacity}, and cluster {cluster.name} is predicted to need {format_size(needs['accelerator'])}",
                    "raise train.gradient_accumulation_steps, or set model.activation_checkpointing",
                )
            elif occupied:
                yield warning(
                    f"{capacity}", "stop those processes if they are not needed; nvidia-smi lists them"
                )


def _probe_other_vendor(context: CheckContext) -> Mapping[str, Any] | None:
    """Return what torch reports about the GPUs if the run needs AMD or Intel GPUs, which nvidia-smi cannot list."""
    is_other_vendor = _torch_build().get("hip") or _torch_build().get("xpu")
    return context.probe("torch") if is_other_vendor and context.on_accelerators else None


def _assigned_gpus(context: CheckContext) -> tuple[Gpu, ...]:
    """Return the GPUs that this host's ranks will use, or an empty tuple if that is unknown."""
    if not context.on_accelerators or context.gpus().uses_mig:
        return ()
    return context.gpus().visible[: sum(map(context.ranks, context.on_accelerators))]


def _name_matches(name: str, accelerator: str) -> bool:
    """Return whether a driver's GPU name (`NVIDIA H100 80GB HBM3`) matches a topology's accelerator (`h100`)."""
    model = next(
        (word for word in re.split(r"[^a-z0-9]+", accelerator.lower()) if re.search(r"\d", word)), ""
    )
    return model in re.sub(r"[^a-z0-9]", "", name.lower())


@functools.cache
def _torch_build() -> Mapping[str, str]:
    """Parse the build information in `torch/version.py`, which avoids the seconds that importing torch takes."""
    spec = find_spec("torch")
    try:
        tree = (
            ast.parse(Path(spec.origin or "").with_name("version.py").read_text(encoding="utf-8"))
            if spec
            else None
        )
    except OSError, SyntaxError:
        tree = None
    constants = {}
    for line in tree.body if tree else ():
        if isinstance(line, ast.AnnAssign | ast.Assign) and isinstance(line.value, ast.Constant):
            target = line.target if isinstance(line, ast.AnnAssign) else line.targets[0]
            if isinstance(target, ast.Name) and isinstance(line.value.value, str):
                constants[target.id] = line.value.value
    return constants
