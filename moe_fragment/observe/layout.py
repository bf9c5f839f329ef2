"""What a run directory looks like, shared by the writer and the reader.

Problem: clusters share no file system; a run is watched while it is written, interrupted and resumed.
Method: each cluster owns one directory of append-only files. Scalars are JSON lines; the big arrays are
fixed-size binary records (`traffic.bin`, `load.bin`, `wan.bin`, `chosen.bin`) described by `schema.json`. A step is
recorded when its line in `metrics.jsonl` is complete; its binary records are written before that line.
Anything after the last newline, or after the last whole record, is not there yet.

The rule for several lives of one run: *the later life wins, in file order*. A resumed writer appends
`{"resume_step": s}`, which drops the earlier rows beyond step s, and a row of step t drops the earlier rows
of step t and later. Nothing that a reader may hold is ever rewritten. Events are never dropped.

Clusters that took no part in a step are named in the rows of those that did, in the list `absent`, which is left out
when all were there. Who is named may have written the step too, just before it was lost: what the others say holds.

L MoE layers, C clusters, E experts, K channels; of `chosen.bin` S tokens, K experts per token.
"""

from __future__ import annotations

import json
import os
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import numpy as np
    import numpy.typing as npt

VERSION = 1
SCHEMA_FILE = "schema.json"
METRICS_FILE = "metrics.jsonl"
EVALUATIONS_FILE = "evaluations.jsonl"
EVENTS_FILE = "events.jsonl"
CHANNELS = ("dispatch", "combine", "trunk", "heal")
SAMPLED = 32
"""Tokens of a cluster whose choices are recorded in each step and layer: about as many bytes as the loads take."""
ABSENT = "absent"
"""Field of a step's row that names the clusters that took no part."""

STEP_DISCARDED = "step_discarded"
"""Kind of the event that says: this step failed somewhere in the fleet and was undone everywhere."""
STEP_SKIPPED = "step_skipped"
"""Kind of the event that says: this step overflowed numerically and was not applied."""
SYNC_POISONED = "sync_poisoned"
"""Kind of the event that says: a cluster's contribution to a merge was not finite and was left out."""
SYNC_FAILED = "sync_failed"
"""Kind of the event that says: a merge did not arrive everywhere and is tried again."""
SYNC_REFUSED = "sync_refused"
"""Kind of the event that says: trunk copies were too far apart to be merged."""
WEIGHTS_CHANGED = "weights_changed"
"""Kind of the event that says: weights of a rank changed while nothing wrote to them."""

SCALARS = (
    "loss",  # mean over this cluster's loss-bearing tokens of the step, nats
    "tokens",  # loss-bearing tokens of this cluster in the step
    "learning_rate",
    "grad_norm",  # fleet-wide, before clipping
    "step_s",  # wall clock of the whole step, seconds, as are the four below
    "compute_s",
    "local_wait_s",  # waiting for ranks of the same cluster
    "wan_wait_s",  # waiting for another cluster with nothing left to compute
    "wan_hidden_s",  # WAN transfers that flew while something was computed
    "remote_rows",  # activation rows sent to other clusters (one for each token and remote cluster)
    "local_pairs",  # (token, expert) pairs computed in this cluster for its own tokens
    "remote_pairs",  # (token, expert) pairs of this cluster's tokens computed elsewhere
    "rows_without_dedup",  # rows that one row for each pair would have sent
    "dropped_pairs",  # (token, expert) pairs left out because the expert is elsewhere and tokens stay
    "exchange_every",  # steps from one in which tokens travel to the next; only if not all are
    "sync_s",  # wall clock of the syncs after the step, seconds, part of step_s
    "trunk_distance",  # RMS distance of trunk copies before a merge, relative to the trunk; only in steps with one
    "trunk_cosine",  # mean cosine between the clusters' pseudo-gradients; only in steps with one
    "bubble",  # part of a pipeline's time in which its stages were idle; only with one
    "bubble_expected",  # the same if all stages took the same time
    "codec_error",  # relative L2 error of what a codec sent; only in steps in which it did
    "error_feedback_norm",  # L2 norm of what error feedback adds to the next merge, relative to what the clusters had
    # to contribute to this one by themselves; only in steps with a merge and error feedback
    "trunk_change",  # L2 norm of what this cluster brought to a merge, relative to the trunk; only in steps with one
    "trunk_behind",  # merges of the others that this cluster's push had missed; only of asynchronous merges
    "read_s",  # longest that a rank took to read its sequences, seconds, part of compute_s
    "data_surprise",  # how unlike those read before the step's pairs of tokens are, nats; not in a life's first steps
    "data_order",  # how much more of it the same tokens would bring if they were paired by chance, nats
    "applied_learning_rate",  # what the optimizers had when they stepped; of the rank that is furthest off
)
"""What the training loop writes; others may be added freely, `loss` and `tokens` may not be missing.

Of each stage of a pipeline also `stage_<number>_idle_s` and `stage_<number>_wan_wait_s`, seconds. Of each other
cluster `link_<its index>_s`: seconds from the first byte of its messages to the last, on a rail on average.
"""


class RunLogError(ValueError):
    """A run directory cannot be read; the message is one sentence for people."""

    def _render_traceback_(self) -> list[str]:
        """What IPython shows in place of a stack trace."""
        return [f"moe_fragment: {self}"]


class DamagedSchemaError(RunLogError):
    """A `schema.json` that is not as it was written."""


@dataclass(frozen=True, kw_only=True)
class Schema:
    """Contents of `schema.json`: how to read the files next to it."""

    version: int
    """Layout version; a reader refuses one it does not know."""
    cluster: str
    """The cluster that wrote this directory."""
    clusters: tuple[str, ...]
    """All clusters of the fleet, in topology order: the C axis of every array."""
    layers: int
    """Number of MoE layers, L."""
    experts: int
    """Experts in each MoE layer, E."""
    channels: tuple[str, ...]
    """What WAN bytes are counted under: the K axis of `wan.bin`."""
    emulated: bool
    """Whether the links between clusters were emulated, which every report must say."""
    top_k: int = 0
    """Experts that a token chooses; 0 where no choices are recorded."""
    sampled: int = 0
    """Tokens whose choices are recorded."""

    def records(self) -> dict[str, np.dtype[Any]]:
        """Record type of each binary file: the step number, then the values (little endian)."""
        clusters = len(self.clusters)
        records = {
            # tokens of this cluster sent to each cluster (itself included)
            "traffic.bin": _record("<i8", (self.layers, clusters)),
            # tokens of this cluster routed to each expert, wherever it lives (the largest: 4 bytes)
            "load.bin": _record("<i4", (self.layers, self.experts)),
            # payload bytes to and from each peer: [..., 0] sent, [..., 1] received
            "wan.bin": _record("<i8", (clusters, len(self.channels), 2)),
        }
        if self.top_k:
            # experts that some tokens of this cluster chose, by number from 1; 0 where no token was looked at
            records["chosen.bin"] = _record("<u2", (self.layers, self.sampled, self.top_k))
        return records

    def check_matches(self, directory: Path, **fields: object) -> None:
        """Check that a run with these fields can append to the log in `directory`.

        Raises:
            ValueError: a field differs.
        """
        for field, value in fields.items():
            if (stored := getattr(self, field)) != value:
                raise ValueError(
                    f"{directory}: cannot resume, the log there has {field} {stored}, not {value}"
                )

    def write(self, directory: Path) -> None:
        """Write `schema.json` atomically."""
        document = {
            **asdict(self),
            "records": {
                name: {
                    "dtype": record["values"].base.str,
                    "shape": record["values"].shape,
                    "bytes": record.itemsize,
                }
                for name, record in self.records().items()
            },
        }
        partial = directory / (SCHEMA_FILE + ".partial")
        partial.write_text(json.dumps(document, indent=2) + "\n", encoding="utf-8")
        os.replace(partial, directory / SCHEMA_FILE)

    @classmethod
    def read(cls, directory: Path) -> Schema:
        """Read `schema.json` of one cluster directory.

        Raises:
            DamagedSchemaError: it is.
            RunLogError: the file is missing, or of a version this package does not know.
        """
        path = directory / SCHEMA_FILE
        try:
            document = json.loads(path.read_text(encoding="utf-8"))
            version = document["version"]
        except OSError as error:
            raise RunLogError(f"{path}: cannot be read ({error.strerror})") from None
        except (ValueError, KeyError, TypeError, RecursionError):
            raise DamagedSchemaError(f"{path}: not a run log schema (damaged or half-written)") from None
        if version != VERSION:
            raise RunLogError(f"{path}: schema version {version!r}, but this package reads version {VERSION}")
        try:
            found = cls(
                version=version,
                cluster=str(document["cluster"]),
                clusters=tuple(str(name) for name in document["clusters"]),
                layers=int(document["layers"]),
                experts=int(document["experts"]),
                channels=tuple(str(name) for name in document["channels"]),
                emulated=bool(document["emulated"]),
                top_k=int(document.get("top_k", 0)),
                sampled=int(document.get("sampled", 0)),
            )
            found.records()
        except (KeyError, TypeError, ValueError, OverflowError) as error:
            raise DamagedSchemaError(f"{path}: a field is missing or has the wrong type ({error})") from None
        return found


def surviving(steps: npt.NDArray[np.int64], cuts: npt.NDArray[np.int64]) -> npt.NDArray[np.bool_]:
    """Which rows the later lives of a run leave standing.

    Args:
        steps: [n] step of each row in file order; -1 for a resume marker.
        cuts: [n] what row i does to the rows before it: drops those with a step >= cuts[i].

    Returns:
        [n] mask of the rows to keep (markers are not kept).
    """
    import numpy as np

    if len(steps) == 0:
        return np.zeros(0, dtype=bool)
    lowest_later_cut = np.full(len(steps), np.iinfo(np.int64).max)
    lowest_later_cut[:-1] = np.minimum.accumulate(cuts[::-1])[::-1][1:]
    return (steps >= 0) & (steps < lowest_later_cut)


def _record(dtype: str, shape: tuple[int, ...]) -> np.dtype[Any]:
    import numpy as np

    return np.dtype([("step", "<i8"), ("values", dtype, shape)])
