"""Whether the system gives ranks enough: host memory, shared memory, file descriptors."""

from __future__ import annotations

import contextlib
import resource
import shutil
from collections.abc import Iterator
from pathlib import Path

import psutil

from moe_fragment.doctor.context import Subject
from moe_fragment.doctor.finding import Finding, error, warning
from moe_fragment.doctor.registry import check
from moe_fragment.units import format_size

SHARED = Path("/dev/shm")
_SHARED_BYTES = 2**30
"""Of shared memory that NCCL may want between the GPUs of a host; containers have 64 MB unless told otherwise."""
_LIMITS = ("/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes")
"""Where a container says how much memory it may use, by version of control groups."""
_FILES, _FILES_PER_PEER = 64, 16
"""Descriptors of a rank alone, and at most for each rank and cluster that it talks to: every group of ranks has
connections of its own."""


@check()
def host_memory(subject: Subject) -> Iterator[Finding]:
    """Whether the model can be built, and trained where the CPU does it."""
    needed, least, ranks = 0.0, 0.0, 0
    for cluster in subject.clusters:
        needs = (subject.told("model") or {}).get("needs", {}).get(cluster.name)
        if needs is not None:
            ranks += subject.ranks(cluster)
            needed += subject.ranks(cluster) * needs["host"]
            least += subject.ranks(cluster) * needs["least"]
    memory = psutil.virtual_memory()
    total = min([memory.total, *_allowed()])
    if least > total:
        yield error(
            f"this host has {format_size(total)} of memory, and {ranks} ranks take {format_size(least)} "
            f"for the model alone",
            "run fewer ranks on a host, or use one with more memory",
        )
    elif needed > min(total, memory.available):
        yield warning(
            f"this host has {format_size(min(total, memory.available))} of memory free, and {ranks} ranks are expected "
            f"to need {format_size(needed)}",
            "end what else runs here, run fewer ranks, or raise train.accumulation for smaller micro-batches",
        )


@check(quick=True)
def shared_memory(subject: Subject) -> Iterator[Finding]:
    """Whether GPUs of this host can meet in it."""
    if sum(map(subject.ranks, subject.on_accelerators)) < 2:
        return
    try:
        free = shutil.disk_usage(SHARED).free
    except OSError as failed:
        yield warning(
            f"{SHARED} cannot be used ({failed.strerror}), and NCCL needs it", f"mount a tmpfs at {SHARED}"
        )
        return
    if free < _SHARED_BYTES:
        yield warning(
            f"{SHARED} has {format_size(free)} free, and NCCL may need {format_size(_SHARED_BYTES)} between GPUs of "
            f"a host",
            "start the container with --shm-size=1g, or remount it: mount -o remount,size=1g /dev/shm",
        )


@check(quick=True)
def open_files(subject: Subject) -> Iterator[Finding]:
    """Whether a rank may have as many as it has connections."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    others = len(subject.topology.clusters) if subject.topology else 0
    peers = max((cluster.size for cluster in subject.clusters), default=0) + others
    needed = _FILES + _FILES_PER_PEER * peers
    if soft != resource.RLIM_INFINITY and soft < needed:
        first = (
            ""
            if hard == resource.RLIM_INFINITY or hard >= needed
            else "raise the hard limit in limits.conf, then run: "
        )
        yield (error if soft < _FILES + peers else warning)(
            f"a process may have {soft} files and connections open here, and a rank may need {needed}",
            f"{first}ulimit -n {max(needed, 4096)}",
        )


def _allowed() -> list[int]:
    """What a container may use."""
    found = []
    for path in _LIMITS:
        with contextlib.suppress(OSError, ValueError):
            found.append(int(Path(path).read_text()))
    return found
