"""Transfers tokens to experts on other clusters, and brings the results back.

A `Route` records how many tokens went to each cluster. Expert outputs and gradients then follow the same path.
Receivers infer the number of tokens from the size of the first message.

A transfer has five steps:

1. The ranks that share a gateway all-gather their token counts.
2. The gateway gathers the tokens of these ranks.
3. The gateways of all clusters exchange tokens.
4. Each gateway broadcasts to its ranks how many tokens it received.
5. Each gateway scatters the received tokens to its ranks.

If step 3 fails, it produces zeros or an empty result instead of raising. Every rank therefore still runs the other
steps, so a failure cannot cause a deadlock.

A transfer is a generator that yields in step 3, once its messages are queued. The rest can run on another thread
while this thread starts the next transfer.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from functools import partial

import torch

from moe_fragment._attribute_alias import Alias
from moe_fragment.fabric.lanes import Lane
from moe_fragment.fabric.rails import ExchangeError, PostedExchange, Rail

type TwoPhase[T] = Generator[Callable[[], None] | None, None, T]
"""A transfer in two phases, written as a generator so that each phase can run on its own thread.
The first phase queues the messages and yields a function that sends them (or None). The second receives the result.
"""


@dataclass
class Route:
    """Records how many tokens one dispatch moved, so that expert outputs and gradients can follow the same path.

    `sent_C[c]` and `arrived_C[c]` count the tokens that this rank sent to and received from cluster c.
    """

    sent_C: list[int]
    arrived_C: list[int] = field(default_factory=list)
    lane_sent_LC: list[list[int]] = field(default_factory=list)
    gateway_arrived_C: list[int] = field(default_factory=list)
    failed: bool = False
    where: str = ""
    """A label for error messages, such as the layer that opened the route."""

    @property
    def sent(self) -> int:
        """The number of token rows that this rank sends in this dispatch."""
        return sum(self.sent_C)

    @property
    def arrived(self) -> int:
        """The number of token rows that this rank receives in this dispatch."""
        return sum(self.arrived_C)

    def with_label(self, error: ExchangeError) -> ExchangeError:
        """Return `error` with `self.where`, such as a layer name, in front of its message.

        If another cluster has already reported the failure, the error is returned unchanged.
        """
        if not self.where or error.lost:
            return error
        return ExchangeError(f"{self.where}: {error}", silent=error.silent)

    located = Alias("with_label")


class RouteTable:
    """Transfers this rank's tokens to and from other clusters.

    Each rank passes its tokens to its gateway, and the gateways exchange them.

    Args:
        on_failure: called with the error when an exchange between gateways fails.
        healthy: returns whether exchanges may be attempted. After a failure, it must return False for the rest of
            the training step.
    """

    def __init__(
        self,
        lane: Lane,
        clusters: int,
        *,
        on_failure: Callable[[ExchangeError], None],
        healthy: Callable[[], bool],
    ) -> None:
        self.rail: Rail | None = None
        """The rail to the other clusters, or None if this rank is not a gateway."""
        self._lane = lane
        self._clusters = clusters
        self._on_failure = on_failure
        self._healthy = healthy

    def open(
        self, rows: torch.Tensor, sent_C: list[int], channel: str, where: str = ""
    ) -> TwoPhase[tuple[Route, torch.Tensor]]:
        """Dispatch `sent_C[c]` tokens to each cluster c, and record the counts in a new `Route` for later transfers.

        `rows` is uint8 [sum(sent_C), b], with b bytes per token, grouped by destination. `where` is a prefix for error
        messages, such as the layer's name.

        Returns:
            The route and the received rows, uint8 [route.arrived, b], grouped by source cluster.
        """
        route = Route(sent_C, lane_sent_LC=self._lane.all_gather(sent_C), where=where)
        return route, (yield from self._forward(route, rows, channel, opening=True))

    def forward(self, route: Route, rows: torch.Tensor, channel: str) -> TwoPhase[torch.Tensor]:
        """Send more per-token data, such as gradients, to the ranks that received the tokens of an earlier dispatch.

        `route` describes that dispatch. `rows` is uint8 [tokens sent, bytes per token]. Return the data that arrives at
        this rank, as uint8 [tokens received, bytes per token].
        """
        return self._forward(route, rows, channel, opening=False)

    def _forward(
        self, route: Route, rows: torch.Tensor, channel: str, *, opening: bool
    ) -> TwoPhase[torch.Tensor]:
        row_bytes = rows.shape[1]
        members = self._lane.gather(rows, [sum(counts) for counts in route.lane_sent_LC])
        posted: PostedExchange | None = None
        if self.rail is not None:
            send_C = group_by_cluster(members, route.lane_sent_LC, self._clusters)
            posted = self._post(route, "dispatch", send_C, channel)
        yield None if posted is None else partial(self._send, route, posted)
        arrived = None if posted is None else self._arrived(route, posted, row_bytes, opening=opening)
        if opening:
            self._announce(route, ok=arrived is not None)
        parts: list[torch.Tensor] = []
        if self._lane.is_gateway:
            total = sum(route.gateway_arrived_C)
            if arrived is None:
                everything = torch.zeros((total, row_bytes), dtype=torch.uint8)
            else:
                everything = join([part.view(-1, row_bytes) for part in arrived])
            bounds = [self._lane.share(total, position) for position in range(self._lane.size)]
            parts = [everything[low:high] for low, high in bounds]
        return self._lane.scatter(parts, route.arrived, row_bytes)

    def _post(
        self, route: Route, kind: str, send_C: list[torch.Tensor], channel: str
    ) -> PostedExchange | None:
        """Queue `send_C[c]` for sending to each cluster c.

        Return a handle to the pending exchange, or None if queuing fails. After an earlier failure, nothing is queued
        and the result is also None. This applies if `route` is marked as failed or an exchange failed in this step.
        """
        if route.failed or not self._healthy():
            return None
        assert self.rail is not None
        try:
            return self.rail.post(kind, send_C, channel)
        except ExchangeError as error:
            self._on_failure(route.with_label(error))
            return None

    def _send(self, route: Route, posted: PostedExchange) -> None:
        assert self.rail is not None
        try:
            self.rail.send(posted)
        except ExchangeError as error:
            self._on_failure(route.with_label(error))

    def _collect(
        self, route: Route, posted: PostedExchange, expect_C: list[int] | None
    ) -> list[torch.Tensor] | None:
        """Return the buffer received from each cluster, or None if the exchange fails.

        `expect_C` holds the number of bytes expected from each cluster, if known.
        """
        assert self.rail is not None
        try:
            return self.rail.collect(posted, expect_C)
        except ExchangeError as error:
            self._on_failure(route.with_label(error))
            return None

    def _arrived(
        self, route: Route, posted: PostedExchange, row_bytes: int, *, opening: bool
    ) -> list[torch.Tensor] | None:
        expect_C = None if opening else [count * row_bytes for count in route.gateway_arrived_C]
        arrived_C = self._collect(route, posted, expect_C)
        if arrived_C is None:
            return None
        if any(part.numel() % row_bytes for part in arrived_C):
            sizes = [part.numel() for part in arrived_C]
            error = ExchangeError(
                f"clusters sent {sizes} bytes; expected multiples of the row size {row_bytes}"
            )
            self._on_failure(route.with_label(error))
            return None
        if opening:
            route.gateway_arrived_C = [part.numel() // row_bytes for part in arrived_C]
        return arrived_C

    def _announce(self, route: Route, *, ok: bool) -> None:
        """Tell the ranks that share a gateway how many tokens it received from each cluster.

        The tokens are divided among these ranks, and each rank stores its own counts in `route`. The gateway passes
        `ok=False` if the exchange between clusters failed. All counts are then zero.
        """
        if self._lane.is_gateway and not ok:
            route.gateway_arrived_C = [0] * self._clusters
        report = [int(ok), *route.gateway_arrived_C] if self._lane.is_gateway else None
        ok_flag, *totals_C = self._lane.broadcast(report, 1 + self._clusters)
        route.failed = not ok_flag
        low, high = self._lane.share(sum(totals_C))
        route.arrived_C = []
        start = 0
        for total in totals_C:
            route.arrived_C.append(max(0, min(high, start + total) - max(low, start)))
            start += total

    def reverse(self, route: Route, rows: torch.Tensor, channel: str) -> TwoPhase[torch.Tensor]:
        """Send one result per received token back to the rank that sent the token.

        `rows` holds the results as uint8 [tokens received, bytes per token]. Return the results for this rank's own
        tokens, in the order in which the tokens were sent. They are zeros if the exchange fails.
        """
        row_bytes = rows.shape[1]
        shares = [
            self._lane.share(sum(route.gateway_arrived_C), position) for position in range(self._lane.size)
        ]
        members = self._lane.gather(rows, [high - low for low, high in shares])
        posted: PostedExchange | None = None
        if self.rail is not None and not route.failed:
            send_C = [part.reshape(-1) for part in torch.split(join(members), route.gateway_arrived_C)]
            posted = self._post(route, "combine", send_C, channel)
        yield None if posted is None else partial(self._send, route, posted)
        answers: list[torch.Tensor] | None = None
        if posted is not None:
            totals = [sum(column) for column in zip(*route.lane_sent_LC, strict=True)]
            answers = self._collect(route, posted, [total * row_bytes for total in totals])
        parts: list[torch.Tensor] = []
        if answers is not None:
            parts = split_by_member(answers, route.lane_sent_LC, row_bytes)
        elif self._lane.is_gateway:
            parts = [
                torch.zeros((sum(counts), row_bytes), dtype=torch.uint8) for counts in route.lane_sent_LC
            ]
        return self._lane.scatter(parts, route.sent, row_bytes)


def join(parts: list[torch.Tensor]) -> torch.Tensor:
    """Concatenate tensors, avoiding the copy if only one of them is non-empty."""
    filled = [part for part in parts if part.numel()]
    return filled[0] if len(filled) == 1 else torch.cat(parts)


def group_by_cluster(
    members: list[torch.Tensor], counts_LC: list[list[int]], clusters: int
) -> list[torch.Tensor]:
    """Regroup the tokens that a gateway gathered into one uint8 buffer per destination cluster.

    `members[r]` holds the tokens of rank r, sorted by destination. `counts_LC[r][c]` of them go to cluster c. Within
    each buffer, the tokens are ordered by rank.
    """
    split = [torch.split(rows, counts) for rows, counts in zip(members, counts_LC, strict=True)]
    return [join([pieces[cluster] for pieces in split]).reshape(-1) for cluster in range(clusters)]


def split_by_member(
    answers_C: list[torch.Tensor], counts_LC: list[list[int]], row_bytes: int
) -> list[torch.Tensor]:
    """Split the results that a gateway received among the ranks that sent the tokens.

    `answers_C[c]` holds the results from cluster c. `counts_LC[r][c]` is the number of tokens that rank r sent there.
    Return one uint8 [tokens, row_bytes] tensor per rank, in the order in which that rank sent its tokens.
    """
    per_cluster = [
        torch.split(answer.view(-1, row_bytes), [counts[cluster] for counts in counts_LC])
        for cluster, answer in enumerate(answers_C)
    ]
    return [join([pieces[member] for pieces in per_cluster]) for member in range(len(counts_LC))]
