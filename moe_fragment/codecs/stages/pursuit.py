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

from collections.abc import Iterator

import torch

from moe_fragment.codecs.bits import pack, unpack
from moe_fragment.codecs.blocks import inverse, read_floats, write_floats
from moe_fragment.codecs.chunks import chunks
from moe_fragment.codecs.scratch import Scratch
from moe_fragment.codecs.stage import Decoder, ValueFormat, stage
from moe_fragment.wire_formats.codec_stages import SCALE_BYTES, PursuitOptions, block_count, packed_bytes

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
        blocks, largest = block_count(size, self.block), _largest(values)
        gain_DB = values.new_empty(self.depth, blocks)
        level_DB = out.new_empty(self.depth, blocks)
        code_DBG = out.new_empty(self.depth, blocks, self.block // self.group)
        for rows, scaled_BGW in self._blocks(values, largest, scratch):
            # With W outermost, the search within each group is vectorized over the groups.
            residual_WBG = scratch.get("residual", scaled_BGW.numel(), torch.float32, values.device)
            residual_WBG = residual_WBG.view(self.group, len(scaled_BGW), -1).copy_(
                scaled_BGW.permute(2, 0, 1)
            )
            for depth in range(self.depth):
                gain_B, level_DB[depth, rows], code_DBG[depth, rows] = _extract_atom(residual_WBG, scratch)
                # An atom depends on the earlier atoms of its block, so it must not rank above them.
                gain_DB[depth, rows] = gain_B.minimum(gain_DB[depth - 1, rows]) if depth else gain_B
        if gradient is not None:
            gain_DB *= self._weights(gradient, scratch)
        best_S = gain_DB.flatten().topk(self.atom_count(size), sorted=False).indices
        count_B = torch.bincount(best_S % blocks, minlength=blocks)
        kept_S = (
            (torch.arange(self.depth, device=values.device)[:, None] < count_B).flatten().nonzero().flatten()
        )
        level_S, code_SG = level_DB.flatten()[kept_S], code_DBG.flatten(0, 1).index_select(0, kept_S)
        tally = torch.ones(len(count_B) + len(best_S), dtype=torch.uint8, device=values.device)
        tally[(count_B + 1).cumsum(0) - 1] = 0
        write_floats(largest.view(1), out[:SCALE_BYTES])
        for codes, (_, bits, packed) in zip(
            (tally, level_S, code_SG.flatten()), self._parts(out, size), strict=True
        ):
            pack(codes, bits, packed)

    def decoder(self, payload: torch.Tensor, size: int, scratch: Scratch) -> Decoder:
        """Return a function that decodes consecutive chunks of `payload`.

        The output is a sum of sparse vectors. They are added in a fixed order, so that all receivers get bit-identical
        results.
        """
        if not size:
            return lambda _span, _out: None
        blocks, device = block_count(size, self.block), payload.device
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
        levels = largest.new_tensor(_LEVELS)
        group_start_G = torch.arange(0, self.block, self.group, device=device)
        atoms_D = blocks - torch.bincount(count_B).cumsum(0)[:-1]
        next_atom = (atoms_D.cumsum(0) - atoms_D).tolist()

        def decode(span: slice, out: torch.Tensor) -> None:
            counts = count_B[self._rows(span)]
            total = scratch.get("left", len(counts) * self.block, torch.float32, device).zero_()
            for depth in range(int(counts.max())):
                starts = (counts > depth).nonzero() * self.block
                atoms = slice(next_atom[depth], next_atom[depth] + len(starts))
                next_atom[depth], codes = atoms.stop, code_SG[atoms]
                values = levels[level_S[atoms].long(), None] * (2.0 * (codes & 1) - 1)
                total.index_add_(0, (starts + group_start_G + (codes >> 1)).flatten(), values.flatten())
            torch.mul(total[: len(out)], largest, out=out).clamp_(-_LARGEST, _LARGEST)

        return decode

    def _rows(self, span: slice) -> slice:
        return slice(span.start // self.block, block_count(span.stop, self.block))

    def _blocks(
        self, vector: torch.Tensor, divisor: torch.Tensor, scratch: Scratch
    ) -> Iterator[tuple[slice, torch.Tensor]]:
        """Divide `vector` by `divisor` and split it into zero-padded blocks, one chunk at a time.

        Yield the range of block numbers, and the blocks with shape [blocks, groups per block, values per group].
        """
        factor = inverse(divisor)
        for span, chunk in chunks(vector):
            blocks = block_count(len(chunk), self.block)
            padded = scratch.get("left", blocks * self.block, torch.float32, vector.device)
            torch.mul(chunk, factor, out=padded[: len(chunk)])
            padded[len(chunk) :] = 0
            yield self._rows(span), padded.view(blocks, -1, self.group)

    def _weights(self, gradient: torch.Tensor, scratch: Scratch) -> torch.Tensor:
        """Return how much each block's quantization error counts when bits are allocated.

        A block's weight is its gradient norm divided by the mean norm of all blocks. A small constant keeps every
        weight positive.
        """
        parts = self._blocks(gradient, _largest(gradient), scratch)
        norm_B = torch.cat([part_BGW.flatten(1).norm(dim=1) for _, part_BGW in parts]).nan_to_num_(0.0, 0.0)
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


def _largest(vector: torch.Tensor) -> torch.Tensor:
    return torch.stack(vector.aminmax()).abs().max()


def _extract_atom(
    residual_WBG: torch.Tensor, scratch: Scratch
) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """Approximate each block of the residual by one sparse vector, and subtract that vector in place.

    `residual_WBG` has shape [values per group, blocks, groups]. The vector has one nonzero entry per group, at the
    group's largest absolute value. All its nonzero entries have the same magnitude.

    Returns:
        The reduction in squared error per group, averaged over each block: [blocks].
        The quantized magnitude of each vector: [blocks].
        The position and sign of each nonzero entry, packed into a byte: [blocks, groups].
    """
    width, device = len(residual_WBG), residual_WBG.device
    work_WBG = scratch.get("magnitude", residual_WBG.numel(), torch.float32, device).view_as(residual_WBG)
    peak_BG = torch.abs(residual_WBG, out=work_WBG).amax(0)
    # This finds the first peak of each group, like `argmax`, which is not vectorized on a CPU.
    countdown_W11 = torch.arange(width, 0, -1, dtype=torch.float32, device=device).view(-1, 1, 1)
    index_1BG = width - work_WBG.eq_(peak_BG).mul_(countdown_W11).amax(0, keepdim=True)
    mean_B, levels = peak_BG.mean(1), residual_WBG.new_tensor(_LEVELS)
    level_B = torch.bucketize(mean_B, (levels[1:] + levels[:-1]) / 2)
    size_B, position_1BG = levels[level_B], index_1BG.long()
    plus_1BG = residual_WBG.gather(0, position_1BG).ge_(0)
    residual_WBG.scatter_add_(0, position_1BG, torch.rsub(plus_1BG, 1, alpha=2).mul_(size_B[:, None]))
    return size_B * (2 * mean_B - size_B), level_B.byte(), plus_1BG.add_(index_1BG, alpha=2)[0].byte()
