"""`threshold`: every value whose magnitude reaches a bound, so how many travel depends on the data.

On the wire: an index inside its block for each value, then how many values each block has.
"""

from __future__ import annotations

import torch

from moe_fragment.codecs.bits import code_dtype, pack, unpack
from moe_fragment.codecs.blocks import absmax, by_block, inverse
from moe_fragment.codecs.scratch import Scratch
from moe_fragment.codecs.sparse_indices import checked
from moe_fragment.codecs.stage import Sparsifier, stage
from moe_fragment.settings.codec_stages import ThresholdOptions, block_count, packed_bytes

_SMALLEST = torch.finfo(torch.float32).tiny
"""Least bound, so that zeros never travel."""


@stage("threshold")
class Threshold(Sparsifier, ThresholdOptions):
    """Whatever the bound, zeros do not travel."""

    def select(self, vector: torch.Tensor, scratch: Scratch) -> tuple[torch.Tensor, torch.Tensor]:
        """Coordinates, then indices and counts as they travel."""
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
        coordinates = chosen.nonzero().view(-1)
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
        """Counts from as many bytes as `size` implies, indices from as many as the counts do."""
        device, blocks = payload.device, block_count(size, self.block)
        counts_bytes = packed_bytes(blocks, self.count_width)
        if len(payload) < counts_bytes:
            raise ValueError(
                f"corrupt payload: expected {counts_bytes} bytes of counts, got {len(payload)} in all"
            )
        counts = torch.empty(blocks, dtype=code_dtype(self.count_width), device=device)
        unpack(payload[len(payload) - counts_bytes :], self.count_width, counts, scratch)
        block_of = torch.repeat_interleave(torch.arange(blocks, device=device), counts.to(torch.int64))
        taken = counts_bytes + packed_bytes(len(block_of), self.index_width)
        if len(payload) < taken:
            raise ValueError(
                f"corrupt payload: it counts {len(block_of)} values, more than its {len(payload)} bytes can place"
            )
        inside = torch.empty(len(block_of), dtype=code_dtype(self.index_width), device=device)
        unpack(payload[len(payload) - taken : len(payload) - counts_bytes], self.index_width, inside, scratch)
        return checked(inside, block_of, self.block, size), taken

    def _bound(self, magnitude_BW: torch.Tensor, work_BW: torch.Tensor) -> torch.Tensor | float:
        if self.rms is None:
            assert self.absolute is not None
            return self.absolute
        largest_B1 = absmax(magnitude_BW)  # in units of it, no square overflows
        torch.mul(magnitude_BW, inverse(largest_B1), out=work_BW)
        return (
            work_BW.square_()
            .mean(1, keepdim=True)
            .sqrt_()
            .mul_(self.rms)
            .mul_(largest_B1)
            .clamp_(min=_SMALLEST)
        )
