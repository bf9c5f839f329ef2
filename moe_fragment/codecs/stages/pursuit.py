"""The `pursuit` codec: quantization by matching pursuit, at any bit rate, including below one bit per value.

The input is split into blocks, and each block into groups. A block is approximated by a sum of sparse vectors, called
atoms. An atom stores the position and sign of the largest value in each group, and one shared magnitude. Each further
atom approximates the error that the earlier atoms left.

A payload has room for a fixed number of atoms, and keeps those that reduce the squared error most. If gradients are
available, each block's error is weighted by its gradient norm. This matters because Adam and Muon update all parameters
by similar amounts, however little they affect the loss. For example, a norm layer then gets several atoms in every
payload, while the update of a rare token's embedding waits in the error-feedback residual.

A payload contains, in order:

1. The largest input magnitude, in fp32.
2. The number of atoms of each block, in unary.
3. The atoms' magnitudes, in factors of sqrt(2) below the largest input magnitude.
4. The atoms' positions and signs.

Atoms are stored in rounds: the first atom of every block, then the second, and so on.

Shape symbols in this module: B blocks, G groups per block, W values per group, D maximum atoms per block, S atoms per
payload.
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
    """A quantizer that approximates each block of values by a sum of sparse vectors (matching pursuit).

    The payload size is fixed. Blocks with larger errors and larger gradients get more of the bits.
    """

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
        """Encode `values` into `out`, spending more bits where `gradient` is large.

        `values` is split into blocks. Matching pursuit approximates each block by a sum of sparse vectors. The payload
        keeps the vectors that reduce the squared error most. If `gradient` is given, each block's error is weighted by
        that block's gradient norm.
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
        """Decode `payload` into `out`.

        The output is a sum of sparse vectors. They are added in a fixed order, so that all receivers get bit-identical
        results.
        """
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
        """Scale `vector` to [-1, 1] and split it into zero-padded blocks.

        Return the blocks and the divisor, which is the largest absolute value in `vector`. Each block is subdivided
        into equal groups, so the shape is [blocks, groups per block, values per group].
        """
        blocks = block_count(len(vector), self.block)
        padded = scratch.get("left", blocks * self.block, torch.float32, vector.device)
        largest = torch.stack(vector.aminmax()).abs().max()
        torch.mul(vector, inverse(largest), out=padded[: len(vector)])
        padded[len(vector) :] = 0
        return padded.view(blocks, -1, self.group), largest

    def _weights(self, gradient: torch.Tensor, scratch: Scratch) -> torch.Tensor:
        """Return how much each block's quantization error counts when bits are allocated.

        A block's weight is its gradient norm divided by the mean norm of all blocks. A small constant keeps every
        weight positive.
        """
        norm_B = self._blocks(gradient, scratch)[0].flatten(1).norm(dim=1).nan_to_num_(0.0, 0.0)
        return norm_B * inverse(norm_B.mean()) + _MIN_WEIGHT

    def _parts(self, payload: torch.Tensor, size: int) -> list[tuple[int, int, torch.Tensor]]:
        """Split `payload` into its three bit-packed integer arrays.

        The payload encodes `size` values in blocks, and each block is a sum of sparse vectors. The first array holds
        the number of vectors per block. The second holds the vectors' magnitudes. The third holds the positions and
        signs of the nonzero entries.

        Each array is returned as (number of integers, bits per integer, view of the payload's bytes).
        """
        sections = self.sections(size)
        parts = payload[SCALE_BYTES:].split([packed_bytes(*section) for section in sections])
        return [(*section, part) for section, part in zip(sections, parts, strict=True)]


def _extract_atom(
    residual_BGW: torch.Tensor, scratch: Scratch
) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """Approximate each block of the residual by one sparse vector, and subtract that vector in place.

    `residual_BGW` has shape [blocks, groups, values per group]. The vector has one nonzero entry per group, at the
    group's largest absolute value. All its nonzero entries have the same magnitude.

    Returns:
        The reduction in squared error per group, averaged over each block: [blocks].
        The quantized magnitude of each vector: [blocks].
        The position and sign of each nonzero entry, packed into a byte: [blocks, groups].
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
