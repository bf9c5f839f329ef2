"""Sends the trunk to a rejoining cluster while the fleet keeps training with gradient all-reduce.

In each step, an up-to-date cluster sends one chunk of its weights and optimizer moments, as they were before the step.
The rejoining cluster then runs the same optimizer step as the fleet, using the all-reduced gradients. Chunks that have
arrived therefore stay bitwise equal to the sender's, and nothing is sent twice.

A chunk is sized so that its transfer fits in one step. The Muon optimizer updates whole matrices, so a chunk never
splits such a matrix. Experts that are replicated on several clusters are sent in the same way.

During the transfer, the rejoining cluster trains on no batches of its own, so its outdated trunk is harmless. Its
experts can already process tokens from other clusters, because those clusters compute the experts' inputs.
"""

from __future__ import annotations

import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch

from moe_fragment.fabric import FAILED, OK, FleetError, Transfer
from moe_fragment.fabric.collectives import send_recv
from moe_fragment.fabric.rails import Rail
from moe_fragment.sync.canonical import CanonicalVector
from moe_fragment.sync.catch_up import NO_DONOR, TRANSFER_FAILED, CatchUp
from moe_fragment.sync.replicas import ReplicaLayout, trunk_checksum
from moe_fragment.sync.sharded.rail_vector import RailVector
from moe_fragment.sync.sharded_state import MOMENTS, is_expert, step_counts

_FIRST_PARTS = 4
_FIRST_ELEMENTS = 4 * 2**20
"""The first transfer to a rejoining cluster holds a quarter of a replica group, but at most `_FIRST_ELEMENTS`."""
_MIN_WINDOW_ELEMENTS = 2**16
_MAX_WINDOW_ELEMENTS = 256 * 2**20
_STEP_FRACTION = 0.5
"""Target duration of each transfer to a rejoining cluster, as a fraction of the duration of a training step."""
_MAX_GROWTH = 4.0


@dataclass(frozen=True)
class _Window:
    """A range of the flattened parameters of one replica group (parameters replicated on the same clusters)."""

    group: int
    start: int
    size: int


@dataclass(frozen=True)
class _Progress:
    """The range that a cluster needs next, and its trunk's checksum if a finished catch-up is being verified."""

    window: _Window
    checksum: int


class AllReduceCatchUp(CatchUp):
    """Streams weights and optimizer moments to rejoining clusters, one contiguous range ("window") per step."""

    is_live = True
    _pending: dict[int, _Window]

    def __init__(self, layout: ReplicaLayout) -> None:
        super().__init__(layout)
        self._sizes = [sum(group.sizes.values()) for group in layout.groups]
        self._end = _Window(len(self._sizes), 0, 0)
        """An empty range after the last replica group. It marks a cluster that has received all parameters."""
        self._next = self._end
        """The parameter range that this cluster will request next, provided that the current step is applied."""
        self._verifying: tuple[int, ...] = ()
        """Rejoining clusters that have just received all parameters. The next vote verifies their trunk checksums."""
        self._checksum = 0
        self._incoming: tuple[RailVector, torch.Tensor, Transfer[tuple[bool, float | None]] | None] | None
        self._incoming = None
        self._began_s = 0.0

    def metadata(self) -> float:
        """Return the optimizer's step count for the trunk, which rejoining clusters need."""
        counts = [count for name, count in step_counts(self._shards).items() if not is_expert(name)]
        return float(max(self._fabric.cluster_gather(max(counts, default=0.0))))

    def start(self, newcomers: Sequence[int], step: int, metadata: float) -> None:
        first = self._first_window(0)
        self._pending = dict.fromkeys(newcomers, first)
        self._publish_pending()
        if self._fabric.cluster in newcomers:
            self._next = first
            shared = {name for group in self._layout.groups for name in group.sizes}
            shards = [*self._shards.shards, *self._shards.mirrors]
            for flat in sorted({shard.flat for shard in shards if shard.name in shared}):
                count = torch.tensor(metadata, dtype=torch.float32)
                self._shards.set_moments(flat, {**self._moments(flat), "step": count})

    def begin_step(self, step: int) -> None:
        self._began_s = time.monotonic()
        self._incoming = None
        self._pending = {
            cluster: window for cluster, window in self._pending.items() if cluster in self._fabric.present
        }
        self._publish_pending()
        if self._verifying:
            self._checksum = trunk_checksum(self._shards, self._fabric) % 2**52
        for cluster, window in sorted(self._pending.items()):
            donor = self._donor(cluster, window.group)
            if donor is None and not window.group:
                raise FleetError(NO_DONOR)
            if donor is not None and self._fabric.cluster in (donor, cluster):
                self._start_transfer(donor, cluster, window, step)

    def finish_transfer(self, *, blocking: bool = False) -> bool:
        """On a rejoining cluster, receive one chunk of weights and optimizer moments. Return False on failure.

        This also sizes the next chunk so that its transfer fits within one training step. Pass `blocking=True` if
        training is paused. There is then no step to fit within, so the chunks grow up to the maximum size.
        """
        window = self._pending.get(self._fabric.cluster)
        if window is None:
            return True
        if self._incoming is None:  # no other present cluster holds these experts
            self._next = self._first_window(window.group + 1)
            return True
        vector, values, transfer = self._incoming
        computed_s = time.monotonic() - self._began_s
        arrived, took_s = transfer.wait() if transfer is not None else (True, None)
        if not self._fabric.cluster_min(int(arrived)):
            return False
        for flats, part in zip(self._flats(), values.view(1 + len(MOMENTS), vector.size), strict=True):
            vector.distribute(part, flats)
        growth = _MAX_GROWTH
        if not blocking and took_s:
            growth = min(_MAX_GROWTH, max(1 / _MAX_GROWTH, _STEP_FRACTION * computed_s / took_s))
        wanted = self._fabric.cluster_broadcast(max(_MIN_WINDOW_ELEMENTS, round(window.size * growth)))
        start = window.start + window.size
        self._show_progress(sum(self._sizes[: window.group]) + start, sum(self._sizes))
        left = self._sizes[window.group] - start
        if left:
            self._next = self._window(window.group, start, min(left, wanted, _MAX_WINDOW_ELEMENTS))
        else:
            self._next = self._first_window(window.group + 1)
        return True

    def progress(self) -> _Progress:
        return _Progress(self._next, self._checksum)

    def record_progress(self, ballots: Mapping[int, _Progress]) -> None:
        before = self._pending
        verifying = self._verifying
        this = self._fabric.cluster
        windows = {cluster: ballot.window for cluster, ballot in ballots.items()}
        self._pending = {cluster: window for cluster, window in windows.items() if window != self._end}
        self._verifying = tuple(cluster for cluster in before if windows.get(cluster) == self._end)
        self._checksum = 0
        up_to_date = [cluster for cluster in ballots if cluster not in before and cluster not in verifying]
        if this in verifying and up_to_date and ballots[this].checksum != ballots[up_to_date[0]].checksum:
            self._pending[this] = self._first_window(0)  # prevents the wrong trunk from being saved
            self._publish_pending()
            raise FleetError(
                "the trunk that this cluster received while rejoining differs from that of cluster "
                f"{self._fabric.names[up_to_date[0]]}; restart this cluster to rejoin"
            )
        self._publish_pending()

    def finish(self, step: int, retries: int) -> None:
        was_pending = self._fabric.cluster in self._pending
        while self._pending or self._verifying:
            with self._fabric.commit_scope(step) as scope:
                self.begin_step(step)
                has_arrived = self.finish_transfer(blocking=True)
                verdict = scope.vote(OK if has_arrived else FAILED, self.progress())
                if verdict.outcome != FAILED:
                    self.record_progress(verdict.ballots)
            if verdict.outcome == FAILED:
                retries -= 1
                if retries < 0:
                    raise FleetError(f"{TRANSFER_FAILED} (last error: {self._fabric.failure_reason()})")
        if was_pending:
            self._shards.publish_masters()

    before_stop = finish

    def _first_window(self, group: int) -> _Window:
        """Return the first range of parameters that a rejoining cluster requests from replica group `group`.

        A replica group is the set of parameters that are replicated on the same clusters. If `group` is empty, the next
        non-empty group is used.
        """
        for index, size in enumerate(self._sizes[group:], start=group):
            if size:
                return self._window(index, 0, min(math.ceil(size / _FIRST_PARTS), _FIRST_ELEMENTS))
        return self._end

    def _window(self, group: int, start: int, size: int) -> _Window:
        """Return the range of flattened parameters to send to a rejoining cluster next.

        The range covers `size` elements from offset `start` of parameter group `group`. The Muon optimizer updates a
        matrix as a whole, so a range that would split such a matrix is extended to the matrix's end.
        """
        vector = CanonicalVector(self._layout.groups[group].sizes)
        end = start + size
        for name, first in vector.starts.items():
            if first < end < first + vector.sizes[name] and self._shards.is_orthogonalized(name):
                end = first + vector.sizes[name]
        return _Window(group, start, end - start)

    def _start_transfer(self, donor: int, cluster: int, window: _Window, step: int) -> None:
        vector = self._layout.window(window.group, window.start, window.size)
        if self._fabric.cluster == donor:
            values = torch.cat([vector.collect(flats) for flats in self._flats()])
        else:
            values = torch.empty((1 + len(MOMENTS)) * vector.size)
        transfer = None
        if self._fabric.is_gateway:
            transfer = self._fabric.collective(_timed_transfer, values, donor, cluster, side_step=step)
        if self._fabric.cluster == cluster:
            self._incoming = vector, values, transfer

    def _flats(self) -> list[list[torch.Tensor]]:
        """Return this rank's training state as `[master weights, first moments, second moments]`.

        Each item is a list of flattened buffers. Moments that the optimizer does not keep are filled with zeros.
        """
        masters = self._shards.masters()
        buffers = [(self._moments(flat), master) for flat, master in enumerate(masters)]
        return [masters] + [
            [moments[kind] if kind in moments else torch.zeros_like(master) for moments, master in buffers]
            for kind in MOMENTS
        ]

    def _moments(self, flat: int) -> dict[str, torch.Tensor]:
        """Return the optimizer moments for one of this rank's flattened weight buffers.

        `flat` is the buffer's index. Before the first optimizer step, the moments are zeros.
        """
        held = self._shards.moments(flat)
        master = self._shards.masters()[flat]
        return (
            {**held} if held else {kind: torch.zeros_like(master) for kind in self._shards.moment_kinds(flat)}
        )


def _timed_transfer(
    rail: Rail, cluster: int, clusters: int, values: torch.Tensor, donor: int, receiver: int
) -> float:
    """Send `values` from cluster `donor` to cluster `receiver` and return the duration in seconds."""
    began_s = time.monotonic()
    send_recv(rail, cluster, clusters, values, "heal", donor, receiver)
    return time.monotonic() - began_s
