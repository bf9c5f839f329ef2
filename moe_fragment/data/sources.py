"""Optional interfaces through which a source of batches lets the fleet divide its data."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol, runtime_checkable

from moe_fragment.data.sample_pool import SharedOrder


@dataclass(frozen=True)
class StepSamples:
    """The samples of one step, as indices into the shared order."""

    order: SharedOrder
    by_cluster: Mapping[str, Sequence[int]]
    own: Sequence[int]
    """The samples that this cluster processes. Never empty, so that a placeholder batch can be read."""

    @property
    def stride(self) -> int:
        """The amount by which the indices probably grow in the next step."""
        return sum(map(len, self.by_cluster.values()))


@runtime_checkable
class DividedSource(Protocol):
    """A `BatchSource` that gives each cluster a different partition of the data."""

    split: dict[str, Any]
    """A JSON description of the partitions, which is saved in checkpoints."""

    def continue_after(self, changes: Sequence[Mapping[str, Any]]) -> None:
        """Skip the samples that were already read before the data was divided among other clusters.

        `changes` has one record for each such division, with the keys of `Progress.topology_changes`. There must be at
        least one record.
        """


@runtime_checkable
class RestorableSource(DividedSource, Protocol):
    """A `DividedSource` that can keep the partitions of an earlier start, although the batch shares have changed."""

    is_shared: bool
    """Whether every cluster can read every partition, with `read_shared`."""

    def fingerprint_with(self, split: Mapping[str, Any]) -> str:
        """Return the fingerprint that the current data has if it is divided as in `split`."""

    def accepts_split(self, split: Mapping[str, Any]) -> bool:
        """Return whether the partitions of `split` still give the mixture of data that is configured."""

    def use_split(self, split: Mapping[str, Any]) -> None:
        """Divide the data as in `split`, which `accepts_split` has accepted."""

    def partition_widths(self, split: Mapping[str, Any]) -> Sequence[int] | None:
        """Return the batch shares for which `split` was made, if it shows them."""

    def read_shared(self, samples: StepSamples, ranges: Sequence[tuple[int, int]]) -> list[Any]:
        """Return one micro-batch for each half-open range of `samples.own`."""


@runtime_checkable
class MixedSource(RestorableSource, Protocol):
    """A `RestorableSource` that may mix shared and site-local data. `read_shared` then reads both kinds."""

    def site_local_patterns(self, split: Mapping[str, Any]) -> dict[str, str]:
        """Return `SiteLocalData.patterns` for the partitions of `split`; empty unless the data has both kinds."""
