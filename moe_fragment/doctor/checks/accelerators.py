"""Whether the clusters that run here get the accelerators that the topology gives them."""

from __future__ import annotations

import ast
import functools
import re
from collections.abc import Iterator, Mapping
from importlib.util import find_spec
from pathlib import Path

from moe_fragment.doctor.context import Subject
from moe_fragment.doctor.finding import Finding, error, warning
from moe_fragment.doctor.gpus import VISIBLE, Gpu
from moe_fragment.doctor.registry import check
from moe_fragment.settings.deepspeed import is_bf16
from moe_fragment.units import format_size

_PLUGINS = ("habana_frameworks", "torch_npu", "torch_xla", "torch_mlu", "intel_extension_for_pytorch")
"""Packages that bring accelerators to a torch that is built for none."""
_DRIVERS = {11: 450, 12: 525, 13: 580}
"""Oldest driver for each CUDA release (docs.nvidia.com/deploy/cuda-compatibility, minor version compatibility)."""
_OCCUPIED = 0.05
"""Share of a GPU's memory above which somebody else is at work there; an idle driver takes less."""
_ON_CPU = "set accelerator: cpu in the topology to train on the CPU"


@check(quick=True)
def torch_build(subject: Subject) -> Iterator[Finding]:
    """Whether torch can use any accelerator at all."""
    build = _torch_build()
    if not build or any(build.get(kind) for kind in ("cuda", "hip", "xpu")) or any(map(find_spec, _PLUGINS)):
        return
    for cluster in subject.on_accelerators:
        yield error(
            f"torch {build['__version__']} is built for CPUs only, and cluster {cluster.name} trains on "
            f"{cluster.accelerator}",
            f"install torch's build for your CUDA (pytorch.org/get-started/locally); or {_ON_CPU}",
        )


@check(quick=True)
def driver(subject: Subject) -> Iterator[Finding]:
    """Whether the driver works, and with the CUDA that torch is built with."""
    cuda = _torch_build().get("cuda")
    if not cuda or (subject.recipe is not None and not subject.on_accelerators):
        return
    gpus, told = subject.gpus(), subject.told("torch")
    if gpus.trouble:
        yield (error if subject.on_accelerators else warning)(
            f"the NVIDIA driver does not work: {gpus.trouble}",
            "restart the machine if the driver was updated since it started; else install the driver anew",
        )
        return
    oldest = _DRIVERS.get(int(cuda.partition(".")[0]), 0)
    works = told is not None and told["gpus"]
    if gpus.driver and int(gpus.driver.partition(".")[0]) < oldest and not works:
        # With NVIDIA's package for forward compatibility an older one may do, which only torch can tell.
        yield (warning if told is None or not subject.on_accelerators else error)(
            f"the NVIDIA driver {gpus.driver} is too old for torch's CUDA {cuda}, which needs {oldest} or later",
            f"install driver {oldest} or later, or torch's build for an older CUDA",
        )
    elif told is not None and subject.on_accelerators and not works:
        yield error(f"torch finds no GPU: {told['why']}", f"see to the driver and to {VISIBLE}; or {_ON_CPU}")


@check(quick=True)
def number_of_gpus(subject: Subject) -> Iterator[Finding]:
    """One for each rank here."""
    needed = sum(map(subject.ranks, subject.on_accelerators))
    if not needed or not _torch_build().get("cuda"):
        return
    gpus = subject.gpus()
    if not gpus.asked or gpus.trouble or gpus.parted or len(gpus.visible) >= needed:
        return
    what = f"{needed} ranks here need a GPU each"
    if len(gpus.devices) >= needed:
        yield error(
            f"{what}, and {VISIBLE} shows {len(gpus.visible)} of this host's {len(gpus.devices)}",
            f"run `unset {VISIBLE}`, or name {needed} of them in it",
        )
    else:
        yield error(
            f"{what}, and this host has {len(gpus.devices)}",
            f"give the cluster fewer processes or slots in the topology; or {_ON_CPU}",
        )


@check()
def kind_of_gpus(subject: Subject) -> Iterator[Finding]:
    """Whether they are what the topology says, which plans are made for."""
    for cluster in subject.on_accelerators:
        for name in dict.fromkeys(gpu.name for gpu in _used(subject)):
            if not _is_called(name, cluster.accelerator):
                yield warning(
                    f"the topology gives cluster {cluster.name} {cluster.accelerator}, and this host has {name}",
                    "correct `accelerator` in the topology: plans and memory are reckoned for it",
                )


@check()
def bf16(subject: Subject) -> Iterator[Finding]:
    """Whether they can compute in the number format of the recipe."""
    from moe_fragment.planning.catalogue import accelerators

    lacking = [name for name, row in accelerators().items() if "bf16" in row.lacks]
    told = subject.told("torch")
    for cluster in subject.on_accelerators:
        assert subject.recipe is not None
        if not is_bf16(subject.recipe.deepspeed_config(cluster.name)):
            continue
        names = [gpu.name for gpu in _used(subject) if any(_is_called(gpu.name, name) for name in lacking)]
        if names or (told is not None and told["gpus"] and not told["bf16"]):
            yield warning(
                f"{names[0] if names else 'the GPU here'} has no bf16 arithmetic, which the recipe asks for: cluster "
                f"{cluster.name} would be many times slower",
                "leave the cluster out, or train in fp32, such as with deepspeed=zero1-fp32",
            )


@check()
def memory_of_gpus(subject: Subject) -> Iterator[Finding]:
    """Whether the model fits beside what others keep there."""
    gpus = _used(subject)
    for cluster in subject.on_accelerators:
        needs = (subject.told("model") or {}).get("needs", {}).get(cluster.name)
        own, gpus = gpus[: subject.ranks(cluster)], gpus[subject.ranks(cluster) :]
        for gpu in own:
            free = gpu.memory_bytes - gpu.used_bytes
            others = gpu.used_bytes > _OCCUPIED * gpu.memory_bytes
            has = f"GPU {gpu.index} has {format_size(gpu.memory_bytes)}"
            if others:
                has += f", {format_size(gpu.used_bytes)} of which other processes hold"
            if needs and free < needs["states"]:
                yield error(
                    f"{has}, and weights and optimizer take {format_size(needs['states'])} on each rank of cluster "
                    f"{cluster.name}",
                    "end the other processes (nvidia-smi lists them)"
                    if others and gpu.memory_bytes > needs["states"]
                    else "use a higher ZeRO stage or more ranks; `moe-fragment plan` finds what fits",
                )
            elif needs and free < needs["accelerator"]:
                yield warning(
                    f"{has}, and cluster {cluster.name} is predicted to need {format_size(needs['accelerator'])}",
                    "raise train.accumulation for smaller micro-batches, or set model.activation_checkpointing",
                )
            elif others:
                yield warning(f"{has}", "end them if they are not yours to keep; nvidia-smi lists them")


def _used(subject: Subject) -> tuple[Gpu, ...]:
    """The GPUs that ranks get, as far as they are known."""
    if not subject.on_accelerators or subject.gpus().parted:
        return ()
    return subject.gpus().visible[: sum(map(subject.ranks, subject.on_accelerators))]


def _is_called(name: str, accelerator: str) -> bool:
    """Whether the driver's name of a GPU, `NVIDIA H100 80GB HBM3`, can be what a topology calls `h100`."""
    model = next(
        (word for word in re.split(r"[^a-z0-9]+", accelerator.lower()) if re.search(r"\d", word)), ""
    )
    return model in re.sub(r"[^a-z0-9]", "", name.lower())


@functools.cache
def _torch_build() -> Mapping[str, str]:
    """What torch is built for, read from a file of it: importing it takes seconds."""
    spec = find_spec("torch")
    try:
        tree = (
            ast.parse(Path(spec.origin or "").with_name("version.py").read_text(encoding="utf-8"))
            if spec
            else None
        )
    except (OSError, SyntaxError):
        tree = None
    found = {}
    for line in tree.body if tree else ():
        if isinstance(line, ast.AnnAssign | ast.Assign) and isinstance(line.value, ast.Constant):
            target = line.target if isinstance(line, ast.AnnAssign) else line.targets[0]
            if isinstance(target, ast.Name) and isinstance(line.value.value, str):
                found[target.id] = line.value.value
    return found
