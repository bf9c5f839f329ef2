"""Puts the stand-ins for `sky` and `kubectl` on PATH, and runs the jobs that were submitted to them.

A job's machine is a directory that holds only what the job uploads, and its environment has only what the job passes.
The job's own commands unpack the package. `uv` then uses this interpreter's libraries instead of downloading them.
"""

from __future__ import annotations

import contextlib
import json
import os
import shlex
import subprocess
import sys
from pathlib import Path

from huggingface_hub import constants

from tests.fleet.commands import no_leaked_processes, until
from tests.stand_ins.sky import UNFINISHED
from tests.stand_ins.state import FAULTS, HOME, open_state

_ROOT = shlex.quote(str(Path(__file__).parents[2]))
_PYTHON = shlex.quote(sys.executable)
_UV = f"""\
for last; do :; done
if [ "$1" = venv ]; then
  mkdir -p "$last/bin"
  echo "export VIRTUAL_ENV='$last' PATH='$last/bin':\\"\\$PATH\\"" > "$last/bin/activate"
else
  test -f pyproject.toml
  printf '#!/bin/sh\\nPYTHONPATH="%s" exec "%s" "$@"\\n' "$PWD" {_PYTHON} > "$VIRTUAL_ENV/bin/python3"
  printf '#!/bin/sh\\nexec python3 -m moe_fragment.cli "$@"\\n' > "$VIRTUAL_ENV/bin/moe-fragment"
  chmod +x "$VIRTUAL_ENV"/bin/*
fi
"""


class Cloud:
    """Both platforms, with their state and machines below `home`."""

    def __init__(self, home: Path, monkeypatch) -> None:
        self._home = home
        self._monkeypatch = monkeypatch
        for tool in ("sky", "kubectl"):
            _write_program(
                home / "bin" / tool, f'PYTHONPATH={_ROOT} exec {_PYTHON} -m tests.stand_ins.{tool} "$@"'
            )
        _write_program(home / "image/uv", _UV)
        _write_program(home / "image/pip", 'for last; do :; done; [ "$last" = uv ]')
        monkeypatch.setenv("PATH", str(home / "bin"), prepend=os.pathsep)
        monkeypatch.setenv(HOME, str(home))

    def inject(self, faults: dict[str, str]) -> None:
        """Make the commands that contain a key of `faults` fail; see `FAULTS`."""
        self._monkeypatch.setenv(FAULTS, json.dumps(faults))

    @property
    def state(self) -> dict:
        """The `calls` of both tools, SkyPilot's `jobs`, and the Kubernetes `objects`."""
        with open_state() as state:
            return state

    @property
    def machines(self) -> dict[str, dict]:
        """The `directory`, `command` and `variables` of each unfinished job, by name."""
        state = self.state
        pairs = [(job["job_name"], job["machine"]) for job in state["jobs"] if job["status"] in UNFINISHED]
        active = [each for each in state["objects"] if each["kind"] == "Job" and "status" not in each]
        pairs += [(job["metadata"]["name"], job["machine"]) for job in active]
        assert len(dict(pairs)) == len(pairs), "a cluster is rented twice"
        return dict(pairs)

    def end_jobs(self, *, succeeded: bool) -> None:
        """Mark all jobs as finished."""
        with open_state() as state:
            for job in state["jobs"]:
                job["status"] = "SUCCEEDED" if succeeded else "FAILED"
            for document in state["objects"]:
                document["status"] = {
                    "conditions": [{"type": "Complete" if succeeded else "Failed", "status": "True"}]
                }

    def run_jobs(self, within_s: float = 300.0) -> dict[str, str]:
        """Run all unfinished jobs, check that they succeed, and return their output."""

        processes = {}
        with contextlib.ExitStack() as stack:
            for name, machine in self.machines.items():
                process = subprocess.Popen(
                    machine["command"],
                    cwd=machine["directory"],
                    env=self._site_variables() | machine["variables"],
                    stdin=subprocess.DEVNULL,
                    stdout=stack.enter_context((self._home / f"{name}.log").open("wb")),
                    stderr=subprocess.STDOUT,
                    start_new_session=True,
                )
                processes[name] = stack.enter_context(process)
                stack.enter_context(no_leaked_processes(Path(machine["directory"])))

            def output() -> dict[str, str]:
                return {name: (self._home / f"{name}.log").read_text() for name in processes}

            def have_succeeded() -> bool:
                codes = [process.poll() for process in processes.values()]
                assert not any(codes), "\n".join(output().values())
                return None not in codes

            until(have_succeeded, within_s, lambda: "\n".join(output().values()))
        self.end_jobs(succeeded=True)
        return output()

    def _site_variables(self) -> dict[str, str]:
        """Return what keeps a machine off the network. This machine's cache takes the place of the Hub."""

        return {
            "PATH": f"{self._home / 'image'}{os.pathsep}{os.defpath}",
            "AWS_EC2_METADATA_DISABLED": "true",
            "HF_HUB_OFFLINE": "1",
            "HF_HUB_CACHE": constants.HF_HUB_CACHE,
            "OMP_NUM_THREADS": "1",
        }


def _write_program(path: Path, commands: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh -e\n{commands}\n")
    path.chmod(0o755)
