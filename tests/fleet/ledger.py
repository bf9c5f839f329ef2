"""Works out which examples a model contains, from what `tests.fleet.spot_rank` has seen in the ranks.

The records form a graph whose nodes are hashes of the trainable weights. A step leads from one node to the next and
adds the examples that had a gradient. An outer step joins the nodes of several clusters. Walking back from the final
weights therefore passes exactly the steps that are in them, whatever was saved, restored or discarded on the way.

After an overlapped outer step, a *rebase* leads from the new global weights to a cluster's own. It adds the examples of
the steps that the cluster took during the transfer.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import torch

CONTROL_FILE = "control.json"
LEDGER_FILE = "ledger-{}.jsonl"
PARTS = ("trunk", "experts")
"""The parts of the weights that an outer step merges separately. Each has its own graph."""
Record = dict[str, Any]


class LedgerError(AssertionError):
    """The weights do not descend from one history of observed steps."""


def split_parts(weights: Mapping[str, torch.Tensor]) -> dict[str, list[torch.Tensor]]:
    """Divide named weights into `PARTS`."""
    parts: dict[str, list[torch.Tensor]] = {part: [] for part in PARTS}
    for name, weight in weights.items():
        parts["experts" if ".experts." in name else "trunk"].append(weight)
    return parts


def hash_values(tensors: Iterable[torch.Tensor]) -> str:
    """Hash the nonzero values of `tensors`, in sorted order, because an export names and arranges them differently."""
    values = torch.cat([tensor.detach().float().flatten() for tensor in tensors]).numpy()
    values = values[values != 0]
    values.sort()
    return hashlib.sha256(values.tobytes()).hexdigest()[:16]


def weights_of(state: str) -> str:
    """Return a node's hash, without the labels of the updates that have not changed the weights."""
    return state.partition("+")[0]


def read_records(machine: Path) -> list[Record]:
    """Return the records of all ranks that ran in the directory `machine`, oldest first."""
    records = []
    for path in machine.glob(LEDGER_FILE.format("*")):
        for line in path.read_bytes().splitlines():
            with contextlib.suppress(ValueError):  # the rank was killed while it wrote the line
                records.append({**json.loads(line), "machine": machine.name})
    return sorted(records, key=lambda record: record["time"])


def _remove_unlabelled_merges(records: list[Record]) -> list[Record]:
    """Remove the second view of an outer step that has left the global weights unchanged.

    A cluster that finishes its catch-up in that step sees its own weights change, so it gives them no label.
    """
    unchanged = {
        (record["step"], weights_of(record["after"]))
        for record in records
        if record["kind"] == "merge" and record["after"] != weights_of(record["after"])
    }
    return [
        record
        for record in records
        if record["kind"] != "merge" or (record["step"], record["after"]) not in unchanged
    ]


class Ledger:
    """The records of one part of the weights, from all machines of a run, which are given by their directories."""

    def __init__(self, machines: Iterable[Path], part: str) -> None:
        records = [
            record for machine in machines for record in read_records(machine) if record["part"] == part
        ]
        records.sort(key=lambda record: record["time"])
        self._origins: dict[str, list[Record]] = defaultdict(list)
        self._offers: dict[tuple[int, int], list[Record]] = defaultdict(list)
        self._latest: dict[str, str] = {}
        self._initial = next(record["before"] for record in records if record["kind"] == "step")
        for record in _remove_unlabelled_merges(records):
            if record["kind"] == "offer":
                self._offers[record["cluster"], record["step"]].append(record)
            else:
                self._origins[record["after"]].append(record)
                self._latest[weights_of(record["after"])] = record["after"]

    def examples_in(self, weights: str) -> Counter[int]:
        """Count how often each example was trained into the weights with this hash.

        Raises:
            LedgerError: the weights have an unobserved or corrupted ancestor, or merge several histories.
        """
        weights, examples = self._local_steps(self._latest.get(weights, weights))
        while weights != self._initial:
            merge = self._origins[weights][0]
            branches = [self._local_steps(self._offered(cluster, merge)) for cluster in merge["clusters"]]
            bases = {base for base, _ in branches}
            if len(bases) != 1:
                raise LedgerError(f"the outer step {merge} merges clusters with different global weights")
            (weights,) = bases
            for _, trained in branches:
                examples += trained
        return examples

    def _offered(self, cluster: int, merge: Record) -> str:
        """Return the weights with which `cluster` entered an outer step."""
        offers = [offer for offer in self._offers[cluster, merge["step"]] if offer["time"] < merge["time"]]
        if not offers:
            raise LedgerError(f"cluster {cluster} never reached the outer step {merge}")
        return str(offers[-1]["weights"])

    def _local_steps(self, weights: str, until: str = "") -> tuple[str, Counter[int]]:
        """Walk back to `until` or the last outer step. Return its weights, and the examples that were trained since."""
        examples = Counter[int]()
        while weights != self._initial:
            if not self._origins[weights]:  # A restarted rank does not know the labels.
                weights = self._latest.get(weights, weights)
            if weights == until:
                break
            if not self._origins[weights]:
                raise LedgerError(f"no observed step or outer step has produced the weights {weights}")
            origin = self._origins[weights][0]
            if origin["kind"] == "merge":
                break
            if origin["kind"] == "corruption":
                raise LedgerError(f"the model contains the corrupted weight of {origin['machine']}")
            if origin["kind"] == "rebase":
                examples += self._trained_during_transfer(origin)
            # A restart may repeat a step exactly. Each rank's part of it counts once.
            steps = [record for record in self._origins[weights] if record["kind"] == "step"]
            for batch in {step["rank"]: step["examples"] for step in steps}.values():
                examples.update(batch)
            weights = origin["before"]
        return weights, examples

    def _trained_during_transfer(self, rebase: Record) -> Counter[int]:
        captured = self._offered(rebase["cluster"], rebase)
        start, examples = self._local_steps(rebase["local"], until=captured)
        if weights_of(start) != weights_of(captured):
            raise LedgerError(f"the local weights of {rebase} do not descend from those that were sent")
        return examples
