"""Joins the ranks' encoded chunks into one payload per rail, and splits received payloads among the ranks.

A rail's payload must not depend on how a cluster shards its parameters. Most codecs write a few arrays, such as scales,
codes and indices, with a fixed number of bytes per block. Their chunks are spliced array by array, which gives the same
bytes as encoding the rail's whole slice.

Other codecs, such as `pursuit`, encode fixed segments of the slice independently, and their payloads are concatenated.
If the segments' sizes depend on the data, a header gives the size of each but the last, as int64.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import accumulate

import torch

from moe_fragment.codecs import Codec
from moe_fragment.codecs.block_format import BlockFormat
from moe_fragment.codecs.stages.floats import Bf16, Fp16, Fp32
from moe_fragment.codecs.stages.topk import TopK
from moe_fragment.fabric.intra_cluster import ClusterGroup
from moe_fragment.sync.canonical import FlatRun
from moe_fragment.sync.sharded.device import HostBuffers
from moe_fragment.sync.sharded.redistribution import Layouts, Redistribution
from moe_fragment.sync.sharded.vector import ShardedVector
from moe_fragment.wire_formats.codec_stages import block_count, packed_bytes

SEGMENT_ELEMENTS = 1 << 24
"""The size of an independently encoded segment. It is part of the wire format.

It is large because `pursuit` can move bits to the blocks that need them only within a segment.
"""


def splice_block(codec: Codec) -> int | None:
    """Return the number of elements at whose multiples the codec's payloads can be cut, or None if there is none."""
    values, sparsifier = codec.values, codec.sparsifier
    if not type(values).__module__.startswith("moe_fragment."):  # a custom format may have any layout
        return None
    if isinstance(values, Fp32 | Bf16 | Fp16):
        block = 8  # eight codes or indices of any width fill whole bytes
    elif isinstance(values, BlockFormat) and (
        values.block or not (codec.sparse or values.needs_whole_blocks)
    ):
        block = math.lcm(values.block or 1, 8)
    else:
        return None
    if type(sparsifier) is TopK:
        block = math.lcm(block, sparsifier.k) // sparsifier.k * sparsifier.block
    elif sparsifier is not None:
        return None
    return block if block <= SEGMENT_ELEMENTS else None


def has_one_scale(codec: Codec) -> bool:
    """Return whether all values on a rail share one quantization scale, on which the ranks must agree first."""
    return (
        isinstance(codec.values, BlockFormat) and not codec.values.block and splice_block(codec) is not None
    )


def array_bytes(codec: Codec, size: int) -> tuple[int, int, int]:
    """Return the bytes of (scales or codebooks, codes, indices) in the payload of `size` elements."""
    kept, indices = size, 0
    if isinstance(codec.sparsifier, TopK):
        kept, indices = codec.sparsifier.kept(size), codec.sparsifier.index_bytes(size)
    codes = packed_bytes(kept, codec.value_bits)
    return codec.values.payload_bytes(kept) - codes, codes, indices


class _Plan:
    """Maps the bytes of the chunks' payloads to those of the rails' payloads.

    `sent` and `received` locate each rank's bytes in the concatenation of all rails' payloads.
    """

    def __init__(
        self, vector: ShardedVector, rail_bytes: list[int], sent: Layouts, received: Layouts
    ) -> None:
        ends, rank = accumulate(rail_bytes), vector.fabric.local_rank
        gateways = vector.rails.on_gateways(
            [(end - size, end) for end, size in zip(ends, rail_bytes, strict=True)]
        )
        self.rail_bytes = sum(run.size for run in gateways[rank])
        self.chunk_bytes = [0] * len(vector.chunks)
        for run in received[rank]:
            self.chunk_bytes[run.flat] += run.size
        self.join = Redistribution(sent, gateways, rank, torch.uint8)
        self.split = Redistribution(gateways, received, rank, torch.uint8)


def _spliced_plan(vector: ShardedVector, codec: Codec) -> _Plan:
    intervals, one_scale = vector.rails.intervals, has_one_scale(codec)
    arrays = [array_bytes(codec, high - low) for low, high in intervals]
    starts = [0, *accumulate(size for sizes in arrays for size in sizes)]
    sent: list[list[FlatRun]] = [[] for _ in vector.layouts]
    received: list[list[FlatRun]] = [[] for _ in vector.layouts]
    for rank, chunks in enumerate(vector.chunks_by_rank):
        for chunk in chunks:
            low, position = intervals[chunk.rail][0], 0
            if one_scale and chunk.runs[0].start > low:  # the rail's first chunk sends the scale
                position = arrays[chunk.rail][0]
                received[rank].append(FlatRun(starts[3 * chunk.rail], position, chunk.index, 0))
            bounds = [
                (array_bytes(codec, run.start - low), array_bytes(codec, run.start + run.size - low))
                for run in chunk.runs
            ]
            for array in range(3):
                for before, after in bounds:
                    start, size = starts[3 * chunk.rail + array] + before[array], after[array] - before[array]
                    sent[rank].append(FlatRun(start, size, chunk.index, position))
                    position += size
        received[rank] += sent[rank]
    return _Plan(vector, [*map(sum, arrays)], sent, received)


class PayloadRouter:
    """Moves compressed data between the ranks that encode or decode it and the gateways that transfer it.

    Both methods are collective over `group`, which holds all ranks of the cluster. Payloads are uint8 CPU tensors.
    """

    def __init__(self, vector: ShardedVector, codec: Codec, buffers: HostBuffers) -> None:
        self._vector = vector
        self._buffers = buffers
        fabric = vector.fabric
        intervals = vector.rails.intervals
        firsts = [0, *accumulate(block_count(high - low, SEGMENT_ELEMENTS) for low, high in intervals)]
        self._rails = [slice(*firsts[rail : rail + 2]) for rail in range(len(intervals))]
        """The numbers of each rail's segments."""
        self._own = self._rails[fabric.lane.layout.rail] if fabric.is_gateway else slice(0, 0)
        self._segments = [
            [
                firsts[chunk.rail] + (chunk.runs[0].start - intervals[chunk.rail][0]) // SEGMENT_ELEMENTS
                for chunk in chunks
            ]
            for chunks in vector.chunks_by_rank
        ]
        """The segment number of each chunk, by rank."""
        self._plan: _Plan | None = None
        """The plan for all payloads, unless their sizes depend on the data."""
        if splice_block(codec) is not None:
            self._plan = _spliced_plan(vector, codec)
        elif codec.payload_bytes(1) is not None:
            self._plan = self._segment_plan(
                [
                    codec.payload_bytes(min(SEGMENT_ELEMENTS, high - start)) or 0
                    for low, high in intervals
                    for start in range(low, high, SEGMENT_ELEMENTS)
                ]
            )

    def join(self, group: ClusterGroup, payloads: Sequence[torch.Tensor]) -> torch.Tensor:
        """Take the payload of each of this rank's chunks, and return that of its rail. Only gateways get any bytes."""
        plan = self._plan
        header = torch.empty(0, dtype=torch.uint8)
        if plan is None:
            sizes = torch.zeros(self._rails[-1].stop, dtype=torch.int64)
            for segment, payload in zip(self._segments[group.local_rank], payloads, strict=True):
                sizes[segment] = len(payload)
            plan = self._segment_plan(group.cluster_sum(sizes).tolist())
            header = sizes[self._own][:-1].view(torch.uint8)
        joined = self._buffers.get("joined", len(header) + plan.rail_bytes)
        joined[: len(header)] = header
        plan.join.copy(group, payloads, [joined[len(header) :]])
        return joined

    def split(self, group: ClusterGroup, joined: torch.Tensor, slot: int = 0) -> list[torch.Tensor]:
        """Undo another cluster's `join`: take the payload of this gateway's rail, and return one payload per chunk.

        Results that are in use at the same time need different values of `slot`.

        Raises:
            ValueError: the payload of some rail has the wrong size. All ranks raise this together.
        """
        plan = self._plan
        if plan is None:
            sizes = torch.zeros(self._rails[-1].stop, dtype=torch.int64)
            own = sizes[self._own].fill_(-1)
            header = own[:-1].view(torch.uint8)
            if len(own) and len(joined) >= len(header):
                header.copy_(joined[: len(header)])
                joined = joined[len(header) :]
                own[-1] = max(-1, len(joined) - sum(map(abs, own[:-1].tolist())))
            if (group.cluster_sum(sizes) < 0).any():
                raise ValueError("corrupt payload: its size does not match its header")
            plan = self._segment_plan(sizes.tolist())
        if not group.cluster_min(int(len(joined) == plan.rail_bytes)):
            raise ValueError(
                "corrupt payload: its size does not match the codec and the number of parameters"
            )
        payloads = [*self._buffers.get(f"split {slot}", sum(plan.chunk_bytes)).split(plan.chunk_bytes)]
        plan.split.copy(group, [joined], payloads)
        return payloads

    def _segment_plan(self, sizes: list[int]) -> _Plan:
        """Return the plan for independently encoded segments whose payloads have these `sizes`, in bytes."""
        starts = [0, *accumulate(sizes)]
        layouts = [
            [FlatRun(starts[segment], sizes[segment], chunk, 0) for chunk, segment in enumerate(segments)]
            for segments in self._segments
        ]
        return _Plan(self._vector, [sum(sizes[rail]) for rail in self._rails], layouts, layouts)
