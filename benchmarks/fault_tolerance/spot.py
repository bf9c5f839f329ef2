"""Preempt and kill the machines of three clusters at random, and check that no saved step is lost.

Each cluster runs `moe-fragment join` with an encrypted bucket on SeaweedFS (`make seaweedfs`). Every replacement starts
on an empty disk. Repeating the command skips the runs that have passed. The files of failed runs are kept.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks import fleet
from benchmarks.fault_tolerance.spot_episodes import SCHEDULES, Episode
from benchmarks.fault_tolerance.spot_platform import CampaignError, Platform
from benchmarks.fault_tolerance.spot_run import CHECKPOINT_EVERY, CLUSTERS, MODES, SpotRun, write_recipe
from moe_fragment.coordination import SECRET, Coordinator
from moe_fragment.launch.interruption import RETRY_NOTE
from tests import seaweedfs
from tests.fleet.spot import FLEET_SECRET, OBSERVER, RUN, Machine
from tests.patience import scale_timeout
from tests.s3 import BUCKET

STEPS = 200
COLUMNS = """\
  restarts   by `join` on the same machine / by the platform after exit code 75 / after a failure, which it counts
  repeated   for each total outage, the steps that had been trained after the step of the resume
  target     the checkpoint interval plus the median number of steps during an upload"""


def run_episodes(home: Path, mode: str, episodes: Sequence[Episode], steps: int, seed: str) -> dict[str, Any]:
    """Train one run through `episodes`, and return its figures. The environment names the S3 server and the secret."""
    started_s = time.monotonic()
    storage = f"s3://{BUCKET}/{home.name}"
    problem = ""
    with contextlib.ExitStack() as stack:
        coordinator = Coordinator(len(CLUSTERS), host="127.0.0.1", heartbeat_timeout_s=scale_timeout(10.0))
        stack.callback(coordinator.close)
        recipe = write_recipe(home, mode, steps, storage, coordinator.address)

        def start(cluster: str) -> Machine:
            directory = home / f"{len(platform.machines):02d}-{cluster}"
            return Machine(directory, recipe, cluster, (), [OBSERVER], {})

        platform = Platform(home, CLUSTERS, start)
        stack.callback(platform.close)
        run = SpotRun(home, platform, f"{storage}/{RUN}", steps, seed)
        try:
            for episode in episodes:
                platform.note(episode.__name__)
                episode(run)
            run.finish()
        except CampaignError as error:
            problem = str(error)
            platform.note(problem)
    logs = [path.read_text(errors="replace") for path in home.glob(f"*/runs/{RUN}/*/launcher.log")]
    return {
        "seed": seed,
        "preemptions": run.faults.count("SIGTERM"),
        "kills": run.faults.count("SIGKILL"),
        "join_restarts": sum(log.count(f"launch: {RETRY_NOTE}") for log in logs),
        "requested_restarts": platform.requested_restarts,
        "failures": platform.failures.total(),
        "repeated_steps": [outage["trained"] - outage["resumed"] for outage in run.outages],
        "target_steps": CHECKPOINT_EVERY + run.upload_steps(),
        "duration_s": time.monotonic() - started_s,
        "problem": problem,
    }


def _run_once(out: Path, mode: str, seed: int, number: int) -> dict[str, Any]:
    """Return the figures of a mode's run `number`, from `out` if it has already passed."""
    name = f"{mode}-{seed}-{number}"
    result = out / f"{name}.json"
    if result.exists():
        return dict(json.loads(result.read_text()))
    home = Path(tempfile.mkdtemp(prefix=f"{name}-", suffix="-run", dir=out))
    fleet.say(f"running {name} in {home}")
    row = run_episodes(home, mode, SCHEDULES[number % len(SCHEDULES)], STEPS, name)
    fleet.say(row["problem"] or "passed")
    if not row["problem"]:
        result.write_text(json.dumps(row))
        shutil.copy(home / "timeline.log", out / f"{name}.log")
        if not row["failures"] and max(row["repeated_steps"]) <= row["target_steps"]:
            shutil.rmtree(home)
    return row


def main() -> None:
    parser = fleet.command_line("spot", __doc__, COLUMNS)
    parser.add_argument("--out", type=Path, default=Path("runs/spot"), help="directory for results and logs")
    parser.add_argument("--seed", type=int, default=1, help="seed of the faults")
    parser.add_argument("--modes", nargs="+", choices=MODES, default=[*MODES], help="ways of training")
    parser.add_argument(
        "--runs", type=int, default=len(SCHEDULES), help="runs per mode, with ten faults each"
    )
    options = parser.parse_args()
    if seaweedfs.MISSING:
        raise SystemExit(seaweedfs.MISSING)
    options.out.mkdir(parents=True, exist_ok=True)
    os.environ[SECRET] = FLEET_SECRET
    os.environ.update(DS_ACCELERATOR="cpu", OMP_NUM_THREADS="1", HF_HUB_OFFLINE="1")
    with seaweedfs.seaweedfs(os.environ.__setitem__):
        rows = [
            _run_once(options.out.resolve(), mode, options.seed, number)
            for number in range(options.runs)
            for mode in options.modes
        ]
    columns = {
        "run": "{seed}",
        "preemptions": "{preemptions}",
        "kills": "{kills}",
        "restarts": "{join_restarts} / {requested_restarts} / {failures}",
        "repeated": "{repeated_steps}",
        "target": "{target_steps:g}",
        "time (s)": "{duration_s:.0f}",
        "problem": "{problem:.80}",
    }
    fleet.answer("spot", {"runs": rows}, fleet.table(columns, rows), as_json=options.json)
    if any(row["problem"] for row in rows):
        raise SystemExit(1)


if __name__ == "__main__":
    main()
