"""Compare `moe-fragment prepare` with bare `tokenizers` batch encoding, at two corpus sizes ten times apart.

The corpus is the built-in one, cut into documents of 4,000 characters and repeated. `prepare` reads a JSONL file,
hashes it, tokenizes it and writes shards with checksums. The baseline, `encode_batch_fast`, encodes the smaller corpus
from memory and discards the result. Each competitor runs in a forked process on all available cores. Times include
loading the tokenizer, and exclude imports.
"""

from __future__ import annotations

import itertools
import json
import multiprocessing
import os
import resource
import statistics
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

from tokenizers import Tokenizer

from benchmarks import fleet
from moe_fragment.import_speedup import heavy_imports

with heavy_imports():
    from moe_fragment.data.corpus import BUILTIN, TEXT
    from moe_fragment.data.shards import Manifest
    from moe_fragment.data.tokenizer import load_tokenizer
    from moe_fragment.settings.recipe import Recipe
    from moe_fragment.train.data_preparation import prepare_data

DOCUMENT_CHARACTERS = 4000
BATCH_DOCUMENTS = 1000


def run_bare(home: Path, texts: list[str]) -> int:
    """Encode `texts` in batches. Return the token count, with one EOS per text."""
    encode = Tokenizer.from_file(str(home / "tokenizer.json")).encode_batch_fast
    batches = (texts[first : first + BATCH_DOCUMENTS] for first in range(0, len(texts), BATCH_DOCUMENTS))
    return sum(len(encoding) + 1 for batch in batches for encoding in encode(batch))


def run_prepare(home: Path, corpus: Path) -> int:
    """Prepare the JSONL file `corpus` with an empty cache, and return the token count."""
    with tempfile.TemporaryDirectory(dir=home) as scratch:
        domains = {"web": {"source": "files", "files": str(corpus)}}
        data = {"domains": domains, "tokenizer": str(home), "cache_dir": scratch}
        recipe = Recipe.load("demo", [f"data={json.dumps(data)}"])
        list(prepare_data(recipe, workers=len(os.sched_getaffinity(0)), out=Path(scratch)))
        return sum(shard.length for shard in Manifest.read(Path(scratch, "web", "train")).shards)


def measure(run: Callable[[], int]) -> dict[str, float]:
    """Call `run`, and return its token count and the resources used by this process and its children."""
    inherited_kib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    wall_s, cpu_s = time.perf_counter(), sum(os.times()[:4])
    tokens = run()
    peak_kib = max(
        resource.getrusage(who).ru_maxrss for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN)
    )
    return {
        "tokens": tokens,
        "wall_s": time.perf_counter() - wall_s,
        "cpu_s": sum(os.times()[:4]) - cpu_s,
        "peak_mib": (peak_kib - inherited_kib) / 1024,
    }


def compare(home: Path, texts: list[str], turns: int) -> list[dict[str, Any]]:
    """Alternately run both methods on a tenth of `texts`, and `prepare` on all. Return a table row for each."""
    tenth = texts[: len(texts) // 10]
    runs = [("encode_batch_fast", partial(run_bare, home, tenth))]
    for part in (tenth, texts):
        corpus = home / f"{len(part)}.jsonl"
        with corpus.open("w") as file:
            file.writelines(json.dumps({TEXT: text}) + "\n" for text in part)
        runs.append(("prepare", partial(run_prepare, home, corpus)))
    results: list[list[dict[str, float]]] = [[] for _ in runs]
    for turn, (index, (name, run)) in itertools.product(range(turns), enumerate(runs)):
        with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
            results[index].append(last := pool.submit(measure, run).result())
        fleet.say(f"{name}, {turn + 1} of {turns}: {last['tokens']:,} tokens in {last['cpu_s']:.1f} CPU-s")
    assert results[0][0]["tokens"] == results[1][0]["tokens"]

    def speeds(result: list[dict[str, float]], clock: str) -> list[float]:
        return [one["tokens"] / one[clock] for one in result]

    return [
        {
            "method": name,
            **{key: statistics.median(one[key] for one in result) for key in result[0]},
            "cpu_ratio": fleet.median_ratio(speeds(result, "cpu_s"), speeds(results[0], "cpu_s")),
            "wall_ratio": fleet.median_ratio(speeds(result, "wall_s"), speeds(results[0], "wall_s")),
        }
        for (name, _), result in zip(runs, results, strict=True)
    ]


def main() -> None:
    parser = fleet.command_line(
        "prepare",
        __doc__,
        """  peak, MiB      growth of the largest process's resident memory, including memory-mapped text
  CPU ratio      tokens per CPU-second, relative to the baseline
  wall ratio     the same by wall-clock time; needs an idle machine""",
    )
    parser.add_argument("--tokens", type=float, default=1e8, help="size of the larger corpus (default: 1e8)")
    parser.add_argument("--turns", type=int, default=3, help="repetitions of each method (default: 3)")
    parser.add_argument(
        "--tokenizer",
        default="ibm-granite/granite-3.1-1b-a400m-instruct",
        help="directory or hub name (default: %(default)s)",
    )
    options = parser.parse_args()
    tokenizer = load_tokenizer(options.tokenizer)
    corpus = "".join(text for load in BUILTIN.values() for text in load()[TEXT])
    documents = [corpus[at : at + DOCUMENT_CHARACTERS] for at in range(0, len(corpus), DOCUMENT_CHARACTERS)]
    # Batch encoding here would start the tokenizer's thread pool, which forked processes could then not use.
    mean_tokens = statistics.mean(len(tokenizer.backend_tokenizer.encode(text)) for text in documents[::10])
    texts = list(itertools.islice(itertools.cycle(documents), round(options.tokens / mean_tokens)))
    with tempfile.TemporaryDirectory() as home:
        tokenizer.save_pretrained(home)
        rows = compare(Path(home), texts, options.turns)
    columns = {
        "tokens": "{tokens:,.0f}",
        "method": "`{method}`",
        "CPU, s": "{cpu_s:.1f}",
        "wall, s": "{wall_s:.1f}",
        "peak, MiB": "{peak_mib:.0f}",
        "**CPU ratio**": "**{cpu_ratio:.2f}**",
        "wall ratio": "{wall_ratio:.2f}",
    }
    fleet.answer("prepare", {"prepare": rows}, fleet.table(columns, rows), as_json=options.json)


if __name__ == "__main__":
    main()
