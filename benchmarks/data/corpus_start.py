"""Time and peak memory of `init`, the dry run and `launch` up to its first step, as a corpus grows.

The corpora consist of links to one JSON Lines file of 50 MB, made from the given text. Each command starts with an
empty cache. The operating system's page cache is warm, so the times do not include a disk or a network.
"""

from __future__ import annotations

import itertools
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import psutil

from benchmarks import fleet

FILE_BYTES = 50_000_000
SIZES = {"200 MB": 4, "2 GB": 40, "1 TB": 20_000}
"""The number of files of each corpus."""
_POLL_S = 0.1
_FIXED = ("train.steps=1", "train.warmup_steps=0", "train.global_batch_size=32", "train.sample_tokens=0")
COLUMNS = {
    "command": "{command}",
    "corpus": "{corpus}",
    "seconds": "{wall_s:.1f}",
    "CPU seconds": "{cpu_s:.1f}",
    "against 200 MB": "{cpu_ratio:.2f}",
    "peak MB": "{peak_mb:,.0f}",
    "memory against 200 MB": "{memory_ratio:.2f}",
}


def write_file(text: Path, target: Path, size_bytes: int = FILE_BYTES) -> None:
    """Repeat the rows of the JSON Lines files in `text`. Each copy of a document gets another beginning."""
    rows = [
        row for file in sorted(text.glob("*.jsonl")) for row in file.read_bytes().splitlines(keepends=True)
    ]
    with target.open("wb") as file:
        for number, row in enumerate(itertools.cycle(rows)):
            file.write(row.replace(b'"text": "', b'"text": "%d ' % (number // len(rows)), 1))
            if file.tell() >= size_bytes:
                return


def measure(home: Path, *words: str) -> dict[str, float]:
    """Run a command, and return its times and the peak memory of all its processes together."""
    started_s = time.monotonic()
    cpu_s: dict[int, float] = {}
    peak_bytes = 0
    with tempfile.TemporaryDirectory() as cache, tempfile.TemporaryFile() as output:
        environment = os.environ | {"XDG_CACHE_HOME": cache, "DS_ACCELERATOR": "cpu"}
        command = [sys.executable, "-m", "moe_fragment.cli", *words]
        process = psutil.Popen(command, cwd=home, env=environment, stdout=output, stderr=subprocess.STDOUT)
        while process.poll() is None:
            resident = 0
            try:
                for member in (process, *process.children(recursive=True)):
                    resident += member.memory_info().rss
                    cpu_s[member.pid] = sum(member.cpu_times()[:2])
            except psutil.NoSuchProcess:
                continue
            peak_bytes = max(peak_bytes, resident)
            time.sleep(_POLL_S)
        if process.returncode:
            output.seek(0)
            sys.exit(output.read().decode())
    return {"wall_s": time.monotonic() - started_s, "cpu_s": sum(cpu_s.values()), "peak_mb": peak_bytes / 1e6}


def main() -> None:
    parser = fleet.command_line("corpus_start", __doc__)
    parser.add_argument(
        "text", type=Path, help="a folder of JSON Lines files, as `benchmarks.architecture.data` writes"
    )
    options = parser.parse_args()
    rows: list[dict[str, Any]] = []
    with tempfile.TemporaryDirectory() as directory:
        home = Path(directory)
        write_file(options.text, home / "text.jsonl")
        for label, files in SIZES.items():
            name = label.replace(" ", "")
            (home / "corpora" / name).mkdir(parents=True)
            for number in range(files):
                (home / "corpora" / name / f"{number:05}.jsonl").symlink_to(home / "text.jsonl")
            commands = {
                "init": ("init", name, f"--data=corpora/{name}", "--size=2M", "--cluster=cpu"),
                "dry run": ("launch", name, "--dry-run"),
                "launch": ("launch", name, *_FIXED),
            }
            for command, words in commands.items():
                fleet.say(f"{command} on {label}")
                rows.append({"command": command, "corpus": label, **measure(home, *words)})
    smallest = {row["command"]: row for row in reversed(rows)}
    for row in rows:
        row["cpu_ratio"] = row["cpu_s"] / smallest[row["command"]]["cpu_s"]
        row["memory_ratio"] = row["peak_mb"] / smallest[row["command"]]["peak_mb"]
    rows.sort(key=lambda row: row["command"])
    fleet.answer("corpus_start", {"rows": rows}, fleet.table(COLUMNS, rows), as_json=options.json)


if __name__ == "__main__":
    main()
