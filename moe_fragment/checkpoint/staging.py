"""Host buffers that hold a snapshot of a rank's state while it is written to disk.

The buffers are kept between saves, because allocating and pinning memory takes longer than the copy itself.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import resource
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import psutil
import torch

from moe_fragment.checkpoint.rank_file import ChunkedTensor
from moe_fragment.units import format_size

_BUFFER_BYTES = 2**28
"""The largest buffer. torch rounds pinned allocations up to a power of two, so a single one could waste half."""
_CGROUP_FILES = {
    "": ("memory.max", "memory.current", ""),
    "memory": ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_"),
}
"""For cgroup v2 and v1: the files with the memory limit and usage, and the prefix of the keys in `memory.stat`."""


class StagingBuffers:
    """Reusable host memory for one snapshot. It is pinned if the state is on an accelerator."""

    def __init__(self) -> None:
        self._buffers: list[torch.Tensor] = []
        self._is_pinned = False

    def snapshot(self, tensors: Mapping[str, torch.Tensor]) -> dict[str, ChunkedTensor]:
        """Return copies of `tensors`, which stay valid until the next call.

        Raises:
            MemoryError: the snapshots of this host's ranks would take more than half of its spare memory.
        """
        devices = {tensor.device for tensor in tensors.values() if not tensor.is_cpu}
        self._is_pinned |= bool(devices)
        sources = {key: ChunkedTensor.of(tensor) for key, tensor in tensors.items()}
        targets = self._reserve([chunk.numel() for source in sources.values() for chunk in source.chunks])
        copies = {}
        for key, source in sources.items():
            chunks = [next(targets).copy_(chunk, non_blocking=True) for chunk in source.chunks]
            copies[key] = ChunkedTensor(source.shape, source.dtype, chunks)
        for device in devices:
            torch.accelerator.current_stream(device).synchronize()
        return copies

    def release(self) -> None:
        """Free the buffers."""
        self._buffers.clear()
        if self._is_pinned:
            _empty_host_cache()

    def _reserve(self, sizes: Sequence[int]) -> Iterator[torch.Tensor]:
        """Yield a separate range of memory for each size, and add buffers as needed."""
        remaining, index, used, floor = sum(sizes), 0, 0, None
        for size in sizes:
            while index < len(self._buffers) and used + size > self._buffers[index].numel():
                index, used = index + 1, 0
            if index == len(self._buffers):
                ranks = int(os.environ.get("LOCAL_SIZE", 1))
                spare = spare_memory_bytes(ranks)
                # Checked again for every buffer, because another cluster may share this host.
                if floor is None:
                    floor, spare = spare // 2, spare - ranks * remaining
                if spare < floor:
                    raise MemoryError(
                        f"a snapshot needs {format_size(ranks * sum(sizes))} of host memory, but only "
                        f"{format_size(floor)} can be spared"
                    )
                self._buffers.append(self._allocate(min(remaining, _BUFFER_BYTES)))
            yield self._buffers[index][used : used + size]
            remaining, used = remaining - size, used + size

    def _allocate(self, size_bytes: int) -> torch.Tensor:
        try:
            if self._is_pinned:
                return torch.empty(size_bytes, dtype=torch.uint8, device="cpu", pin_memory=True)
            memory = mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE)
        except (OSError, RuntimeError) as error:
            raise MemoryError(f"host memory for a snapshot cannot be allocated ({error})") from None
        with contextlib.suppress(OSError):
            memory.madvise(mmap.MADV_DONTFORK)  # a data loader's workers would keep old snapshots alive
            if hasattr(mmap, "MADV_HUGEPAGE"):  # some of conda's Python builds lack it
                memory.madvise(mmap.MADV_HUGEPAGE)
        return torch.frombuffer(memory, dtype=torch.uint8)


def _empty_host_cache() -> None:
    """Return the pinned memory that torch has cached to the operating system."""
    if hasattr(torch.accelerator.memory, "empty_host_cache"):
        torch.accelerator.memory.empty_host_cache()
    elif torch.cuda.is_initialized():  # torch 2.11 has only this private function, and only for CUDA
        torch._C._host_emptyCache()


def spare_memory_bytes(ranks: int) -> int:
    """Return the host memory that stays free if `ranks` processes like this one all return to their peak usage."""
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
    transient = max(0, peak - psutil.Process().memory_info().rss)
    available = min([psutil.virtual_memory().available, *cgroup_free_bytes()])
    return max(0, int(available - ranks * transient))


def cgroup_free_bytes(root: Path = Path("/")) -> Iterator[int]:
    """Yield the memory left under each cgroup limit on this process, such as a container's or a Slurm job's.

    The page cache counts as free. `root` is the directory that contains `proc` and `sys`.
    """
    membership = root / "proc/self/cgroup"
    for line in membership.read_text().splitlines() if membership.exists() else ():
        _, controller, name = line.split(":", 2)
        if controller not in _CGROUP_FILES:
            continue
        (limit, usage, prefix), group = _CGROUP_FILES[controller], Path(name.lstrip("/"))
        for ancestor in (group, *group.parents):
            folder = root / "sys/fs/cgroup" / controller / ancestor
            with contextlib.suppress(OSError, ValueError, KeyError):  # no limit at this level
                free = int((folder / limit).read_text()) - int((folder / usage).read_text())
                stat = dict(row.split() for row in (folder / "memory.stat").read_text().splitlines())
                yield free + int(stat[f"{prefix}active_file"]) + int(stat[f"{prefix}inactive_file"])
