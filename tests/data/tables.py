"""Write the same rows in every supported file format."""

from __future__ import annotations

import csv
import json
import zipfile
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
from datasets import Dataset

from moe_fragment.settings.data import DataConfig

FORMATS = (
    "jsonl",
    "json",
    "indented.json",
    "csv",
    "tsv",
    "jsonl.gz",
    "jsonl.zst",
    "zip",
    "parquet",
    "arrow",
    "saved",
)


def write_rows(folder: Path, rows: list[dict[str, Any]], ending: str) -> Path:
    path = folder / f"rows.{ending}"
    columns = list(dict.fromkeys(column for row in rows for column in row))
    if ending in ("parquet", "arrow", "saved"):
        table = pa.table({column: [row.get(column) for row in rows] for column in columns})
        if ending == "parquet":
            pq.write_table(table, path, row_group_size=1000)
        elif ending == "saved":
            Dataset(table).save_to_disk(path)
        else:
            with pa.ipc.new_file(path, table.schema) as file:
                file.write_table(table, 1000)
    elif ending in ("csv", "tsv"):
        with path.open("w", newline="") as text:
            writer = csv.DictWriter(text, columns, delimiter="," if ending == "csv" else "\t")
            writer.writeheader()
            for row in rows:
                writer.writerow(
                    {
                        key: json.dumps(cell) if isinstance(cell, list | dict) else cell
                        for key, cell in row.items()
                    }
                )
    elif ending.endswith("json"):
        path.write_text(json.dumps(rows, indent=None if ending == "json" else 1))
    else:
        lines = "".join(f"{json.dumps(row)}\n" for row in rows).encode()
        if ending == "zip":
            with zipfile.ZipFile(path, "w") as archive:
                archive.writestr("rows.jsonl", lines)
        else:
            with pa.output_stream(path) as stream:
                stream.write(lines)
    return path


def files_config(path: Path, **fields: Any) -> DataConfig:
    """Return the settings of one dataset, named `own`, with a cache beside it."""
    domains = {"own": {"source": "files", "files": str(path)}}
    return DataConfig.model_validate({"domains": domains, "cache_dir": str(path.parent / "cache"), **fields})
