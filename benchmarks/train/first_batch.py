"""Measure the cost of the first batch for two corpus sizes, with each shuffle, prepared data and streaming.

The shuffles locate 256 samples of one of two clusters. Streaming reads 256 sequences of 4,096 byte tokens from local
Parquet files of 2.5 million tokens each. Prefetching is turned off, so that it does not count. Prepared text has the
same tokens. Prepared supervised examples have 16 tokens each. Both use the Feistel shuffle, as large datasets do.
"""

from __future__ import annotations

import random
import tempfile
import time
import tracemalloc
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pyarrow as pa
import pyarrow.parquet as pq

from benchmarks import fleet
from moe_fragment.data import mixture
from moe_fragment.data.domains import Preparation, open_domain
from moe_fragment.data.feistel_order import FeistelOrder
from moe_fragment.data.mixture import ClusterData
from moe_fragment.data.sample_order import SampleOrder, Split
from moe_fragment.data.streaming.reader import StreamReader
from moe_fragment.data.tokenizer import byte_tokenizer
from moe_fragment.settings.data import DataConfig

BATCH, LENGTH, ROWS, ROW_TOKENS = 256, 4096, 1000, 2500
SPLIT = Split({name: {"x": 1.0} for name in "ab"}, {}, {})


def in_memory(tokens: int) -> object:
    return [*map(SampleOrder(SPLIT, "a", {"x": tokens // LENGTH}, 0, {}, 0).locate, range(BATCH))]


def feistel(tokens: int) -> object:
    return [*map(FeistelOrder(SPLIT, "a", "x", tokens // LENGTH, 0, []).index, range(BATCH))]


def config_for(folder: Path, **domain: Any) -> DataConfig:
    return DataConfig(domains={"x": domain}, sequence_length=LENGTH, cache_dir=str(folder / ".cache"))


def first_batch(config: DataConfig) -> ClusterData:
    data = ClusterData(config, ["a"], 0)
    data.sequences(0, BATCH)
    return data


def stream(folder: Path) -> ClusterData:
    return first_batch(config_for(folder, source="hub", path=str(folder), streaming=True))


def measure_prepared(method: str, tokens: int, folder: Path, files: str) -> dict[str, Any]:
    """Prepare the `files` in `folder`, and measure the first batch from the shards."""
    raw, out = config_for(folder, source="files", files=str(folder / files)), folder / method
    open_domain(raw, "x", "a", 1, byte_tokenizer(), preparation=Preparation(1, {"files": out}))
    with mock.patch.object(mixture, "MIN_SEQUENCES", 1):
        return measure(
            method, tokens, partial(first_batch, config_for(folder, source="files", files=str(out)))
        )


def measure(method: str, tokens: int, run: Callable[[], object]) -> dict[str, Any]:
    """Call `run` once for its CPU time, and once for its memory, because tracing slows it down."""
    began_s = time.process_time()
    results = [run()]  # kept, so that Arrow's buffers stay allocated
    cpu_s, arrow_bytes = time.process_time() - began_s, pa.total_allocated_bytes()
    tracemalloc.start()
    results.append(run())
    peak_bytes = tracemalloc.get_traced_memory()[1] + max(0, pa.total_allocated_bytes() - arrow_bytes)
    tracemalloc.stop()
    for result in results:
        if isinstance(result, ClusterData) and result.streams:
            result.streams["x"].close()
    return {"method": method, "tokens": tokens, "cpu_ms": 1e3 * cpu_s, "memory_mb": peak_bytes / 1e6}


def main() -> None:
    legend = "  memory, MB     peak of Python and NumPy, plus the buffers that Arrow holds afterwards"
    options = fleet.command_line("first_batch", __doc__, legend).parse_args()
    rows = [
        measure(method, tokens, partial(run, tokens))
        for method, run in (("in-memory shuffle", in_memory), ("Feistel shuffle", feistel))
        for tokens in (3 * 10**9, 30 * 10**9)
    ]
    table = pa.table({"text": [random.Random(row).randbytes(ROW_TOKENS // 2).hex() for row in range(ROWS)]})
    for files in (4, 40):
        with tempfile.TemporaryDirectory() as folder, mock.patch.object(StreamReader, "_prefetch"):
            for file in range(files):
                pq.write_table(table, f"{folder}/train-{file}.parquet")
            stream(Path(folder)).streams["x"].close()  # pays for imports
            rows.append(measure("streaming", files * ROWS * ROW_TOKENS, partial(stream, Path(folder))))
            rows.append(measure_prepared("prepared text", files * ROWS * ROW_TOKENS, Path(folder), "train-*"))
            pq.write_table(
                pa.table({"input_ids": [[*range(16)]] * files * ROWS}), f"{folder}/examples.parquet"
            )
            rows.append(measure_prepared("prepared examples", files * ROWS * 16, Path(folder), "examples.*"))
    columns = {
        "method": "{method}",
        "tokens": "{tokens:,}",
        "CPU, ms": "{cpu_ms:.0f}",
        "memory, MB": "{memory_mb:.2f}",
    }
    fleet.answer("first_batch", {"first_batch": rows}, fleet.table(columns, rows), as_json=options.json)


if __name__ == "__main__":
    main()
