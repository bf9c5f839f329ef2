"""`topk`: keeps the k values of largest magnitude in each block, as in SparseLoCo."""

from __future__ import annotations

import torch

from moe_fragment.codecs.bits import code_dtype, pack, unpack
from moe_fragment.codecs.blocks import by_block
from moe_fragment.codecs.chunks import chunk_size, chunks
from moe_fragment.codecs.scratch import Scratch
from moe_fragment.codecs.sparse_indices import global_indices
from moe_fragment.codecs.stage import Sparsifier, stage
from moe_fragment.wire_formats.codec_stages import TopKOptions


@stage("topk")
class TopK(Sparsifier, TopKOptions):
    """Blockwise top-k sparsifier. How ties are broken depends on the device."""

    def select(self, vector: torch.Tensor, scratch: Scratch) -> tuple[torch.Tensor, torch.Tensor]:
        size, device = len(vector), vector.device
        chosen = torch.empty(self.kept(size), dtype=torch.int64, device=device)
        for span, chunk in chunks(vector, chunk_size(size, device, self.block)):
            magnitude = torch.abs(chunk, out=scratch.get("magnitude", len(chunk), torch.float32, device))
            starts = torch.arange(span.start, span.stop, self.block, device=device).view(-1, 1)
            coordinates = [
                magnitude_BW.topk(self.kept_of(magnitude_BW.shape[1]), sorted=False).indices.sort(1).values
                + starts_B1
                for starts_B1, magnitude_BW in by_block(self.block, starts, magnitude)
            ]
            chosen[self.kept(span.start) : self.kept(span.stop)] = torch.cat(
                [part.view(-1) for part in coordinates]
            )
        packed = torch.empty(self.index_bytes(size), dtype=torch.uint8, device=device)
        pack((chosen % self.block).to(code_dtype(self.index_width)), self.index_width, packed)
        return chosen, packed

    def locate(self, payload: torch.Tensor, size: int, scratch: Scratch) -> tuple[torch.Tensor, int]:
        kept, used = self.kept(size), self.index_bytes(size)
        if len(payload) < used:
            raise ValueError(
                f"corrupt payload: expected {used} bytes of indices, but the whole payload has only {len(payload)} "
                "bytes"
            )
        offsets = torch.empty(kept, dtype=code_dtype(self.index_width), device=payload.device)
        unpack(payload[len(payload) - used :], self.index_width, offsets, scratch)
        block_of = torch.arange(kept, device=payload.device) // self.k
        return global_indices(offsets, block_of, self.block, size), used
