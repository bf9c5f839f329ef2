"""Autograd functions that send tokens to experts on other clusters (dispatch) and return the outputs (combine).

Each transfer has two autograd nodes, linked by an empty "ticket" tensor. The first node starts the transfer and the
second waits for it, so computation between them overlaps with communication. In backward the roles swap. Autograd runs
nodes in reverse order of creation, so the local experts' backward overlaps with the transfer of token gradients.

Dispatch sends hidden vectors, expert ids and routing weights. It also records the number of tokens exchanged with each
cluster in a `Route`. Combine and both backward transfers reuse these counts, so they are exchanged only once.

Activation recomputation either reuses the tokens received in the first forward or resends them with the same counts.
Shapes therefore match even after a failed transfer.

Hidden vectors may be quantized on the wire. Gradients pass straight through the quantization.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from functools import partial
from typing import Any

import torch

from moe_fragment.codecs import VectorLayout
from moe_fragment.experts.counts import has_routing_cache, replay
from moe_fragment.experts.forward_backward_overlap import current_overlap
from moe_fragment.experts.permutation import add_rows
from moe_fragment.experts.statistics import in_recompute
from moe_fragment.fabric import Fabric, Route, Transfer
from moe_fragment.settings.dispatch_quantization import DISPATCH_FORMATS, RowFormats

ID_DTYPE = torch.int16
"""The dtype of expert ids on the wire, which limits a layer to fewer than 32,768 experts."""


class Exchange:
    """Sends one MoE layer's tokens to remote experts and receives the outputs.

    An instance lasts for one forward pass and its backward pass.

    Args:
        formats: Quantization of hidden vectors. Expert ids, routing weights and their gradients are never quantized.
        where: The name of the layer and micro-batch, for error messages.
        repeats: During activation recomputation, the `Exchange` of the original forward pass. Its token counts and
            expert ids are reused, so shapes match even if a transfer fails. If None, new counts are exchanged.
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
    ) -> None:
        self.fabric = fabric
        self.where = where
        ids, weights = (top_k, ID_DTYPE), (top_k, weights_dtype)
        self.dispatched = VectorLayout(formats.copied, width, dtype, ids, weights)
        self.dispatched_gradients = VectorLayout(formats.summed, width, dtype, weights)
        self.combined_rows = VectorLayout(formats.summed, width, dtype)
        self.combined_gradients = VectorLayout(formats.copied, width, dtype)
        self.route: Route | None = repeats.route if repeats is not None else None
        self.is_consumed = False
        """Whether this exchange has been recomputed or has finished its backward."""
        self.pending: Transfer[Any] | None = None
        self.ids_MK: torch.Tensor | None = repeats.ids_MK if repeats is not None else None
        self.keep_received = False
        """Whether to keep the token vectors received from other clusters for activation recomputation."""
        self.received: torch.Tensor | None = repeats.received if repeats is not None else None
        """The received rows, still packed and in host memory, if they are kept for recomputation."""
        self.keep_returned = False
        """Whether to keep the outputs of remote experts too, because a recomputation needs the layer's result."""
        self.returned: torch.Tensor | None = repeats.returned if repeats is not None else None
        """These outputs, still packed and in host memory, if they are kept."""
        self.is_recompute = repeats is not None
        self.unsent_MD: torch.Tensor | None = None
        """Expert outputs held back during activation recomputation, and sent only if their result is awaited."""
        self._overlap = current_overlap.get()

    def wait_in_backward(self) -> Any:
        """Wait for the pending gradient transfer and return its result.

        If micro-batches are overlapped, first run part of the next micro-batch's forward pass. This keeps the device
        busy during the transfer.
        """
        if self._overlap is not None:
            self._overlap.yield_to_forward()
        return self.wait()

    def wait(self) -> Any:
        """Wait for the pending transfer and return its result."""
        assert self.pending is not None, "no transfer is pending"
        transfer, self.pending = self.pending, None
        return transfer.wait()

    def send_outputs(self, rows_MD: torch.Tensor) -> None:
        """Start sending expert outputs back to the clusters that dispatched the tokens."""
        assert self.route is not None
        self.pending = self.fabric.reverse(self.route, self.combined_rows.start(rows_MD), "combine")

    def token_dispatch(
        self,
        rows: torch.Tensor,
        ids_NK: torch.Tensor | None,
        weights: torch.Tensor,
        sent_C: list[int],
        token_N: torch.Tensor | None = None,
    ) -> torch.Tensor:
        """Start sending tokens to experts on other clusters, and return a handle to pass to `dispatched_rows`.

        Args:
            rows: The tokens' hidden vectors.
            ids_NK: The expert ids of each token that is sent. A recomputation that sends nothing may pass None.
            weights: The tokens' routing weights.
            sent_C: The number of tokens to send to each cluster.
            token_N: The indices into `rows` and `weights` of the tokens to send, grouped by destination cluster.
                None sends all tokens in order.
        """
        return _DispatchStart.apply(rows, weights, ids_NK, sent_C, token_N, self)

    def dispatched_rows(self, ticket: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        """Wait for the M tokens that other clusters dispatched to this rank.

        Returns their hidden vectors [M, D], expert ids [M, K] (on the host) and routing weights [M, K].
        """
        rows_MD, weights_MK = _DispatchWait.apply(ticket, self)
        assert self.ids_MK is not None
        return rows_MD, self.ids_MK, weights_MK

    def token_combine(self, rows_MD: torch.Tensor) -> torch.Tensor:
        """Start sending expert outputs back to the tokens' clusters, and return a handle to pass to `combined`."""
        return _CombineStart.apply(rows_MD, self)

    def combined(
        self, ticket: torch.Tensor, local_TD: torch.Tensor, token_N: torch.Tensor, sent_C: list[int]
    ) -> torch.Tensor:
        """Wait for the outputs of remote experts, and return them added to the outputs of the local experts.

        Args:
            ticket: The handle that `token_combine` returned.
            local_TD: The outputs of the local experts, [tokens, hidden size].
            token_N: The index into `local_TD` of each token that was sent to another cluster.
            sent_C: The number of tokens that were sent to each cluster.
        """
        return _CombineWait.apply(ticket, local_TD, token_N, sent_C, self)


class LayerExchanges:
    """Creates the exchanges of one MoE layer, and finds the original of one that is recomputed.

    Args:
        where: Returns the name of the layer and the current micro-batch, for error messages.
    """

    def __init__(self, fabric: Fabric, where: Callable[[], str]) -> None:
        self._fabric = fabric
        self._where = where
        self.keep_returned = False
        """Whether a recomputation needs the experts' outputs, as the weight gradient of a latent projection does."""
        self._unconsumed: list[weakref.ref[Exchange]] = []
        """Exchanges that await backward, oldest first. Each lives as long as its autograd graph."""

    def open(
        self,
        hidden_TD: torch.Tensor,
        weights_TK: torch.Tensor,
        formats: RowFormats = DISPATCH_FORMATS["none"],
    ) -> Exchange:
        """Return the exchange of one forward and backward pass, for tensors of these widths and dtypes."""
        new = partial(
            Exchange,
            self._fabric,
            width=hidden_TD.shape[1],
            top_k=weights_TK.shape[1],
            dtype=hidden_TD.dtype,
            weights_dtype=weights_TK.dtype,
            formats=formats,
            where=self._where(),
        )
        if has_routing_cache():
            original = replay(new)
            original.keep_received = True
            original.keep_returned = self.keep_returned
            return new(repeats=original) if original.received is not None else original
        if in_recompute():
            return new(repeats=self._take_original())
        exchange = new()
        if torch.is_grad_enabled():
            self._unconsumed = [reference for reference in self._unconsumed if _awaits_backward(reference())]
            self._unconsumed.append(weakref.ref(exchange))
        return exchange

    def _take_original(self) -> Exchange | None:
        """Find the exchange to repeat when a layer without a `RoutingCache` is recomputed.

        Micro-batches run backward in the same order as forward, so it is the oldest one whose backward has not run.

        Returns None under reentrant checkpointing. There the original forward builds no autograd graph, so no transfer
        awaits backward.
        """
        for reference in self._unconsumed:
            exchange = reference()
            if exchange is not None and _awaits_backward(exchange):
                exchange.is_consumed = True
                return exchange
        return None


def _awaits_backward(exchange: Exchange | None) -> bool:
    return exchange is not None and not exchange.is_consumed


class _DispatchStart(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any,
        rows: torch.Tensor,
        weights: torch.Tensor,
        ids_NK: torch.Tensor | None,
        sent_C: list[int],
        token_N: torch.Tensor | None,
        exchange: Exchange,
    ) -> torch.Tensor:
        ctx.exchange = exchange
        ctx.device = rows.device
        ctx.tokens = len(rows)
        ctx.token_N = token_N
        ctx.sent_C = sent_C
        if exchange.received is not None:
            return rows.new_empty(0)
        assert ids_NK is not None
        rows_ND = rows if token_N is None else rows.index_select(0, token_N)
        weights_NK = weights if token_N is None else weights.index_select(0, token_N)
        packed = exchange.dispatched.start(rows_ND, ids_NK, weights_NK)
        if exchange.route is None:
            exchange.pending = exchange.fabric.open_route(packed, sent_C, where=exchange.where)
        else:
            assert exchange.route.sent_C == sent_C, (
                "a recomputation must route tokens as the first forward did"
            )
            exchange.pending = exchange.fabric.forward(exchange.route, packed, "dispatch")
        return rows_ND.new_empty(0)

    @staticmethod
    def backward(ctx: Any, *_ticket_gradient: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        exchange: Exchange = ctx.exchange
        gradients = exchange.dispatched_gradients.unpack(exchange.wait_in_backward(), ctx.device)
        exchange.is_consumed = True
        if ctx.token_N is None:
            return *gradients, None, None, None, None
        totals = [gradient.new_zeros(ctx.tokens, gradient.shape[1]) for gradient in gradients]
        for total, gradient in zip(totals, gradients, strict=True):
            add_rows(total, ctx.token_N, gradient, ctx.sent_C)
        return *totals, None, None, None, None


class _DispatchWait(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, ticket: torch.Tensor, exchange: Exchange) -> tuple[torch.Tensor, torch.Tensor]:
        ctx.exchange = exchange
        packed = exchange.received if exchange.received is not None else exchange.wait()
        if exchange.route is None:
            exchange.route, packed = packed
        if exchange.keep_received:
            exchange.received = packed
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
        return grad_rows_MD.new_empty(0), None


class _CombineStart(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, rows_MD: torch.Tensor, exchange: Exchange) -> torch.Tensor:
        ctx.exchange, ctx.device = exchange, rows_MD.device
        if exchange.received is not None:  # The layer uses activation checkpointing.
            ctx.save_for_backward(rows_MD.new_empty(0))
        if exchange.is_recompute:
            exchange.unsent_MD = rows_MD.detach()  # Their graph references the exchange and would leak.
        else:
            exchange.send_outputs(rows_MD)
        return rows_MD.new_empty(0)

    @staticmethod
    def backward(ctx: Any, *_ticket_gradient: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        exchange: Exchange = ctx.exchange
        _ = ctx.saved_tensors  # Triggers the layer's recomputation while the gradients are in transit.
        (grad_rows_MD,) = exchange.combined_gradients.unpack(exchange.wait_in_backward(), ctx.device)
        return grad_rows_MD, None


class _CombineWait(torch.autograd.Function):
    """Waits for the outputs of remote experts and adds them to the local outputs.

    This function saves no tensors for backward, so activation checkpointing can stop recomputing before it.
    """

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
        if exchange.unsent_MD is not None and exchange.returned is None:
            exchange.send_outputs(exchange.unsent_MD)
        exchange.unsent_MD = None
        packed = exchange.wait() if exchange.returned is None else exchange.returned
        if exchange.keep_returned:
            exchange.returned = packed
        (rows_ND,) = exchange.combined_rows.unpack(packed, ticket.device)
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
