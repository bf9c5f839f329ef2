"""A dataset, and one cluster's copy of the product's data state, driven as `sync/local_steps/data.py` drives it."""

from __future__ import annotations

import pickle
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from moe_fragment.data.data_state import DataState
from moe_fragment.data.ledger import LocalSteps, OuterStepResult
from tests.simulation.audit import Example

_PART = "trunk 0"


class Source:
    """A `RestorableSource` of `size` examples. Like the real ones, it deals them out by the batch shares."""

    is_shared = True
    fingerprint = "examples"

    def __init__(self, size: int, shares: Mapping[str, int]) -> None:
        self._size = size
        self.split = {"shares": dict(shares)}

    def example(self, partition: str, position: int) -> Example:
        shares = self.split["shares"]
        widths = [*shares.values()]
        batch, offset = divmod(position, shares[partition])
        return divmod(batch * sum(widths) + sum(widths[: [*shares].index(partition)]) + offset, self._size)

    def fingerprint_with(self, split: Mapping[str, Any]) -> str:
        return self.fingerprint

    def accepts_split(self, split: Mapping[str, Any]) -> bool:
        return True

    def use_split(self, split: Mapping[str, Any]) -> None:
        self.split = dict(split)

    def partition_widths(self, split: Mapping[str, Any]) -> Sequence[int]:
        return [*split["shares"].values()]

    def continue_after(self, changes: Sequence[Mapping[str, Any]]) -> None:
        raise AssertionError("shared data is never divided again")

    def read_shared(self, samples: Any, ranges: Any) -> list[Any]:
        raise AssertionError("the simulation reads single examples")


class Assignment:
    """Gives one cluster its examples in a run of `steps` full batches.

    Args:
        shares: the configured batch share of each cluster, which follows from the rank counts.
        saved: the result of `save`, or None at the beginning of the run.
    """

    def __init__(
        self, cluster: str, shares: Mapping[str, int], size: int, steps: int, saved: bytes | None
    ) -> None:
        self._cluster = cluster
        self._shares = shares
        self._source = Source(size, shares)
        self._steps = steps
        self._state = (
            DataState.from_json(pickle.loads(saved)) if saved else DataState([*shares], {}, "examples")
        )
        self.local = LocalSteps()

    def resume(self, step: int, present: Collection[str], survivors: Mapping[str, bytes]) -> None:
        """Continue from a checkpoint. `survivors` are the saved states of the clusters with their own weights."""
        reports = {name: LocalSteps(**pickle.loads(saved)["local"]) for name, saved in survivors.items()}
        self._state.ledger.restart(reports)
        self.local = reports.get(self._cluster, self.local)
        self._start(step, present)

    def join(self, step: int, members: Collection[str], running: Collection[str]) -> None:
        self._state.ledger.admit(running)
        self._start(step, members)

    def admit(self, members: Collection[str], running: Collection[str]) -> None:
        self._state.ledger.admit(running)
        self._divide(members)

    def is_last(self, step: int) -> bool:
        self._state.update(step)
        return self._state.last_step == step

    @property
    def checksum(self) -> int:
        return self._state.ledger.checksum()

    def train(self, step: int) -> list[Example]:
        """Return this cluster's examples of `step`, and record that step."""
        ledger = self._state.ledger
        locate = self._state.order.locate
        examples = [self._source.example(*locate(index)) for index in ledger.next_indices()[self._cluster]]
        ledger.record_step(step)
        self.local.record(step, len(examples), is_applied=True)
        return examples

    def merge(self, step: int, reports: Mapping[str, LocalSteps], *, is_final: bool) -> None:
        """Record an outer step, in which the clusters in `reports` have voted."""
        absent = [name for name in self._shares if name not in reports]
        result = OuterStepResult({_PART: step}, [*reports], absent, reports)
        self._state.ledger.record_outer_step(result, is_final=is_final)
        self.local = LocalSteps(last_applied=self.local.last_applied)
        self._divide(reports)

    def save(self) -> bytes:
        self._state.local = self.local
        return pickle.dumps(self._state.to_json())

    def _start(self, step: int, readers: Collection[str]) -> None:
        state = self._state
        state.attach(self._source, self._shares, step, finishes_data=True)
        state.plan(self._steps, sum(self._shares.values()), finishes_data=True)
        state.ledger.captured = {_PART: state.ledger.captured.get(_PART, 0)}
        self._divide(readers)

    def _divide(self, readers: Collection[str]) -> None:
        """Give the whole batch to `readers` if they are few, so that the histories stay short."""
        factor = max(1, len(self._shares) // (2 * len(readers)))
        self._state.ledger.shares = {
            name: share * factor * (name in readers) for name, share in self._shares.items()
        }
