"""What four unequal clusters fetch of a corpus in one epoch, and how fast a reader tokenizes.

The clusters' readers and one ledger run in this process. The bytes are counted with the byte tokenizer, without the
sample that a start reads. The speed is compared with `tokenizers` alone, on the same documents in memory.
"""

from __future__ import annotations

import gzip
import json
import os
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from benchmarks import fleet
from benchmarks.data.corpus_start import write_file
from moe_fragment.data.corpora.reader import CorpusReader
from moe_fragment.data.corpora.storage import bytes_read
from moe_fragment.data.lane_pool import pack_reports
from moe_fragment.data.lane_state import LaneLedger
from moe_fragment.data.mixture import ClusterData
from moe_fragment.data.plain_text import zstd
from moe_fragment.settings.data import DataConfig
from moe_fragment.train.corpus_batches import new_pool

SHARES = {"ada": 384, "bob": 192, "cyd": 128, "dan": 64}
SEQUENCE_LENGTH = 2048
FORMATS = ("jsonl", "jsonl.gz", "jsonl.zst", "parquet")
_FILE_BYTES = 8_000_000


def write_corpus(text: Path, folder: Path, ending: str, files: int) -> None:
    """Write one file in the format of `ending`, and links to it."""
    folder.mkdir()
    first = folder / f"000.{ending}"
    write_file(text, first, _FILE_BYTES)
    if ending == "parquet":
        texts = [json.loads(row)["text"] for row in first.read_bytes().splitlines()]
        pq.write_table(pa.table({"text": texts}), first, row_group_size=1000)
    elif ending != "jsonl":
        first.write_bytes((gzip if ending.endswith("gz") else zstd).compress(first.read_bytes()))
    for number in range(1, files):
        (folder / f"{number:03}.{ending}").symlink_to(first)


def open_corpus(folder: Path, cache: Path, tokenizer: str) -> ClusterData:
    """Return the data of one cluster, with the held-out fraction that `init` gives a large corpus."""
    fields = {"domains": {"web": {"source": "corpus", "files": str(folder)}}, "cache_dir": str(cache)}
    config = DataConfig(**fields, sequence_length=SEQUENCE_LENGTH, eval_fraction=0.01, tokenizer=tokenizer)
    return ClusterData(config, [*SHARES], 0)


def new_ledger(data: ClusterData, shares: dict[str, int]) -> LaneLedger:
    """Return the ledger of one epoch."""
    pool = new_pool(data, 1)
    pool.nominal = dict(shares)
    pool.deal()
    return LaneLedger(lanes=pool, shares=dict(shares), end=0)


def take_step(ledger: LaneLedger, readers: dict[str, CorpusReader], fetched: Counter[str]) -> None:
    """Read one step on all clusters, including what they prefetch."""
    reports = []
    for name, samples in ledger.next_step().items():
        before = bytes_read.total
        reports.append(pack_reports(readers[name].read(ledger, [name], samples.intervals)[1], 64))
        readers[name].wait_for_prefetch()
        fetched[name] += bytes_read.total - before
    ledger.record_step(0)
    ledger.record_reports(reports)
    ledger.pending = {}


def measure_fetched(folder: Path, cache: Path) -> dict[str, Any]:
    """Return the most that a cluster fetches, relative to its share of the corpus."""
    before = bytes_read.total
    data = open_corpus(folder, cache, "bytes")
    sampled = bytes_read.total - before
    size = data.corpora["web"].files.size_bytes
    ledger = new_ledger(data, SHARES)
    estimate = ledger.remaining
    readers = {name: CorpusReader(data.corpora, horizon_steps=4) for name in SHARES}
    fetched: Counter[str] = Counter()
    while ledger.remaining:
        take_step(ledger, readers, fetched)
    shares = {name: size * share / sum(SHARES.values()) for name, share in SHARES.items()}
    return {
        "size_mb": size / 1e6,
        "sampled_mb": sampled / 1e6,
        "fleet": fetched.total() / size,
        "worst": max(fetched[name] / shares[name] for name in SHARES),
        "error": estimate / ledger.lanes.sources[0].length - 1,
    }


def measure_speed(folder: Path, cache: Path, tokenizer: str, steps: int) -> dict[str, float]:
    """Return the tokens per CPU second of a reader with its ledger, and of the tokenizer alone."""
    data = open_corpus(folder, cache, tokenizer)
    files = data.corpora["web"].files
    texts = [
        each.content
        for unit in files.units(files.train[0], 0, files.train[0].size_bytes)
        for each in unit.documents
    ]
    ledger = new_ledger(data, {"ada": SHARES["ada"]})
    readers = {"ada": CorpusReader(data.corpora, horizon_steps=4)}
    take_step(ledger, readers, Counter())  # fills the buffers
    started_s = time.process_time()
    for _ in range(steps):
        take_step(ledger, readers, Counter())
    ours = steps * SHARES["ada"] * (SEQUENCE_LENGTH + 1) / (time.process_time() - started_s)
    started_s = time.process_time()
    encodings = data.tokenizer.backend_tokenizer.encode_batch_fast(texts, add_special_tokens=False)
    alone = sum(map(len, encodings)) / (time.process_time() - started_s)
    return {"ours": ours, "alone": alone, "ratio": ours / alone}


def main() -> None:
    parser = fleet.command_line("corpus_reading", __doc__)
    parser.add_argument(
        "text", type=Path, help="a folder of JSON Lines files, as `benchmarks.architecture.data` writes"
    )
    parser.add_argument("--tokenizer", default="ibm-granite/granite-3.1-1b-a400m-instruct")
    parser.add_argument("--formats", nargs="+", choices=FORMATS, default=FORMATS)
    parser.add_argument("--files", type=int, default=128, help="each has 8 MB of text")
    parser.add_argument("--steps", type=int, default=5, help="timed steps")
    options = parser.parse_args()
    os.environ["TOKENIZERS_PARALLELISM"] = "false"
    rows = []
    with tempfile.TemporaryDirectory() as directory:
        cache = Path(directory, "cache")
        for ending in options.formats:
            fleet.say(f"reading {ending}")
            folder = Path(directory, ending)
            write_corpus(options.text, folder, ending, options.files)
            speed = measure_speed(folder, cache, options.tokenizer, options.steps)
            rows.append({"format": ending, **measure_fetched(folder, cache), **speed})
    columns = {
        "format": "{format}",
        "stored MB": "{size_mb:,.0f}",
        "sampled MB": "{sampled_mb:.0f}",
        "error of the estimated length": "{error:+.1%}",
        "fetched by the fleet": "{fleet:.2f}",
        "by the worst cluster": "{worst:.2f}",
        "tokens per CPU second": "{ours:,.0f}",
        "against `tokenizers`": "{ratio:.2f}",
    }
    fleet.answer("corpus_reading", {"rows": rows}, fleet.table(columns, rows), as_json=options.json)


if __name__ == "__main__":
    main()
