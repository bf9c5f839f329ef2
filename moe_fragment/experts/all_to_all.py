"""Dispatch and combine as autograd functions over a fabric route.

Each direction is a pair of nodes, one that starts the transfer and one that waits for it, joined by an empty "ticket"
tensor, so that whatever the caller computes between the two overlaps with the transfer. In backward the roles swap: the
waiting node starts the gradient's way back and the starting node waits for it. Autograd runs nodes in reverse order of
creation, so the local experts' backward, created between dispatch's two nodes, runs while row gradients fly.

Dispatch sends hidden vectors, expert ids and routing weights along a new route; its backward brings the gradients of
vectors and weights back. Combine answers along the route; its backward goes forward along it. No row counts are
exchanged again, not by the recompute of a checkpointed layer either: it takes what arrived in the first forward, or
where nobody has kept that, sends its rows along the same route, so that what arrives has the same shape even after a
failed exchange.

Vectors may travel in fewer bits. An expert then sees what arrived, and gradients pass as if nothing had been rounded.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from moe_fragment.codecs import VectorLayout
from moe_fragment.experts.forward_backward_overlap import ahead
from moe_fragment.experts.permutation import add_rows
from moe_fragment.fabric import Fabric, Route, Transfer
from moe_fragment.settings.dispatch_quantization import RowFormats

ID_DTYPE = torch.int16
"""Expert ids on the wire; a layer has fewer than 32,768 experts."""


class Exchange:
    """One layer's exchange in one forward: the route and what is under way.

    Args:
        fabric: of this rank.
        width: D, width of a hidden vector.
        top_k: K, experts per token.
        dtype: of hidden vectors, weights_dtype of routing weights.
        formats: of vectors on their way; ids, weights and gradients of weights travel as they are.
        where: layer and micro-batch, which an error names.
        repeats: the forward that this one recomputes: rows take its route, and the same pairs are computed even when
            they do not arrive. None opens a route.
        after_last_rows: called when its backward has begun to send the last of them.
    """

    def __init__(
        self,
        fabric: Fabric,
        *,
        width: int,
        top_k: int,
        dtype: torch.dtype,
        weights_dtype: torch.dtype,
        formats: RowFormats,
        where: str = "",
        repeats: Exchange | None = None,
        after_last_rows: Callable[[], None] = lambda: None,
    ) -> None:
        self.after_last_rows = after_last_rows
        self.fabric = fabric
        self.where = where
        ids, weights = (top_k, ID_DTYPE), (top_k, weights_dtype)
        self.dispatched = VectorLayout(formats.copied, width, dtype, ids, weights)
        self.dispatched_gradients = VectorLayout(formats.summed, width, dtype, weights)
        self.combined_rows = VectorLayout(formats.summed, width, dtype)
        self.combined_gradients = VectorLayout(formats.copied, width, dtype)
        self.route: Route | None = repeats.route if repeats is not None else None
        self.spent = False
        """Whether it has been recomputed, or its backward is through."""
        self.pending: Transfer[Any] | None = None
        self.ids_MK: torch.Tensor | None = repeats.ids_MK if repeats is not None else None
        self.keeps = False
        """Whether a recompute will ask for what arrives."""
        self.arrived: torch.Tensor | None = repeats.arrived if repeats is not None else None
        """Dispatched rows as they came, in host memory, if somebody keeps them."""
        self.is_recompute = repeats is not None
        self.unsent_MD: torch.Tensor | None = None
        """Sums that a recompute sends only if it goes on after them."""
        self._ahead = ahead.get()

    def gradients(self) -> Any:
        """`wait` in a backward, where the next micro-batch may have something to do first."""
        if self._ahead is not None:
            self._ahead.let_forward_go_on()
        return self.wait()

    def wait(self) -> Any:
        """Result of the transfer under way."""
        assert self.pending is not None, "no transfer is under way"
        transfer, self.pending = self.pending, None
        return transfer.wait()

    def answer(self, rows_MD: torch.Tensor) -> None:
        """Start sending arrived rows' sums back."""
        assert self.route is not None
        self.pending = self.fabric.reverse(self.route, self.combined_rows.start(rows_MD), "combine")

    def token_dispatch(
        self, rows_ND: torch.Tensor, ids_NK: torch.Tensor, weights_NK: torch.Tensor, sent_C: list[int]
    ) -> torch.Tensor:
        """Start sending rows (grouped by destination cluster); returns the ticket for `dispatched_rows`."""
        return _DispatchStart.apply(rows_ND, weights_NK, ids_NK, sent_C, self)

    def dispatched_rows(self, ticket: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        """Wait for the rows of the other clusters: vectors [M, D], weights [M, K], and global expert ids [M, K], which
        stay in host memory.
        """
        rows_MD, weights_MK = _DispatchWait.apply(ticket, self)
        assert self.ids_MK is not None
        return rows_MD, self.ids_MK, weights_MK

    def token_combine(self, rows_MD: torch.Tensor) -> torch.Tensor:
        """Start sending each arrived row's weighted expert sum back; returns the ticket for `combined_rows`."""
        return _CombineStart.apply(rows_MD, self)

    def combined(
        self, ticket: torch.Tensor, local_TD: torch.Tensor, token_N: torch.Tensor, sent_C: list[int]
    ) -> torch.Tensor:
        """Wait for the answers (in the order the rows were sent) and add them to the local sums, [T, D]."""
        return _CombineWait.apply(ticket, local_TD, token_N, sent_C, self)


class _DispatchStart(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any,
        rows_ND: torch.Tensor,
        weights_NK: torch.Tensor,
        ids_NK: torch.Tensor,
        sent_C: list[int],
        exchange: Exchange,
    ) -> torch.Tensor:
        ctx.exchange, ctx.device = exchange, rows_ND.device
        if exchange.arrived is not None:
            return rows_ND.new_empty(0)
        packed = exchange.dispatched.start(rows_ND, ids_NK, weights_NK)
        if exchange.route is None:
            exchange.pending = exchange.fabric.open_route(packed, sent_C, where=exchange.where)
        else:
            assert exchange.route.sent_C == sent_C, "a recompute must route as its forward did"
            exchange.pending = exchange.fabric.forward(exchange.route, packed, "dispatch")
        return rows_ND.new_empty(0)

    @staticmethod
    def backward(ctx: Any, *_ticket_gradient: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        exchange: Exchange = ctx.exchange
        grad_rows_ND, grad_weights_NK = exchange.dispatched_gradients.unpack(exchange.gradients(), ctx.device)
        exchange.spent = True
        return grad_rows_ND, grad_weights_NK, None, None, None


class _DispatchWait(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, ticket: torch.Tensor, exchange: Exchange) -> tuple[torch.Tensor, torch.Tensor]:
        ctx.exchange = exchange
        packed = exchange.arrived if exchange.arrived is not None else exchange.wait()
        if exchange.route is None:
            exchange.route, packed = packed
        if exchange.keeps:
            exchange.arrived = packed
        rows_MD, _, weights_MK = exchange.dispatched.unpack(packed, ticket.device)
        if exchange.ids_MK is None:
            exchange.ids_MK = exchange.dispatched.beside(packed, 0).long()
        return rows_MD, weights_MK

    @staticmethod
    def backward(ctx: Any, grad_rows_MD: torch.Tensor, grad_weights_MK: torch.Tensor) -> Any:
        exchange: Exchange = ctx.exchange
        assert exchange.route is not None
        packed = exchange.dispatched_gradients.start(grad_rows_MD, grad_weights_MK)
        exchange.pending = exchange.fabric.reverse(exchange.route, packed, "dispatch")
        exchange.after_last_rows()
        return grad_rows_MD.new_empty(0), None


class _CombineStart(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, rows_MD: torch.Tensor, exchange: Exchange) -> torch.Tensor:
        ctx.exchange, ctx.device = exchange, rows_MD.device
        if exchange.arrived is not None:  # of a checkpointed layer
            ctx.save_for_backward(rows_MD.new_empty(0))
        if exchange.is_recompute:
            exchange.unsent_MD = rows_MD.detach()  # their graph holds the exchange, and would never be freed
        else:
            exchange.answer(rows_MD)
        return rows_MD.new_empty(0)

    @staticmethod
    def backward(ctx: Any, *_ticket_gradient: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        exchange: Exchange = ctx.exchange
        _ = ctx.saved_tensors  # has the layer recomputed while the gradients fly
        (grad_rows_MD,) = exchange.combined_gradients.unpack(exchange.gradients(), ctx.device)
        return grad_rows_MD, None


class _CombineWait(torch.autograd.Function):
    """Keeps its indices out of autograd's saved tensors: a checkpointed layer's recompute then stops before combine."""

    @staticmethod
    def forward(
        ctx: Any,
        ticket: torch.Tensor,
        local_TD: torch.Tensor,
        token_N: torch.Tensor,
        sent_C: list[int],
        exchange: Exchange,
    ) -> torch.Tensor:
        ctx.exchange, ctx.token_N = exchange, token_N
        if exchange.unsent_MD is not None:
            exchange.answer(exchange.unsent_MD)
            exchange.unsent_MD = None
        (rows_ND,) = exchange.combined_rows.unpack(exchange.wait(), ticket.device)
        total_TD = local_TD.clone()
        add_rows(total_TD, token_N, rows_ND, sent_C)
        return total_TD

    @staticmethod
    def backward(ctx: Any, grad_TD: torch.Tensor) -> Any:
        exchange: Exchange = ctx.exchange
        assert exchange.route is not None
        grad_TD = grad_TD.contiguous()
        packed = exchange.combined_gradients.start(grad_TD.index_select(0, ctx.token_N))
        exchange.pending = exchange.fabric.forward(exchange.route, packed, "combine")
        return grad_TD.new_empty(0), grad_TD, None, None, None
