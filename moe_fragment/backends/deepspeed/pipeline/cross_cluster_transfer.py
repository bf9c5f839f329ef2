"""The two ends of a cluster's part of a chain: hidden vectors come in at one and leave at the other, gradients go back.

Nothing is waited for where it leaves. What is to come is waited for where it is needed: hidden vectors before the first
layer, their gradient at the beginning of a backward. Vectors cross as those of tokens on their way to experts do, in
the row format for copies, gradients in that for sums. Padding does not cross: it depends on how a cluster divides a
micro-batch among its ranks.

Legend: B sequences, S tokens of each, D model width, N tokens without padding, M micro-batches, R local ranks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch

from moe_fragment.backends.base import BrokenChainError as BrokenChainError
from moe_fragment.backends.deepspeed.pipeline.cross_cluster_partition import Cut
from moe_fragment.backends.deepspeed.pipeline.stages import StageRange
from moe_fragment.codecs.dispatch_quantization import VectorLayout
from moe_fragment.data.batch import Batch
from moe_fragment.fabric import Fabric
from moe_fragment.fabric.pipeline_transfer import Inflow, Outflow
from moe_fragment.settings.dispatch_quantization import ROW_LEVELS, RowFormats


class _Answered(torch.autograd.Function):
    """Stands for the loss where hidden vectors leave; their gradient is what the next cluster says."""

    @staticmethod
    def forward(ctx: Any, hidden_BSD: torch.Tensor, answer: Callable[[], torch.Tensor]) -> torch.Tensor:
        ctx.answer = answer
        return hidden_BSD.new_zeros((), dtype=torch.float32)

    @staticmethod
    def backward(ctx: Any, _: torch.Tensor) -> Any:
        return ctx.answer(), None


class Ends:
    """One rank's part in them.

    Args:
        cut: of the chain.
        fabric: of this rank.
        stage: what this rank runs.
        rows: how vectors and gradients cross in training.
        width, dtype, device: of hidden vectors.
    """

    def __init__(
        self,
        cut: Cut,
        fabric: Fabric,
        stage: StageRange,
        *,
        rows: RowFormats,
        width: int,
        dtype: torch.dtype,
        device: torch.device,
    ) -> None:
        self._cut, self._fabric, self._rows = cut, fabric, rows
        self._width, self._dtype, self._device = width, dtype, device
        self._before, self._after = cut.neighbours(fabric.cluster)
        own = cut.pieces(fabric.cluster)
        self.takes = self._before is not None and stage.low == own.start
        """Whether this rank's hidden vectors come from another cluster."""
        self.gives = self._after is not None and stage.high == own.stop
        """Whether they go to one."""
        self.behind = cut.behind[cut.members.index(fabric.cluster)]
        """See `Cut.behind`."""
        self._batches: Sequence[Batch] = ()
        self._layouts: list[VectorLayout] = []
        """Of vectors, and in training of gradients."""
        self._inflows: dict[int | None, Inflow] = {}
        self._outflows: dict[int | None, Outflow] = {}

    @contextmanager
    def open(self, batches: Sequence[Batch], *, training: bool) -> Iterator[None]:
        """While these micro-batches run; collective over the chain.

        Raises:
            BrokenChainError: see there.
        """
        fabric = self._fabric
        if lost := [fabric.names[cluster] for cluster in self._cut.members if cluster not in fabric.present]:
            raise BrokenChainError(f"the chain lacks cluster {' and '.join(lost)}")
        formats = (self._rows.copied, self._rows.summed) if training else (ROW_LEVELS["exact"].copied,)
        self._batches = batches
        self._layouts = [VectorLayout(form, self._width, self._dtype) for form in formats]
        own_M = [0 if batch.filler else batch.input_tokens for batch in batches]
        none_M = [0] * len(batches)
        heard = fabric.cluster_gather([own_M if has else none_M for has in (self.takes, self.gives)])
        taken_MR, given_MR = (list(zip(*rows_RM, strict=True)) for rows_RM in zip(*heard, strict=True))
        ends = [(self._before, taken_MR), (self._after, given_MR)]
        for layout, (source, come_MR), (target, leave_MR) in zip(
            self._layouts, ends, ends[::-1], strict=False
        ):
            if source is not None:
                self._inflows[source] = Inflow(fabric, source, come_MR, layout.row_bytes)
            if target is not None:
                self._outflows[target] = Outflow(fabric, target, leave_MR, layout.row_bytes)
        yield
        for flows in (self._inflows, self._outflows):
            while flows:
                flows.popitem()[1].finish()

    def take(self, index: int) -> torch.Tensor:
        """Wait for the hidden vectors [B, S, D] of a micro-batch; in training their gradient goes back by itself."""
        hidden_BSD = self._receive(self._before, self._layouts[0], index)
        if len(self._layouts) > 1:
            hidden_BSD.requires_grad_().register_hook(
                partial(self._send, self._before, self._layouts[1], index)
            )
        return hidden_BSD

    def give(self, index: int, hidden_BSD: torch.Tensor) -> torch.Tensor:
        """Send a micro-batch on; returns what takes the place of its loss."""
        self._send(self._after, self._layouts[0], index, hidden_BSD)
        answer = partial(self._receive, self._after, self._layouts[-1], index)
        loss: torch.Tensor = _Answered.apply(hidden_BSD, answer)
        return loss

    def _send(self, peer: int | None, layout: VectorLayout, index: int, vectors_BSD: torch.Tensor) -> None:
        batch, vectors_BSD = self._batches[index], vectors_BSD.detach()
        if not batch.filler:
            mask_BS = batch.token_mask()
            vectors_ND = vectors_BSD.flatten(0, 1) if mask_BS is None else vectors_BSD[mask_BS]
            self._outflows[peer].give(index, layout.start(vectors_ND))

    def _receive(self, peer: int | None, layout: VectorLayout, index: int) -> torch.Tensor:
        batch = self._batches[index]
        shape = (*batch.input_ids.shape, self._width)
        if batch.filler:
            return torch.zeros(shape, dtype=self._dtype, device=self._device)
        (vectors_ND,) = layout.unpack(self._inflows[peer].take(index), self._device)
        if (mask_BS := batch.token_mask()) is None:
            return vectors_ND.reshape(shape)
        vectors_BSD = vectors_ND.new_zeros(shape)
        vectors_BSD[mask_BS] = vectors_ND
        return vectors_BSD
