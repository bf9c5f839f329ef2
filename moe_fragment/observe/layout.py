"""The on-disk format of the run log, shared by the writer and the reader.

Clusters share no file system, and a log may be read during training. Each cluster therefore has its own directory of
append-only files. `metrics.jsonl` has one line of scalars per step. Arrays are stored as fixed-size records in
`traffic.bin`, `load.bin`, `wan.bin` and `chosen.bin`. `schema.json` describes these records.

A step's binary records are written first. The step becomes visible once its line in `metrics.jsonl` is complete.
Readers ignore an incomplete last line or record.

A run that resumes from a checkpoint repeats some steps. Their old lines stay in the file, and readers skip them:

* On resuming from step s, the writer appends `{"resume_step": s}`. This invalidates earlier lines for steps > s.
* A line for step t invalidates earlier lines for steps >= t.
* Events are logged in a separate file and are never invalidated.

A line may have an `absent` list, which names the clusters that missed the step. Such a cluster may have logged the step
itself just before failing. Readers still treat that cluster as absent.

Adding or removing clusters changes the shape of per-cluster arrays. These arrays then continue in new files, such as
`wan-1.bin`. Each period with a fixed list of clusters is called a segment.

Shapes: L MoE layers, C clusters, E experts, K WAN traffic categories. In `chosen.bin`: S tokens, K experts per token.
"""

from __future__ import annotations

import json
import os
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from moe_fragment.observe.step_time import Phase

if TYPE_CHECKING:
    import numpy as np
    import numpy.typing as npt

VERSION = 1
SCHEMA_FILE = "schema.json"
METRICS_FILE = "metrics.jsonl"
EVALUATIONS_FILE = "evaluations.jsonl"
LOSS_METRIC = "metric_"
"""Prefix of the columns that hold the metrics of a loss function."""
EVENTS_FILE = "events.jsonl"
CHANNELS = ("dispatch", "combine", "trunk", "heal")
CLUSTER_AXES = {"traffic.bin": -1, "wan.bin": -3}
"""The position of the cluster axis in the records that have one."""
SAMPLED = 32
"""Number of tokens per cluster, step and layer whose selected experts are logged. At this size, the sample takes about
as much disk space as the per-expert token counts."""
ABSENT = "absent"
"""Key in a metrics row that lists the clusters that missed the step."""
FAILOVER_REPLICAS = "failover_replicas"
"""Optional scalar: how many experts of absent clusters were served by frozen replicas, summed over the layers."""
REPLICA_AGE = "replica_age"
"""Optional scalar: the age, in steps, of the cluster's oldest frozen replica of a trainable expert."""
REPLICA_BYTES = "replica_bytes"
"""Optional scalar: the memory that frozen replicas take, summed over the cluster's ranks."""

STEP_DISCARDED = "step_discarded"
"""Event kind: the step failed on some cluster and was discarded on all clusters."""
STEP_SKIPPED = "step_skipped"
"""Event kind: the optimizer step was skipped because of numerical overflow."""
COMPILING = "compiling"
"""Event kind: a warm-up of `model.compile` begins. The field `cache` is the directory of the compiled kernels."""
COMPILED = "compiled"
"""Event kind: a warm-up of `model.compile` has added `graphs` in `seconds`. `regions` names all that have graphs."""
COMPILE_FAILED = "compile_failed"
"""Event kind: the `regions` run eagerly. If `disagrees` is set, they did compile, but gave wrong results."""
SYNC_POISONED = "sync_poisoned"
"""Event kind: an outer step has left out the implausible update of a `cluster`, which returns to the global weights."""
RESTORING = "restoring"
"""Event kind: a `cluster` exits because its state is corrupt, and restores it when it is started again."""
DROPPED = "dropped"
"""Event kind: a `cluster` was left out too often, and exits for good."""
UNHEALTHY_CHECKPOINT = "unhealthy_checkpoint"
"""Event kind: the checkpoint of this step is not healthy. The fields `corruption` and `divergence` say why."""
SYNC_FAILED = "sync_failed"
"""Event kind: an outer step did not complete on all clusters and will be retried."""
SYNC_REFUSED = "sync_refused"
"""Event kind: the divergence guard rejected an outer step because the trunk replicas were too far apart."""
GONE = "gone"
"""Event kind: a cluster was lost. Optional fields: its name (`cluster`), and whether the experts that only it held are
`masked` and become `stale`."""
PEER_RESTORED = "peer_restored"
"""Event kind: another `cluster` has restored trainable experts from the older step `experts_step`."""
COORDINATOR_OUTAGE = "coordinator_outage"
"""Event kind: the coordinator has been unreachable for the last `seconds`."""
REPLICAS = "replicas"
"""Event kind: frozen replicas have taken the place of a lost cluster's experts, or have been dropped again."""
WAITING = "waiting"
"""Event kind: training has paused until a lost cluster returns. The message gives the reason."""
WAIT_ENDS = ("joined", "resumed", REPLICAS)
"""The event kinds after which paused training continues."""
MASKED = "masked"
"""Event kind: a warning that experts are masked, with the expected cost. The field `setting` names the recipe
setting that masks them even without an outage."""
WENT_BACK = "went_back"
"""Event kind: a start does not continue from the newest checkpoint."""
TOPOLOGY_CHANGED = "topology_changed"
"""Event kind: clusters were added to the run or retired from it."""
WEIGHTS_CHANGED = "weights_changed"
"""Event kind: a rank's weights changed outside any update, which indicates memory corruption."""
RUN_LENGTH = "run_length"
"""Event kind: a run by epochs now ends at `last_step`, because clusters have left or returned."""
UNTRAINED = "untrained"
"""Event kind: the run has ended without training on this many planned `samples`."""
TRACED = "traced"
"""Event kind: a profiler has recorded the steps since `first_step` in `file`, which made them slower."""
UPLOADED = "uploaded"
"""Event kind: a checkpoint is in remote storage. The fields are its `size_bytes`, and the `took_s` of the upload."""
REMOTE_STORAGE = "remote_storage"
"""Event kind: a warning about remote storage, or the progress of a transfer that the run waits for."""

SCALARS = (
    "loss",  # mean over this cluster's loss-bearing tokens of the step, nats
    "tokens",  # loss-bearing tokens of this cluster in the step
    "balance_loss",  # load-balancing loss times its coefficient, added to `loss` in training; only if it applies
    "z_loss",  # router z-loss, likewise
    "learning_rate",
    "grad_norm",  # fleet-wide, before clipping
    "step_s",  # wall clock of the whole step, seconds, as are the four below
    "compute_s",
    "local_wait_s",  # waiting for ranks of the same cluster
    "wan_wait_s",  # waiting for another cluster with nothing left to compute
    "wan_hidden_s",  # WAN transfer time overlapped with compute
    *(phase.value for phase in Phase),  # parts of compute_s; only those that are known
    "remote_rows",  # token activations dispatched to other clusters, once per token and destination
    "local_pairs",  # (token, expert) pairs computed in this cluster for its own tokens
    "remote_pairs",  # (token, expert) pairs of this cluster's tokens computed elsewhere
    "rows_without_dedup",  # activations that would have been sent without deduplication
    "dropped_pairs",  # (token, expert) pairs dropped because the expert is remote and routing is local
    "exchange_every",  # steps between cross-cluster dispatches; only if greater than 1
    "sync_s",  # wall clock of the syncs after the step, seconds, part of step_s
    "trunk_distance",  # RMS distance between trunk replicas relative to the trunk; outer steps only
    "trunk_cosine",  # mean cosine between the clusters' pseudo-gradients; outer steps only
    "bubble",  # idle fraction of the pipeline stages; pipeline parallelism only
    "bubble_expected",  # idle fraction expected with perfectly balanced stages
    "codec_error",  # relative L2 compression error; only in steps that use a codec
    "error_feedback_norm",  # L2 norm of the residual relative to the pseudo-gradients; outer steps only
    "trunk_change",  # L2 norm of this cluster's pseudo-gradient relative to the trunk; outer steps only
    "trunk_behind",  # staleness of this cluster's update in outer steps; asynchronous sync only
    "read_s",  # data loading time of the slowest rank, part of compute_s
    "data_surprise",  # bigram surprisal of the batch given earlier batches, nats; missing early in an attempt
    "data_order",  # additional surprisal if the same tokens were paired at random, nats
    "applied_learning_rate",  # rate the optimizer actually used, on the rank furthest from the schedule
    "input_tokens",  # all tokens of this cluster in the step, including prompts and padding
    "tokens_per_s_per_device",  # input tokens
    "mfu",  # model FLOPs utilization from 0 to 1; only if the device's peak rate is known
    "peak_memory_bytes",  # highest of any rank since its process started
)
"""Per-step metrics that the training loop writes. `loss` and `tokens` are required, and other names are allowed.

Each pipeline stage adds `stage_<number>_idle_s` and `stage_<number>_wan_wait_s`. Each peer cluster adds
`link_<index>_s`: seconds from the first to the last byte of its messages, averaged over rails.
"""


class RunLogError(ValueError):
    """Raised when a run directory cannot be read. The message is suitable for display to the user."""

    def _render_traceback_(self) -> list[str]:
        """Return the lines that IPython shows instead of a traceback."""
        return [f"moe_fragment: {self}"]


class DamagedSchemaError(RunLogError):
    """Raised when `schema.json` is corrupt or incomplete."""


@dataclass(frozen=True, kw_only=True)
class Schema:
    """The contents of `schema.json`, which describes the log files in a cluster's directory."""

    version: int
    """Log format version. Readers reject unknown versions."""
    cluster: str
    """The cluster that wrote this directory."""
    clusters: tuple[str, ...]
    """All clusters of the fleet, in topology order: the C axis of every array."""
    layers: int
    """Number of MoE layers, L."""
    experts: int
    """Experts in each MoE layer, E."""
    channels: tuple[str, ...]
    """Traffic categories under which WAN bytes are counted: the K axis of `wan.bin`."""
    emulated: bool
    """Whether the cross-cluster links were emulated. Every report must disclose this."""
    top_k: int = 0
    """Experts selected per token; 0 if expert choices are not logged."""
    sampled: int = 0
    """Tokens per step and layer whose expert choices are logged."""
    after_step: int = 0
    """The step after which this log began to use `clusters`."""
    earlier: tuple[tuple[int, tuple[str, ...]], ...] = ()
    """The `after_step` and `clusters` of each previous segment, oldest first."""

    def segments(self) -> list[Schema]:
        """Return one schema per segment of the log, oldest first.

        A new segment starts whenever the fleet's list of clusters changes. The last entry is `self`.
        """
        earlier = [
            replace(self, after_step=step, clusters=clusters, earlier=self.earlier[:number])
            for number, (step, clusters) in enumerate(self.earlier)
        ]
        return [*earlier, self]

    def file(self, record: str) -> str:
        """Return the actual file name for a binary log file such as `wan.bin`.

        When the fleet's list of clusters changes, per-cluster data continues in a numbered file such as `wan-1.bin`.
        The returned name is the one for this schema's list of clusters.
        """
        return (
            record.replace(".", f"-{len(self.earlier)}.")
            if self.earlier and record in CLUSTER_AXES
            else record
        )

    def records(self) -> dict[str, np.dtype[Any]]:
        """Return the little-endian record dtype of each binary file: the step number followed by the values."""
        clusters = len(self.clusters)
        records = {
            # tokens of this cluster sent to each cluster (itself included)
            "traffic.bin": _record("<i8", (self.layers, clusters)),
            # tokens of this cluster routed to each expert; int32 because this is the largest array
            "load.bin": _record("<i4", (self.layers, self.experts)),
            # payload bytes to and from each peer: [..., 0] sent, [..., 1] received
            "wan.bin": _record("<i8", (clusters, len(self.channels), 2)),
        }
        if self.top_k:
            # 1-based ids of the experts that the sampled tokens selected; 0 for unused slots
            records["chosen.bin"] = _record("<u2", (self.layers, self.sampled, self.top_k))
        return records

    def check_matches(self, directory: Path, **fields: object) -> None:
        """Check that a resumed run is compatible with the existing log in `directory`.

        `fields` maps attributes of this schema to their values in the resumed run. Any difference raises ValueError.
        """
        for field, value in fields.items():
            if (stored := getattr(self, field)) != value:
                raise ValueError(
                    f"{directory}: cannot resume, the existing log has {field}={stored}, but this run has {value}"
                )

    def write(self, directory: Path) -> None:
        """Write `schema.json` atomically."""
        document = {
            **{
                key: value
                for key, value in asdict(self).items()
                if value or key not in ("after_step", "earlier")
            },
            "records": {
                self.file(name): {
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
            DamagedSchemaError: if the file is corrupt.
            RunLogError: if the file is missing or has an unknown version.
        """
        path = directory / SCHEMA_FILE
        try:
            document = json.loads(path.read_text(encoding="utf-8"))
            version = document["version"]
        except OSError as error:
            raise RunLogError(f"{path}: cannot be read ({error.strerror})") from None
        except ValueError, KeyError, TypeError, RecursionError:
            raise DamagedSchemaError(f"{path}: not a run log schema (damaged or half-written)") from None
        if version != VERSION:
            raise RunLogError(f"{path}: schema version {version!r}, but this package reads version {VERSION}")
        try:
            schema = cls(
                version=version,
                cluster=str(document["cluster"]),
                clusters=tuple(str(name) for name in document["clusters"]),
                layers=int(document["layers"]),
                experts=int(document["experts"]),
                channels=tuple(str(name) for name in document["channels"]),
                emulated=bool(document["emulated"]),
                top_k=int(document.get("top_k", 0)),
                sampled=int(document.get("sampled", 0)),
                after_step=int(document.get("after_step", 0)),
                earlier=tuple(
                    (int(step), tuple(map(str, names))) for step, names in document.get("earlier", ())
                ),
            )
            schema.records()
        except (KeyError, TypeError, ValueError, OverflowError) as error:
            raise DamagedSchemaError(f"{path}: a field is missing or has the wrong type ({error})") from None
        return schema


def surviving(steps: npt.NDArray[np.int64], cuts: npt.NDArray[np.int64]) -> npt.NDArray[np.bool_]:
    """Return a mask of the log rows that are still valid.

    A run that resumes from a checkpoint appends a marker row to the log and repeats the later steps. The mask is False
    for the old rows of those steps and for the marker rows.

    Args:
        steps: [n] the step of each row in file order; -1 for a marker row.
        cuts: [n] row i invalidates all earlier rows with a step >= cuts[i].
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
