"""Writes one cluster's metrics and events to disk. The `layout` module describes the file format.

One process per cluster owns the writer. Writes are unbuffered, so local readers see each step immediately and a killed
process loses at most the step it was writing.
"""

from __future__ import annotations

import contextlib
import json
import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
import numpy.typing as npt

from moe_fragment.observe import layout
from moe_fragment.observe.layout import ABSENT, CHANNELS, LOSS_METRIC, DamagedSchemaError, Schema

WanBytes = Mapping[str, Mapping[str, Mapping[str, int]]]
"""Payload bytes of one step: peer -> channel -> {"sent": bytes, "received": bytes}."""


class RunWriter:
    """Appends the metrics and events of one cluster to its log directory.

    Args:
        directory: the cluster's directory, `runs/<run>/<cluster>`; created if missing.
        clusters: the names of all clusters in topology order.
        layers: the number of MoE layers.
        experts: the number of experts per MoE layer.
        emulated: whether the cross-cluster links are emulated.
        resume_step: the last step to keep from an existing log (0 keeps none); None for a new run.
        channels: traffic categories under which WAN bytes are counted.
        top_k: experts selected per token; 0 disables logging of expert choices.

    Raises:
        ValueError: if a log exists and either `resume_step` is None or the log belongs to a different cluster or model.
    """

    def __init__(
        self,
        directory: str | Path,
        *,
        cluster: str,
        clusters: Sequence[str],
        layers: int,
        experts: int,
        emulated: bool,
        resume_step: int | None = None,
        channels: Sequence[str] = CHANNELS,
        top_k: int = 0,
    ) -> None:
        self.directory = Path(directory)
        if len(set(clusters)) != len(clusters):
            raise ValueError(f"clusters: a name is used twice in {list(clusters)}")
        if cluster not in clusters:
            raise ValueError(f"cluster: {cluster!r} is not among the clusters {list(clusters)}")
        if resume_step is not None and resume_step < 0:
            raise ValueError(f"resume_step: {resume_step} is negative")
        self.schema = Schema(
            version=layout.VERSION,
            cluster=cluster,
            clusters=tuple(clusters),
            layers=layers,
            experts=experts,
            channels=tuple(channels),
            emulated=emulated,
            top_k=top_k,
            sampled=layout.SAMPLED if top_k else 0,
            after_step=resume_step or 0,
        )
        self.directory.mkdir(parents=True, exist_ok=True)
        self._schema_error = ""
        self._check_existing_log(resume_step)
        self.schema.write(self.directory)
        self._last_step = -1 if resume_step is None else resume_step
        self._records = self.schema.records()
        with contextlib.ExitStack() as files:
            self._metrics, self._evaluations, self._events = (
                files.enter_context(_open_lines(self.directory / name))
                for name in (layout.METRICS_FILE, layout.EVALUATIONS_FILE, layout.EVENTS_FILE)
            )
            self._binary = {
                name: files.enter_context(
                    _open_records(self.directory / self.schema.file(name), dtype.itemsize)
                )
                for name, dtype in self._records.items()
            }
            self._files = files.pop_all()
        if resume_step is not None:
            marker = {"resume_step": resume_step, "time": time.time()}
            _append(self._metrics, marker)
            _append(self._evaluations, marker)
            self.event("resumed", f"resumed after step {resume_step}", step=resume_step)
        if self._schema_error:
            self.event("damaged", f"{self._schema_error}; the file was rewritten")

    def step(
        self,
        step: int,
        scalars: Mapping[str, float],
        wan_bytes: WanBytes,
        traffic_LC: npt.ArrayLike,
        load_LE: npt.ArrayLike,
        absent: Sequence[str] = (),
        chosen_LSK: npt.ArrayLike | None = None,
    ) -> None:
        """Record one completed training step.

        Args:
            step: must be greater than the previously recorded step.
            scalars: metrics by name, including `loss` and `tokens`. Non-finite values are recorded as null.
            wan_bytes: payload bytes by peer cluster, channel (traffic category) and direction (`sent` or
                `received`); omitted entries are zero.
            traffic_LC: [L, C] integers, tokens sent from this cluster to each cluster, by MoE layer.
            load_LE: [L, E] integers, tokens of this cluster routed to each expert, by MoE layer.
            absent: the clusters that missed this step.
            chosen_LSK: [L, S, K] 1-based expert ids of S sampled tokens, with 0 in unused slots. Requires `top_k`.

        Raises:
            KeyError: if a required metric is missing, or a peer, channel or direction is unknown.
            ValueError: if an array has the wrong shape or dtype, a metric is not a number, or `step` did not increase.
        """
        if step <= self._last_step:
            raise ValueError(f"step: {step} is not after step {self._last_step}, which is already recorded")
        line = self._line(step, scalars)
        if absent:
            line[ABSENT] = [self._peer(name, "absent") for name in absent]
        records = {
            "traffic.bin": self._pack("traffic.bin", step, traffic_LC, "traffic_LC"),
            "load.bin": self._pack("load.bin", step, load_LE, "load_LE"),
            "wan.bin": self._pack("wan.bin", step, self._wan_array(wan_bytes), "wan_bytes"),
        }
        if chosen_LSK is not None:
            records["chosen.bin"] = self._pack("chosen.bin", step, chosen_LSK, "chosen_LSK")
        for name, record in records.items():
            _write(self._binary[name], record)
        _append(self._metrics, line)  # written last, because this line commits the step
        self._last_step = step

    def event(self, kind: str, message: str, *, step: int | None = None, **fields: Any) -> None:
        """Record an event at `step`, which defaults to the last recorded step.

        Args:
            kind: a machine-readable category, such as `resumed` or `step_discarded`.
            fields: additional JSON-serializable data.
        """
        event_step = max(self._last_step, 0) if step is None else step
        _append(
            self._events,
            {
                "time": time.time(),
                "step": event_step,
                "kind": kind,
                "message": message,
                "fields": _finite(fields),
            },
        )

    def evaluation(
        self, step: int, loss: float, tokens: int, metrics: Mapping[str, float] | None = None
    ) -> None:
        """Record an evaluation of the weights after `step`: the mean loss, the token count and the loss's metrics."""
        row = {"step": int(step), "loss": _finite(float(loss)), "tokens": int(tokens), "time": time.time()}
        row |= {LOSS_METRIC + name: _finite(float(value)) for name, value in (metrics or {}).items()}
        _append(self._evaluations, row)

    def close(self) -> None:
        """Close all files; further calls on the writer fail."""
        self._files.close()

    def __enter__(self) -> RunWriter:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    def _check_existing_log(self, resume_step: int | None) -> None:
        if not (self.directory / layout.SCHEMA_FILE).exists():
            return
        if resume_step is None:
            raise ValueError(
                f"{self.directory}: already holds a run log; resume it or choose another directory"
            )
        try:
            earlier = Schema.read(self.directory)
        except DamagedSchemaError as error:  # resume has already verified that this is the same run
            self._schema_error = str(error)
            # The cluster lists of previous segments are lost, so their records cannot be read any more.
            segments = len([*self.directory.glob("wan-*.bin")])
            self.schema = replace(self.schema, earlier=((0, ()),) * (segments + bool(segments)))
            return
        fields = ("cluster", "layers", "experts", "channels")
        earlier.check_matches(self.directory, **{field: getattr(self.schema, field) for field in fields})
        if earlier.clusters == self.schema.clusters:
            self.schema = replace(
                self.schema, after_step=min(earlier.after_step, resume_step), earlier=earlier.earlier
            )
        else:
            self.schema = replace(
                self.schema, earlier=(*earlier.earlier, (earlier.after_step, earlier.clusters))
            )
        if (earlier.top_k, earlier.sampled) != (self.schema.top_k, self.schema.sampled):
            (self.directory / "chosen.bin").unlink(missing_ok=True)  # the record size changed

    def _line(self, step: int, scalars: Mapping[str, float]) -> dict[str, Any]:
        for name in ("loss", "tokens"):
            if name not in scalars:
                raise KeyError(f"scalars: the required metric {name!r} is missing")
        line: dict[str, Any] = {"step": int(step), "time": time.time()}
        for name, value in scalars.items():
            if name in ("step", "time", "resume_step", "cluster", ABSENT):
                raise ValueError(f"scalars: the name {name!r} is reserved; rename the metric")
            try:
                number = value if isinstance(value, int) else float(value)
            except TypeError, ValueError:
                raise ValueError(
                    f"scalars: expected a number for the metric {name!r}, got {value!r}"
                ) from None
            line[name] = number if math.isfinite(number) else None
        return line

    def _wan_array(self, wan_bytes: WanBytes) -> npt.NDArray[np.int64]:
        array = np.zeros(self._records["wan.bin"]["values"].shape, dtype=np.int64)
        peers = {name: i for i, name in enumerate(self.schema.clusters)}
        channels = {name: i for i, name in enumerate(self.schema.channels)}
        for peer, by_channel in wan_bytes.items():
            self._peer(peer, "wan_bytes")
            for channel, directions in by_channel.items():
                if channel not in channels:
                    raise KeyError(f"wan_bytes: channel {channel!r} is not one of {list(channels)}")
                if unknown := set(directions) - {"sent", "received"}:
                    raise KeyError(
                        f"wan_bytes: unknown direction keys {sorted(unknown)}; use 'sent' or 'received'"
                    )
                array[peers[peer], channels[channel]] = (
                    directions.get("sent", 0),
                    directions.get("received", 0),
                )
        return array

    def _peer(self, name: str, argument: str) -> str:
        if name not in self.schema.clusters or name == self.schema.cluster:
            peers = list(self.schema.clusters)
            raise KeyError(
                f"{argument}: {name!r} is not a peer of {self.schema.cluster!r}; expected another cluster in {peers}"
            )
        return name

    def _pack(self, name: str, step: int, values: npt.ArrayLike, argument: str) -> bytes:
        record_type = self._records[name]
        wanted = record_type["values"]
        array = np.asarray(values)
        if array.shape != wanted.shape:
            raise ValueError(f"{argument}: expected shape {wanted.shape}, got {array.shape}")
        if array.dtype.kind not in "iu":
            raise ValueError(f"{argument}: expected an integer dtype, got {array.dtype}")
        if array.size and (array.min() < 0 or array.max() > np.iinfo(wanted.base).max):
            raise ValueError(
                f"{argument}: a count is negative or above {np.iinfo(wanted.base).max}; "
                f"got counts from {array.min()} to {array.max()}"
            )
        record = np.zeros((), dtype=record_type)
        record["step"] = step
        record["values"] = array
        return record.tobytes()


def _finite(value: Any) -> Any:
    """Replace NaN and infinity with None recursively, because JSON cannot represent them."""
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if isinstance(value, Mapping):
        return {str(key): _finite(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [_finite(item) for item in value]
    return value


def _append(file: BinaryIO, row: Mapping[str, Any]) -> None:
    """Append a JSON line in a single write, so that only the last line of a file can be incomplete."""
    _write(file, json.dumps(row, separators=(",", ":"), allow_nan=False).encode() + b"\n")


def _write(file: BinaryIO, data: bytes) -> None:
    written = file.write(data)
    if written != len(data):
        raise OSError(f"{file.name}: only {written} of {len(data)} bytes were written (is the disk full?)")


# An interrupted attempt may leave an incomplete last line or record. It must be truncated before appending, which is
# safe because readers never consume it.


def _open_lines(path: Path) -> BinaryIO:
    file = open(path, "ab", buffering=0)  # noqa: SIM115 (kept open, `close` closes it)
    size = file.tell()
    valid_size = size
    with open(path, "rb") as reader:
        while valid_size > 0:
            start = max(0, valid_size - 65536)
            reader.seek(start)
            newline = reader.read(valid_size - start).rfind(b"\n")
            if newline >= 0:
                valid_size = start + newline + 1
                break
            valid_size = start
    if valid_size != size:
        file.truncate(valid_size)
    return file


def _open_records(path: Path, record_bytes: int) -> BinaryIO:
    file = open(path, "ab", buffering=0)  # noqa: SIM115 (kept open, `close` closes it)
    size = file.tell()
    if size % record_bytes:
        file.truncate(size - size % record_bytes)
    return file
