"""The index of a supervised dataset: which examples form each training sequence, and which are held out.

Building the index takes time and memory in proportion to the number of examples. It is therefore built once, and stored
in the token cache or beside prepared shards. The ranks of a run only memory-map it.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import uuid
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from moe_fragment.data.corpus import permutation, stable_hash
from moe_fragment.data.examples import Examples, pack
from moe_fragment.data.report import ContentReport
from moe_fragment.data.shards import read_table
from moe_fragment.data.shared_cache import get_or_create, write_atomically
from moe_fragment.schema import ConfigError
from moe_fragment.settings.data import DataConfig

_VERSION = 1  # Increment when the same examples would give another index.


class ExampleIndex:
    """The memory-mapped index file at `path`. Raises `ValueError` if the file is damaged.

    Attributes:
        order, bounds: training sequence i consists of the examples `order[bounds[i] : bounds[i + 1]]`.
        held_out: the numbers of the evaluation examples.
        summary: the dataset's `fingerprint`, `statistics` and any `findings`, and whether it `is_templated`.
    """

    def __init__(self, path: Path) -> None:
        table = read_table(path)
        self.order: npt.NDArray[np.int64] = table["order"][0].values.to_numpy()
        self.bounds: npt.NDArray[np.int64] = table["bounds"][0].values.to_numpy()
        self.held_out: npt.NDArray[np.int64] = table["held_out"][0].values.to_numpy()
        self.summary: dict[str, Any] = json.loads(table["summary"][0].as_py())


def stored_index(
    parts: Sequence[Examples], config: DataConfig, cache: Path, *, export: bool, verify: bool
) -> ExampleIndex:
    """Return the index of a dataset. If none is stored for these settings, build it in the directory `cache`.

    Args:
        parts: the training examples, optionally followed by the evaluation examples.
        export: write the index beside the shards of the training examples, so that it is copied with them.
        verify: check an index that is beside the shards by building it again.

    Raises:
        ConfigError: no example has a token with a loss, or verification failed.
    """
    settings = [config.eval_fraction, config.seed if config.packing else None]
    name = f"index-{stable_hash(_VERSION, [part.key for part in parts], settings)}.arrow"
    exported = parts[0].directory / name

    def write(path: Path) -> None:
        table = _build(parts, config)
        with pa.OSFile(str(path), "wb") as file, pa.ipc.new_file(file, table.schema) as writer:
            writer.write_table(table)

    if export:
        write_atomically(exported, exported.with_name(f"{uuid.uuid4().hex}.partial"), write)
    index = None
    with contextlib.suppress(FileNotFoundError, ValueError):
        index = ExampleIndex(exported)
    if index and verify and not export and not read_table(exported).equals(_build(parts, config)):
        raise ConfigError(f"{parts[0].where}: {exported} is damaged; copy it again, or delete it")
    return index or get_or_create(cache / name, write, ExampleIndex)


def _build(parts: Sequence[Examples], config: DataConfig) -> pa.Table:
    """Return the index as a table with one row."""
    width, tables = config.sequence_length + 1, [part.table() for part in parts]
    usable = [_usable(table, width, part.where) for part, table in zip(parts, tables, strict=True)]
    order, held_out, lengths = usable[0], usable[-1], tables[0]["length"].to_numpy()
    if len(parts) == 1:  # split by row, because the examples of one conversation overlap
        rows = tables[0]["row"].to_numpy()[order]
        distinct = np.unique(rows)
        trained = rows < distinct[-max(1, round(len(distinct) * config.eval_fraction))]
        order, held_out = order[trained], order[~trained]
    bounds = np.arange(len(order) + 1)
    if config.packing and len(order):
        shuffled = order[permutation(len(order), config.seed, "packing")]
        groups = list(pack(lengths[shuffled].tolist(), width))
        order, bounds = shuffled[np.concatenate(groups)], np.cumsum([0, *map(len, groups)])
    digests = [hashlib.sha256(table["digest"].to_numpy().tobytes()).hexdigest()[:32] for table in tables]
    summary = {
        "fingerprint": stable_hash(digests),
        "is_templated": any(table["templated"].to_numpy().any() for table in tables),
        "findings": _report(tables).findings(),
        "usable": len(usable[0]),
        "statistics": {
            "format": ", ".join(tables[0]["format"].unique().to_pylist()),
            "rows": sum(table["row"][-1].as_py() + 1 for table in tables),
            "examples": len(order),
            "sequences": len(bounds) - 1,
            "tokens": int(lengths[order].sum()),
            "held_out": len(held_out),
            "truncated": sum(int(table["truncated"].to_numpy().sum()) for table in tables),
            "dropped": sum(map(len, tables)) - sum(map(len, usable)),
        },
    }
    if not summary["findings"]:  # An index of an earlier release must still pass verification.
        del summary["findings"]
    arrays = {"order": order, "bounds": bounds, "held_out": held_out}
    lists = {name: pa.LargeListArray.from_arrays([0, len(array)], array) for name, array in arrays.items()}
    return pa.table({**lists, "summary": [json.dumps(summary)]})


def _report(tables: Sequence[pa.Table]) -> ContentReport:
    report = ContentReport()
    for table in tables:
        if "findings" in table.column_names:
            for findings in table["findings"].drop_null().to_pylist():
                report.merge(json.loads(findings))
    return report


def _usable(table: pa.Table, width: int, where: str) -> npt.NDArray[np.int64]:
    """Return the numbers of the examples that have a token with a loss."""
    if len(usable := np.flatnonzero(table["length"].to_numpy())):
        return usable
    advice = (
        "raise data.sequence_length"
        if table["truncated"].to_numpy().any()
        else "check for empty responses or fully masked labels"
    )
    raise ConfigError(
        f"{where}: none of the {len(table)} examples has a token to train on in its first {width} tokens; {advice}"
    )
