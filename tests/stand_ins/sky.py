"""A stand-in for `sky jobs`. `test_platform_parsers.py` compares its behaviour with SkyPilot's."""

# ruff: noqa: T201

import argparse
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

from tests.stand_ins.state import load_yaml, new_machine, run

UNFINISHED = ("PENDING", "RUNNING", "CANCELLING")


def upload(source, target):
    """Copy what SkyPilot uploads: nothing that `.skyignore` or else git ignores, and no target of a link."""
    target.parent.mkdir(parents=True, exist_ok=True)
    if source.is_file():
        shutil.copy(source, target)
        return
    ignored = _ignored(source)

    def skipped(folder, names):
        return [name for name in names if Path(folder, name) in ignored or Path(folder, name).is_symlink()]

    shutil.copytree(source, target, ignore=skipped, dirs_exist_ok=True)


def _ignored(directory):
    if (directory / ".skyignore").exists():
        lines = (directory / ".skyignore").read_text().splitlines()
        patterns = [line[1:] if line[0] == "/" else f"**/{line}" for line in lines if line and line[0] != "#"]
        return {path for pattern in patterns for path in directory.glob(pattern)}
    command = ["git", "-C", directory, "ls-files", "-z", "--others", "--ignored", "--exclude-standard"]
    names = subprocess.run(command, capture_output=True, text=True, check=False).stdout.split("\0")
    return {directory / name for name in names}


def launch(state, options):
    (task,) = load_yaml(Path(options.task).read_text())
    assert set(task["secrets"]) <= set(options.secret)
    assert task["num_nodes"] == 1, "tests/fleet/platforms.py runs jobs with several nodes"
    machine = new_machine()
    directory = machine / "sky_workdir"
    directory.mkdir()
    if "workdir" in task:
        upload(Path(task["workdir"]), directory)
    for target, source in task["file_mounts"].items():
        assert target.startswith("~/")
        upload(Path(source), machine / target.removeprefix("~/"))
    variables = {"HOME": str(machine), "SKYPILOT_NODE_RANK": "0", "SKYPILOT_NUM_NODES": "1"}
    variables |= task.get("envs", {}) | {name: os.environ[name] for name in options.secret}
    command = ["bash", "-c", 'bash -c "$1" && bash -c "$2"', "bash", task["setup"], task["run"]]
    job = {"job_id": len(state["jobs"]) + 1, "job_name": task["name"], "status": "PENDING"}
    state["jobs"].append(
        {**job, "machine": {"directory": str(directory), "command": command, "variables": variables}}
    )
    print(f"Managed Job ID: {job['job_id']}")


def queue(state, _):
    if not state["jobs"]:
        sys.exit("sky.exceptions.ClusterNotUpError: No in-progress managed jobs.")
    jobs = [job for job in state["jobs"] if job["status"] in UNFINISHED]
    print("\x1b[2mFailed to connect to SkyPilot API server. Starting a local server.\x1b[0m")
    print(json.dumps([{key: job[key] for key in ("job_id", "job_name", "status")} for job in jobs], indent=2))


def cancel(state, options):
    for number in options.ids:
        state["jobs"][number - 1]["status"] = "CANCELLED"


def main(state):
    parser = argparse.ArgumentParser()
    commands = parser.add_subparsers().add_parser("jobs").add_subparsers()
    flags = {launch: ("--detach-run", "--yes"), queue: ("--skip-finished", "--all"), cancel: ("--yes",)}
    parsers = {handle: commands.add_parser(handle.__name__) for handle in flags}
    for handle, command in parsers.items():
        command.set_defaults(handle=handle)
        for flag in flags[handle]:
            command.add_argument(flag, action="store_true", required=True)
    parsers[launch].add_argument("--secret", action="append")
    parsers[launch].add_argument("task")
    parsers[queue].add_argument("--output", choices=["json"], required=True)
    parsers[cancel].add_argument("ids", type=int, nargs="+")
    options = parser.parse_args()
    options.handle(state, options)


if __name__ == "__main__":
    run("sky", main)
