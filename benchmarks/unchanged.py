"""Check that this tree trains bit-identically to an earlier commit, also after a resume.

The commit is unpacked into a separate directory, and both versions run with the installed dependencies. They are used
only through the command line and their stored files. Requires a git checkout with history.

Every case compares an undisturbed run: the logged losses, norms and token counts, and the final checkpoint. Of a
checkpoint, all tensors are compared, and the manifest's sync state, data positions and dropping thresholds.

The cases that start with the name of a sync strategy cover all nine. They also compare a mid-run checkpoint, and a
resume: both versions continue copies of the run directory that the earlier commit wrote, without its final checkpoint.
With `overlapped_local_sgd` and `streaming_diloco`, that checkpoint must have an outer step in flight, and with the
asynchronous strategies a push whose reply is not yet applied. One case resumes on empty disks from an encrypted bucket.

The asynchronous strategies depend on timing, so they run in restricted settings:

* `parameter_server` with one cluster and a push in every step waits for each reply, and is deterministic.
* `decoupled` never waits for a reply. It runs with a quorum of all clusters, and evaluates over an emulated link after
  every step, so that each reply arrives before the next step.
* `parameter_server` with two clusters applies pushes as they arrive. It also evaluates after every step, and a slow
  link fixes the order of the pushes.

The last two have a margin of about 0.2 s. If one differs on an overloaded machine, repeat it without `--cache`.

Not covered: partial quorums, grace periods, `scale_interval_by_speed`, the wait at the staleness bound, replies that
take several steps, other settings that depend on measured time (`train.shares: auto`, `traffic_budget_fraction`,
checkpoints by time), failures and rejoins during a run, training scripts, and GPUs.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import importlib.metadata
import io
import json
import platform
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from benchmarks import fleet
from benchmarks import unchanged_results as results
from benchmarks import unchanged_versions as versions
from benchmarks.unchanged_cases import CASES, RECIPE, SAVED, Case
from benchmarks.unchanged_results import Result
from benchmarks.unchanged_versions import RUN, RunError, Version

PARTS = ("undisturbed", "mid-run", "resumed")
COLUMNS = """\
  values       the numbers, tensors and manifest entries of the earlier commit that were compared
  undisturbed  how many of them differ or are missing in the log and final checkpoint of an undisturbed run
  mid-run      the same for the checkpoint that this run wrote on the way
  resumed      the same for the log and final checkpoint after a resume from the earlier commit's mid-run checkpoint
  added        entries that only this tree has; they do not fail the check"""
_LIBRARIES = ("torch", "deepspeed", "transformers", "tokenizers", "numpy")
_BUCKET = "store"


def train(version: Version, case: Case, recipe: Path, home: Path) -> dict[str, Result]:
    """Train a case from the start in `home`, and return the results by part."""
    version.launch(home, str(recipe), *case.settings)
    run = home / RUN
    parts = {"undisturbed": results.read_log(run) | results.read_checkpoint(run, case.steps)}
    if not case.shipped:
        parts["mid-run"] = results.read_checkpoint(run, SAVED)
    return parts


def interrupt(version: Version, case: Case, home: Path, interrupted: Path) -> None:
    """Turn the finished run in `home` into the files that a crash after the mid-run checkpoint would leave."""
    for cluster in (home / RUN).iterdir():
        if cluster.is_dir():
            shutil.rmtree(results.checkpoint_path(cluster, case.steps))
    if case.in_flight:
        results.check_in_flight(home / RUN, SAVED)
    interrupted.mkdir()
    if not case.from_bucket:
        shutil.copytree(home / RUN, interrupted / RUN)
        return
    # A finished run uploads its final checkpoint and may skip earlier ones. This run has no later one to upload.
    endless = ("train.steps=100000", "train.checkpoint_every=0", f"train.remote_storage={home / _BUCKET}")
    with version.launched(home, str(RECIPE), *case.settings, *endless) as process:
        version.wait_for_upload(process, home / _BUCKET / RUN.name, SAVED)
        (home / _BUCKET).rename(interrupted / _BUCKET)
    if any(b'"step"' in path.read_bytes() for path in interrupted.rglob("*") if path.is_file()):
        raise RunError("the bucket is not encrypted")


def resume(version: Version, case: Case, interrupted: Path, home: Path) -> Result:
    """Continue a copy of an interrupted run in `home`, and return the result."""
    shutil.copytree(interrupted, home)
    bucket = [f"train.remote_storage={home / _BUCKET}"] if case.from_bucket else []
    started_s = time.time()
    version.launch(home, str(RECIPE), *case.settings, *bucket)
    run = home / RUN
    results.check_resumed(run, SAVED, started_s)
    return results.read_log(run, started_s) | results.read_checkpoint(run, case.steps)


def compare(old: dict[str, Result], new: dict[str, Result]) -> dict[str, Any]:
    """Return the counts of a row, and the first differences of each part."""
    row: dict[str, Any] = {"values": sum(map(len, old.values())), "added": 0, "first": []}
    for part, expected in old.items():
        actual = new[part]
        differing = [key for key, value in expected.items() if actual.get(key) != value]
        row[part] = len(differing)
        row["added"] += len(actual.keys() - expected.keys())
        row["first"] += [f"{part}: {key}: {expected[key]} -> {actual.get(key)}" for key in differing[:3]]
    return row


def check(
    case: Case, recipe: Path, before: Callable[[], Version], after: Version, entry: Path, work: Path
) -> dict[str, Any]:
    """Compare one case. `entry` caches the earlier commit's results and interrupted run."""
    stored = entry / "results.json"
    interrupted = entry / "interrupted"
    if not stored.exists():
        shutil.rmtree(entry, ignore_errors=True)
        entry.mkdir(parents=True)
        try:
            old = train(before(), case, recipe, work / "old")
            if not case.shipped:
                interrupt(before(), case, work / "old", interrupted)
                old["resumed"] = resume(before(), case, interrupted, work / "old-resumed")
        except RunError as error:
            raise RunError(f"with the earlier commit, {error}") from None
        stored.write_text(json.dumps(old))
    new = train(after, case, recipe, work / "new")
    if not case.shipped:
        new["resumed"] = resume(after, case, interrupted, work / "new-resumed")
    return compare(json.loads(stored.read_text()), new)


def cache_key(commit: str, case: Case) -> str:
    """Return a digest of what determines the earlier commit's results. Rounding differs between CPU models."""
    lines = Path("/proc/cpuinfo").read_text().splitlines()
    cpu = sorted({line for line in lines if line.startswith(("model name", "flags", "Features"))})
    libraries = [importlib.metadata.version(name) for name in _LIBRARIES]
    reader = Path(results.__file__).read_text()
    causes = (commit, case, RECIPE.read_text(), reader, platform.python_version(), libraries, cpu)
    return hashlib.sha256(repr(causes).encode()).hexdigest()[:16]


def unpack(commit: str, directory: Path) -> None:
    """Write the files of a commit to `directory`."""
    packed = subprocess.check_output(["git", "archive", commit], cwd=fleet.ROOT)
    with tarfile.open(fileobj=io.BytesIO(packed)) as archive:
        archive.extractall(directory)


def main() -> None:
    parser = fleet.command_line("unchanged", __doc__, COLUMNS)
    parser.add_argument("commit", help="the commit to compare with")
    parser.add_argument(
        "--only",
        action="append",
        metavar="TEXT",
        help="run only cases whose name contains this text; repeatable",
    )
    parser.add_argument("--cache", type=Path, metavar="DIR", help="keep and reuse the commit's results here")
    parser.add_argument(
        "--keep", type=Path, metavar="DIR", help="keep all runs in a new folder of this directory"
    )
    parser.add_argument(
        "--cold", action="store_true", help="start processes normally instead of forking them"
    )
    options = parser.parse_args()
    lookup = ["git", "rev-parse", "--verify", "--quiet", f"{options.commit}^{{commit}}"]
    commit = subprocess.run(
        lookup, cwd=fleet.ROOT, stdout=subprocess.PIPE, text=True, check=False
    ).stdout.strip()
    if not commit:
        parser.error(f"git does not know the commit {options.commit}")
    for text in options.only or ():
        if not any(text in label for label in CASES):
            parser.error(f"no case contains {text!r}; the cases are:\n  " + "\n  ".join(CASES))
    labels = [label for label in CASES if any(text in label for text in options.only or [""])]
    rows = []
    with contextlib.ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="unchanged-")))
        source = home / "before"
        unpack(commit, source)
        cache = (options.cache or home / "cache").resolve()
        if options.keep:
            options.keep.mkdir(parents=True, exist_ok=True)
            home = Path(tempfile.mkdtemp(dir=options.keep.resolve()))
            fleet.say(f"unchanged: the runs are in {home}")
        before = functools.cache(lambda: stack.enter_context(versions.start(source, cold=options.cold)))
        after = stack.enter_context(versions.start(fleet.ROOT, cold=options.cold))
        for label in labels:
            case = CASES[label]
            name = "-".join("".join(letter if letter.isalnum() else " " for letter in label).split())
            recipe = source / "recipes" / f"{case.shipped}.yaml" if case.shipped else RECIPE
            row = dict.fromkeys(("values", *PARTS, "added"), "") | {"first": []}
            started_s = time.monotonic()
            try:
                row |= check(
                    case, recipe, before, after, cache / f"{name}-{cache_key(commit, case)}", home / name
                )
                verdict = "DIFFERS" if row["first"] else "identical"
            except RunError as error:
                row["first"] = [str(error)]
                verdict = "FAILED"
            rows.append({"case": label, "verdict": verdict} | row)
            headline = f"unchanged: {label}: {verdict} ({time.monotonic() - started_s:.0f} s)"
            fleet.say("\n  ".join([headline, *row["first"]]))
    headings = ("case", "verdict", "values", *PARTS, "added")
    table = fleet.table({heading: f"{{{heading}}}" for heading in headings}, rows)
    fleet.answer("unchanged", {"rows": rows}, table, as_json=options.json)
    sys.exit(any(row["first"] for row in rows))


if __name__ == "__main__":
    main()
