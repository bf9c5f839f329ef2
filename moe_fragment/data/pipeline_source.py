"""Reads a script's data for a cross-cluster pipeline, in which every cluster processes the whole global batch."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice, pairwise
from typing import Any

from moe_fragment.data.collated import BatchGroup
from moe_fragment.data.loader import SeekableLoader


class PipelineSource:
    """Collates the same groups of samples on all clusters, whatever their data-parallel sizes.

    Activations cross a link as one stream of tokens per micro-batch. A collator may reorder or concatenate its samples,
    such as all chosen answers before all rejected ones. Clusters agree on the stream only if they call it alike.

    Args:
        loader: the unsharded data.
        replicas: the data-parallel size of each cluster.
    """

    def __init__(self, loader: SeekableLoader, replicas: Sequence[int]) -> None:
        self.fingerprint = loader.fingerprint
        self._loader = loader
        self._replicas = replicas

    def read(self, start: int, count: int, ranges: Sequence[tuple[int, int]]) -> list[Any]:
        """Return one `BatchGroup` per range, divided wherever a micro-batch of any cluster ends."""
        slots = {len(ranges) * replicas for replicas in self._replicas}
        bounds = sorted({count * slot // total for total in slots for slot in range(total + 1)})
        groups = [list(pairwise(bound for bound in bounds if first <= bound <= end)) for first, end in ranges]
        batches = iter(self._loader.read(start, count, [span for group in groups for span in group]))
        return [BatchGroup(list(islice(batches, len(group)))) for group in groups]
