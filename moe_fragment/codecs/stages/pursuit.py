"""`pursuit`: sparse sign quantization by matching pursuit, at any bit rate, including below one bit per value.

An atom approximates one block. It holds the position and sign of the largest value in each group of the block, and
one shared magnitude. Each further atom approximates the remaining residual. A payload has a fixed number of atoms:
those that reduce the squared error most, weighted by the block's gradient norm if available. The weighting matters
because Adam and Muon update all weights by similar amounts, however little they affect the loss. With the weighting,
the update of a rare token's embedding accumulates in the error-feedback residual, while a norm layer gets several atoms
in every payload.

Payload: the largest magnitude in fp32; each block's atom count in unary; the atoms' magnitudes, in factors of sqrt(2)
below the largest; their positions and signs. The first atoms of all blocks precede the second atoms.

Legend: B blocks, G groups per block, W values per group, D maximum atoms per block, S atoms per payload.
"""

from __future__ import annotations

import torch

from moe_fragment.codecs.bits import pack, unpack
from moe_fragment.codecs.blocks import inverse, read_floats, write_floats
from moe_fragment.codecs.scratch import Scratch
from moe_fragment.codecs.stage import ValueFormat, stage
from moe_fragment.settings.codec_stages import SCALE_BYTES, PursuitOptions, block_count, packed_bytes

_TOP = 2**PursuitOptions.level_bits - 1
_LEVELS = (0.0, *(2 ** ((level - _TOP) / 2) for level in range(1, _TOP + 1)))
_LARGEST = torch.finfo(torch.float32).max
_MIN_WEIGHT = 1e-3
"""The floor on a block's importance in the weighted error, relative to the mean over blocks.
It is positive because weight decay also updates parameters with zero gradient, and those updates must be sent.
"""


@stage("pursuit")
class Pursuit(ValueFormat, PursuitOptions):
    """Matching-pursuit quantizer that gives more bits to the blocks with more gradient-weighted error."""

    def encode(self, values: torch.Tensor, out: torch.Tensor, scratch: Scratch, seed: int) -> None:
        """Encode `values` to minimize the unweighted squared error."""
        self.encode_weighted(None, values, out, scratch, seed)

    def encode_weighted(
        self,
        gradient: torch.Tensor | None,
        values: torch.Tensor,
        out: torch.Tensor,
        scratch: Scratch,
        seed: int,
    ) -> None:
        """Approximate each block by a sum of sparse sign vectors (atoms), found greedily by matching pursuit.

        The payload keeps the atoms that most reduce the squared error, weighted by each block's `gradient` norm.
        """
        size = len(values)
        if not size:
            return
        weight_B = 1.0 if gradient is None else self._weights(gradient, scratch)
        residual_BGW, largest = self._blocks(values, scratch)
        atoms = [_extract_atom(residual_BGW, scratch) for _ in range(self.depth)]
        gain_DB, level_DB, code_DBG = (torch.stack(parts) for parts in zip(*atoms, strict=True))
        # An atom depends on the earlier atoms of its block, so it must not rank above them.
        best_S = (
            (gain_DB.cummin(0).values * weight_B).flatten().topk(self.atom_count(size), sorted=False).indices
        )
        count_B = torch.bincount(best_S % len(residual_BGW), minlength=len(residual_BGW))
        kept_DB = torch.arange(self.depth, device=values.device)[:, None] < count_B
        tally = torch.ones(len(count_B) + len(best_S), dtype=torch.uint8, device=values.device)
        tally[(count_B + 1).cumsum(0) - 1] = 0
        write_floats(largest.view(1), out[:SCALE_BYTES])
        for codes, (_, bits, packed) in zip(
            (tally, level_DB[kept_DB], code_DBG[kept_DB].flatten()), self._parts(out, size), strict=True
        ):
            pack(codes, bits, packed)

    def decode(self, payload: torch.Tensor, out: torch.Tensor, scratch: Scratch) -> None:
        """Sum the payload's sparse sign vectors in a fixed order, so that all receivers get bit-identical results."""
        size, blocks = len(out), block_count(len(out), self.block)
        if not size:
            return
        largest = read_floats(payload[:SCALE_BYTES], "scales")
        sections = []
        for count, bits, packed in self._parts(payload, size):
            sections.append(payload.new_empty(count))
            unpack(packed, bits, sections[-1], scratch)
        tally, level_S, code_SG = sections[0], sections[1], sections[2].view(-1, self.block // self.group)
        ends_B = (tally == 0).nonzero().flatten()
        count_B = ends_B.diff(prepend=ends_B.new_tensor([-1])) - 1
        if len(ends_B) != blocks or tally[-1] or count_B.max() > self.depth:
            raise ValueError(
                "corrupt payload: the header that gives the number of encoded vectors in each block is invalid; "
                f"expected {blocks} blocks, {len(level_S)} vectors in total and at most {self.depth} vectors per "
                "block"
            )
        value_SG = out.new_tensor(_LEVELS)[level_S.long(), None] * (2.0 * (code_SG & 1) - 1)
        index_SG = (code_SG >> 1) + torch.arange(0, self.block, self.group, device=out.device)
        total = scratch.get("left", blocks * self.block, torch.float32, out.device).zero_()
        first = 0
        for depth in range(int(count_B.max())):
            starts = (count_B > depth).nonzero() * self.block
            span = slice(first, first + len(starts))
            total.index_add_(0, (starts + index_SG[span]).flatten(), value_SG[span].flatten())
            first = span.stop
        torch.mul(total[:size], largest, out=out).clamp_(-_LARGEST, _LARGEST)

    def _blocks(self, vector: torch.Tensor, scratch: Scratch) -> tuple[torch.Tensor, torch.Tensor]:
        """Divide `vector` by its largest magnitude, and return the result and that magnitude.

        The result is zero-padded and split into blocks, and each block into groups: [blocks, groups, values per group].
        """
        blocks = block_count(len(vector), self.block)
        padded = scratch.get("left", blocks * self.block, torch.float32, vector.device)
        largest = torch.stack(vector.aminmax()).abs().max()
        torch.mul(vector, inverse(largest), out=padded[: len(vector)])
        padded[len(vector) :] = 0
        return padded.view(blocks, -1, self.group), largest

    def _weights(self, gradient: torch.Tensor, scratch: Scratch) -> torch.Tensor:
        """Return each block's error weight [B]: its gradient norm relative to the mean over blocks."""
        norm_B = self._blocks(gradient, scratch)[0].flatten(1).norm(dim=1).nan_to_num_(0.0, 0.0)
        return norm_B * inverse(norm_B.mean()) + _MIN_WEIGHT

    def _parts(self, payload: torch.Tensor, size: int) -> list[tuple[int, int, torch.Tensor]]:
        """Split the payload into sections of (number of codes, bits per code, packed bytes)."""
        sections = self.sections(size)
        parts = payload[SCALE_BYTES:].split([packed_bytes(*section) for section in sections])
        return [(*section, part) for section, part in zip(sections, parts, strict=True)]


def _extract_atom(
    residual_BGW: torch.Tensor, scratch: Scratch
) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """Run one matching-pursuit step: subtract the best sparse sign vector (atom) from each block in place.

    Return each atom's error reduction [B], magnitude code [B], and position-and-sign codes [B, G].
    """
    work_BGW = scratch.get("magnitude", residual_BGW.numel(), torch.float32, residual_BGW.device).view_as(
        residual_BGW
    )
    peak_BG1, index_BG1 = torch.abs(residual_BGW, out=work_BGW).max(2, keepdim=True)
    mean_B, levels = peak_BG1.mean((1, 2)), residual_BGW.new_tensor(_LEVELS)
    level_B = torch.bucketize(mean_B, (levels[1:] + levels[:-1]) / 2)
    size_B = levels[level_B]
    plus_BG1 = residual_BGW.gather(2, index_BG1) >= 0
    residual_BGW.scatter_add_(
        2, index_BG1, torch.where(plus_BG1, -size_B[:, None, None], size_B[:, None, None])
    )
    return size_B * (2 * mean_B - size_B), level_B.byte(), (2 * index_BG1 + plus_BG1).byte().squeeze(2)
