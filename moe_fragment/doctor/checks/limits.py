"""Check that ranks have enough host memory, shared memory and file descriptors."""

from __future__ import annotations

import contextlib
import resource
import shutil
from collections.abc import Iterator
from pathlib import Path

import psutil

from moe_fragment.doctor.context import CheckContext
from moe_fragment.doctor.finding import Finding, error, warning
from moe_fragment.doctor.registry import check
from moe_fragment.units import format_size

SHARED = Path("/dev/shm")
_SHARED_BYTES = 2**30
"""Shared memory that NCCL may need between the GPUs of a host. Containers default to 64 MB."""
_LIMITS = ("/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes")
"""The files that hold a container's memory limit under cgroup v2 and v1."""
_FILES, _FILES_PER_PEER = 64, 16
"""A rank needs `_FILES` file descriptors plus up to `_FILES_PER_PEER` per peer, because each process group opens its
own connections."""


@check()
def host_memory(context: CheckContext) -> Iterator[Finding]:
    """Check that the host has enough RAM to build the model, and to train it on a CPU cluster."""
    needed, minimum, ranks = 0.0, 0.0, 0
    for cluster in context.clusters:
        needs = (context.probe("model") or {}).get("needs", {}).get(cluster.name)
        if needs is not None:
            ranks += context.ranks(cluster)
            needed += context.ranks(cluster) * needs["host"]
            minimum += context.ranks(cluster) * needs["least"]
    memory = psutil.virtual_memory()
    total = min([memory.total, *_cgroup_memory_limits()])
    if minimum > total:
        yield error(
            f"this host has {format_size(total)} of memory, and {ranks} ranks take {format_size(minimum)} "
            f"for the model alone",
            "run fewer ranks on a host, or use one with more memory",
        )
    elif needed > min(total, memory.available):
        yield warning(
            f"this host has {format_size(min(total, memory.available))} of memory free, and {ranks} ranks are expected "
            f"to need {format_size(needed)}",
            "stop other processes, run fewer ranks, or raise train.gradient_accumulation_steps",
        )


@check(quick=True)
def shared_memory(context: CheckContext) -> Iterator[Finding]:
    """Check that /dev/shm is large enough for NCCL if this host uses several GPUs."""
    if sum(map(context.ranks, context.on_accelerators)) < 2:
        return
    try:
        free = shutil.disk_usage(SHARED).free
    except OSError as failure:
        yield warning(
            f"{SHARED} cannot be used ({failure.strerror}), and NCCL needs it", f"mount a tmpfs at {SHARED}"
        )
        return
    if free < _SHARED_BYTES:
        yield warning(
            f"{SHARED} has {format_size(free)} free, and NCCL may need {format_size(_SHARED_BYTES)} between GPUs of "
            f"a host",
            "start the container with --shm-size=1g, or remount it: mount -o remount,size=1g /dev/shm",
        )


@check(quick=True)
def open_files(context: CheckContext) -> Iterator[Finding]:
    """Check that the open-file limit allows all connections of a rank."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    others = len(context.topology.clusters) if context.topology else 0
    peers = max((cluster.size for cluster in context.clusters), default=0) + others
    needed = _FILES + _FILES_PER_PEER * peers
    if soft != resource.RLIM_INFINITY and soft < needed:
        first = (
            ""
            if hard == resource.RLIM_INFINITY or hard >= needed
            else "raise the hard limit in limits.conf, then run: "
        )
        yield (error if soft < _FILES + peers else warning)(
            f"the open-file limit on this host is {soft}, but a rank may need {needed}",
            f"{first}ulimit -n {max(needed, 4096)}",
        )


def _cgroup_memory_limits() -> list[int]:
    """Return the memory limits of this container in bytes, if it has any."""
    limits = []
    for path in _LIMITS:
        with contextlib.suppress(OSError, ValueError):
            limits.append(int(Path(path).read_text()))
    return limits
