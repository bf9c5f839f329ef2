"""`pursuit`: any number of bits a value, also a small part of one, spent where they lower the loss most.

A stroke describes one block: of each group of its values where the largest is and its sign, and one magnitude for all
of these. Further strokes of a block describe what the earlier ones have left (matching pursuit). A payload has a fixed
number of them: those that take most from the squared error, times the size of the block's gradient if the sender knows
that. Adam and Muon move all weights alike, however little the loss depends on one; so the row of a rare token has to
wait, with error feedback, and a norm gets several strokes each time.

On the wire: the largest magnitude in fp32; for each block a 1 for each stroke and a 0; the strokes' magnitudes, in half
octaves below the largest; their places and signs. First strokes of all blocks come before second ones.

Legend: B blocks, G groups of a block, W values of a group, D strokes that a block can have, S strokes of a payload.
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
_LEAST_WEIGHT = 1e-3
"""Of the mean: what has no gradient still decays, and gets strokes that nobody else needs."""


@stage("pursuit")
class Pursuit(ValueFormat, PursuitOptions):
    """Strokes, shared out among blocks."""

    def encode(self, values: torch.Tensor, out: torch.Tensor, scratch: Scratch, seed: int) -> None:
        """For the least squared error."""
        self.encode_for(None, values, out, scratch, seed)

    def encode_for(
        self,
        gradient: torch.Tensor | None,
        values: torch.Tensor,
        out: torch.Tensor,
        scratch: Scratch,
        seed: int,
    ) -> None:
        """All strokes that blocks could have are drawn, and the best kept."""
        size = len(values)
        if not size:
            return
        weight_B = 1.0 if gradient is None else self._weights(gradient, scratch)
        left_BGW, largest = self._blocks(values, scratch)
        strokes = [_stroke(left_BGW, scratch) for _ in range(self.depth)]
        gain_DB, level_DB, code_DBG = (torch.stack(parts) for parts in zip(*strokes, strict=True))
        # A stroke is of no use without those before it.
        best_S = (
            (gain_DB.cummin(0).values * weight_B).flatten().topk(self.atom_count(size), sorted=False).indices
        )
        count_B = torch.bincount(best_S % len(left_BGW), minlength=len(left_BGW))
        kept_DB = torch.arange(self.depth, device=values.device)[:, None] < count_B
        tally = torch.ones(len(count_B) + len(best_S), dtype=torch.uint8, device=values.device)
        tally[(count_B + 1).cumsum(0) - 1] = 0
        write_floats(largest.view(1), out[:SCALE_BYTES])
        for codes, (_, bits, packed) in zip(
            (tally, level_DB[kept_DB], code_DBG[kept_DB].flatten()), self._parts(out, size), strict=True
        ):
            pack(codes, bits, packed)

    def decode(self, payload: torch.Tensor, out: torch.Tensor, scratch: Scratch) -> None:
        """Strokes are added in their order, so that all receivers come to the same bits."""
        size, blocks = len(out), block_count(len(out), self.block)
        if not size:
            return
        largest = read_floats(payload[:SCALE_BYTES], "scales")
        found = []
        for count, bits, packed in self._parts(payload, size):
            found.append(payload.new_empty(count))
            unpack(packed, bits, found[-1], scratch)
        tally, level_S, code_SG = found[0], found[1], found[2].view(-1, self.block // self.group)
        ends_B = (tally == 0).nonzero().flatten()
        count_B = ends_B.diff(prepend=ends_B.new_tensor([-1])) - 1
        if len(ends_B) != blocks or tally[-1] or count_B.max() > self.depth:
            raise ValueError(
                f"corrupt payload: it does not share {len(level_S)} strokes among {blocks} blocks"
            )
        value_SG = out.new_tensor(_LEVELS)[level_S.long(), None] * (2.0 * (code_SG & 1) - 1)
        place_SG = (code_SG >> 1) + torch.arange(0, self.block, self.group, device=out.device)
        total = scratch.get("left", blocks * self.block, torch.float32, out.device).zero_()
        first = 0
        for depth in range(int(count_B.max())):
            starts = (count_B > depth).nonzero() * self.block
            own = slice(first, first + len(starts))
            total.index_add_(0, (starts + place_SG[own]).flatten(), value_SG[own].flatten())
            first = own.stop
        torch.mul(total[:size], largest, out=out).clamp_(-_LARGEST, _LARGEST)

    def _blocks(self, vector: torch.Tensor, scratch: Scratch) -> tuple[torch.Tensor, torch.Tensor]:
        """A copy [B, G, W], filled up with zeros, in units of the largest magnitude; and that."""
        blocks = block_count(len(vector), self.block)
        padded = scratch.get("left", blocks * self.block, torch.float32, vector.device)
        largest = torch.stack(vector.aminmax()).abs().max()
        torch.mul(vector, inverse(largest), out=padded[: len(vector)])
        padded[len(vector) :] = 0
        return padded.view(blocks, -1, self.group), largest

    def _weights(self, gradient: torch.Tensor, scratch: Scratch) -> torch.Tensor:
        """How much an error in each block counts, [B]."""
        norm_B = self._blocks(gradient, scratch)[0].flatten(1).norm(dim=1).nan_to_num_(0.0, 0.0)
        return norm_B * inverse(norm_B.mean()) + _LEAST_WEIGHT

    def _parts(self, payload: torch.Tensor, size: int) -> list[tuple[int, int, torch.Tensor]]:
        """`sections`, each with its bytes."""
        sections = self.sections(size)
        parts = payload[SCALE_BYTES:].split([packed_bytes(*section) for section in sections])
        return [(*section, part) for section, part in zip(sections, parts, strict=True)]


def _stroke(left_BGW: torch.Tensor, scratch: Scratch) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """Take a stroke from each block, in place: what it gains [B], its magnitude uint8 [B], its codes uint8 [B, G]."""
    work_BGW = scratch.get("magnitude", left_BGW.numel(), torch.float32, left_BGW.device).view_as(left_BGW)
    peak_BG1, place_BG1 = torch.abs(left_BGW, out=work_BGW).max(2, keepdim=True)
    mean_B, levels = peak_BG1.mean((1, 2)), left_BGW.new_tensor(_LEVELS)
    level_B = torch.bucketize(mean_B, (levels[1:] + levels[:-1]) / 2)
    size_B = levels[level_B]
    plus_BG1 = left_BGW.gather(2, place_BG1) >= 0
    left_BGW.scatter_add_(2, place_BG1, torch.where(plus_BG1, -size_B[:, None, None], size_B[:, None, None]))
    return size_B * (2 * mean_B - size_B), level_B.byte(), (2 * place_BG1 + plus_BG1).byte().squeeze(2)
