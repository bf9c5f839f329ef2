"""What the stand-ins remember between calls. Each call is a new process, so this module imports little."""

import contextlib
import json
import os
import signal
import sys
from pathlib import Path

HOME = "STAND_IN_HOME"
"""The variable that names the directory of the state and the machines."""
FAULTS = "STAND_IN_FAULTS"
"""A JSON object from a part of a command line to `refuse`, or to `fail` or `interrupt` after it took effect."""


def home():
    return Path(os.environ[HOME])


@contextlib.contextmanager
def open_state():
    """Yield the state, and save it afterwards."""
    path = home() / "state.json"
    state = json.loads(path.read_text()) if path.exists() else {"calls": [], "jobs": [], "objects": []}
    try:
        yield state
    finally:
        path.write_text(json.dumps(state))


def run(tool, handle):
    """Record this call of `tool`, pass the state to `handle`, and inject any fault."""
    words = [tool, *sys.argv[1:]]
    faults = [
        kind for part, kind in json.loads(os.environ.get(FAULTS, "{}")).items() if part in " ".join(words)
    ]
    with open_state() as state:
        state["calls"].append(words)
        if "refuse" not in faults:
            handle(state)
    if "interrupt" in faults:
        os.kill(os.getppid(), signal.SIGINT)
        signal.pause()
    if faults:
        sys.exit("the server does not answer")


def new_machine():
    """Return an empty directory."""
    machine = home() / f"machine{len([*home().glob('machine*')])}"
    machine.mkdir()
    return machine


def load_yaml(text):
    """Return the documents in `text`."""
    import yaml

    return [*yaml.load_all(text, getattr(yaml, "CSafeLoader", yaml.SafeLoader))]
