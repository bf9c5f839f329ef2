"""The `threshold` codec stage, which keeps the values whose magnitude reaches a threshold.

The payload size therefore depends on the data. To encode positions, the input is divided into blocks. The payload
stores each kept value's offset within its block, and then the number of values kept in each block.
"""

from __future__ import annotations

import torch

from moe_fragment.codecs.bits import code_dtype, pack, unpack
from moe_fragment.codecs.blocks import absmax, by_block, inverse
from moe_fragment.codecs.chunks import chunk_size
from moe_fragment.codecs.scratch import Scratch
from moe_fragment.codecs.sparse_indices import global_indices
from moe_fragment.codecs.stage import Sparsifier, stage
from moe_fragment.wire_formats.codec_stages import ThresholdOptions, block_count, packed_bytes

_SMALLEST = torch.finfo(torch.float32).tiny
"""The minimum threshold, which ensures that zeros are never sent."""


@stage("threshold")
class Threshold(Sparsifier, ThresholdOptions):
    """A sparsifier that keeps the values whose magnitude reaches a threshold.

    The threshold is either a constant or a multiple of the root mean square of each block of values. Zeros are always
    dropped.
    """

    def select(self, vector: torch.Tensor, scratch: Scratch) -> tuple[torch.Tensor, torch.Tensor]:
        device, step = vector.device, chunk_size(len(vector), vector.device, self.block)
        parts = [
            self._select_chunk(chunk, index * step, scratch) for index, chunk in enumerate(vector.split(step))
        ]
        coordinates, counts = (torch.cat(column) for column in zip(*parts, strict=True))
        indices_bytes = packed_bytes(len(coordinates), self.index_width)
        packed = torch.empty(
            indices_bytes + packed_bytes(len(counts), self.count_width), dtype=torch.uint8, device=device
        )
        for codes, width, out in (
            (coordinates % self.block, self.index_width, packed[:indices_bytes]),
            (counts.view(-1), self.count_width, packed[indices_bytes:]),
        ):
            pack(codes.to(code_dtype(width)), width, out)
        return coordinates, packed

    def locate(self, payload: torch.Tensor, size: int, scratch: Scratch) -> tuple[torch.Tensor, int]:
        device, blocks = payload.device, block_count(size, self.block)
        counts_bytes = packed_bytes(blocks, self.count_width)
        if len(payload) < counts_bytes:
            raise ValueError(
                f"corrupt payload: the per-block counts need {counts_bytes} bytes, but the payload has {len(payload)}"
            )
        counts = torch.empty(blocks, dtype=code_dtype(self.count_width), device=device)
        unpack(payload[len(payload) - counts_bytes :], self.count_width, counts, scratch)
        block_of = torch.repeat_interleave(torch.arange(blocks, device=device), counts.to(torch.int64))
        used = counts_bytes + packed_bytes(len(block_of), self.index_width)
        if len(payload) < used:
            raise ValueError(
                f"corrupt payload: {len(payload)} bytes are too few for the indices of its {len(block_of)} values"
            )
        offsets = torch.empty(len(block_of), dtype=code_dtype(self.index_width), device=device)
        unpack(payload[len(payload) - used : len(payload) - counts_bytes], self.index_width, offsets, scratch)
        return global_indices(offsets, block_of, self.block, size), used

    def _select_chunk(
        self, vector: torch.Tensor, start: int, scratch: Scratch
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the indices of the values to send, counted from `start`, and their number in each block."""
        size, device = len(vector), vector.device
        magnitude = scratch.get("magnitude", size, torch.float32, device)
        work = scratch.get("square", size, torch.float32, device)
        chosen = scratch.get("chosen", size, torch.bool, device)
        counts = torch.zeros(block_count(size, self.block), 1, dtype=torch.int32, device=device)
        for count_B1, vector_BW, magnitude_BW, work_BW, chosen_BW in by_block(
            self.block, counts, vector, magnitude, work, chosen
        ):
            torch.abs(vector_BW, out=magnitude_BW)
            torch.ge(magnitude_BW, self._bound(magnitude_BW, work_BW), out=chosen_BW)
            torch.sum(chosen_BW, 1, keepdim=True, dtype=torch.int32, out=count_B1)
        return chosen.nonzero().view(-1).add_(start), counts

    def _bound(self, magnitude_BW: torch.Tensor, work_BW: torch.Tensor) -> torch.Tensor | float:
        if self.rms is None:
            assert self.absolute is not None
            return self.absolute
        largest_B1 = absmax(magnitude_BW)  # normalize so that squares cannot overflow
        torch.mul(magnitude_BW, inverse(largest_B1), out=work_BW)
        rms_B1 = work_BW.square_().mean(1, keepdim=True).sqrt_()
        return rms_B1.mul_(self.rms).mul_(largest_B1).clamp_(min=_SMALLEST)
