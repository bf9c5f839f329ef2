"""A launch that goes on without a terminal, and whoever looks at it, or ends it, from another one."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from moe_fragment.launch.monitor import RunView
from moe_fragment.launch.preflight import LaunchError
from moe_fragment.launch.processes import stop_on_signals
from moe_fragment.launch.progress import ProgressLine
from moe_fragment.run_directory import holder_of, last_word, make_directory
from moe_fragment.schema import ConfigError
from moe_fragment.settings.epochs import total_steps
from moe_fragment.settings.recipe import Recipe


class GoesOnError(KeyboardInterrupt):
    """Ctrl-C of somebody who only watched: the run goes on."""


STARTED, ENDING, COMPLETE = "started", "ending", "complete"
"""What a launch says of itself in the lock of its run."""
_LOOK_S = 0.5
_JUST_S = 2.0
_BEGIN_S = 60.0


def follow(recipe: Recipe, *, quiet: bool) -> bool:
    """Show a run until the launch that runs it has ended.

    Returns:
        whether the run is complete; if not, that launch was about to end when this began, and another can take over.

    Raises:
        LaunchError: it ended before the run did.
        GoesOnError: Ctrl-C.
    """
    run = recipe.run_directory
    progress = None if quiet else ProgressLine(lambda: total_steps(recipe), recipe.name)
    view = RunView(run, recipe.fleet().names, progress) if progress else None
    began_s, shown, was_ending = time.monotonic(), False, False
    try:
        with stop_on_signals():
            while (held := holder_of(run)) is not None:
                since_s = time.monotonic() - began_s
                was_ending = was_ending or (held.word == ENDING and since_s < _JUST_S)
                if progress is not None and since_s > _JUST_S and not (shown or was_ending):
                    progress.note(
                        f"run {recipe.name} is launched already (process {held.process}), and shown here; Ctrl-C "
                        f"leaves it running, --stop ends it"
                    )
                    shown = True
                if view is not None and shown:
                    view.refresh(())
                time.sleep(_LOOK_S)
    except KeyboardInterrupt:
        raise GoesOnError(f"run {recipe.name} goes on") from None
    finally:
        if progress is not None:
            progress.close()
    if last_word(run) == COMPLETE:
        return True
    if was_ending:
        return False
    raise LaunchError(f"the launch of run {recipe.name} has ended before the run; the same command goes on")


def stop(recipe: Recipe, *, quiet: bool) -> None:
    """Have the launch of a run save and end, as after Ctrl-C, and wait for it.

    Raises:
        ConfigError: nobody launches it on this machine.
    """
    held = holder_of(recipe.run_directory)
    if held is None or held.process is None:
        raise ConfigError(f"run {recipe.name} is not launched now")
    try:
        os.kill(held.process, signal.SIGTERM)
    except ProcessLookupError:
        raise ConfigError(f"run {recipe.name} is launched on another machine; end it there") from None
    if not quiet:
        sys.stderr.write("the clusters finish their step and save\n")
    while holder_of(recipe.run_directory) is not None:
        time.sleep(_LOOK_S)


def detach(recipe_path: Path, recipe: Recipe, overrides: Sequence[str]) -> tuple[int, Path]:
    """Launch a run that outlives this process and its terminal.

    Returns:
        the process id of the launch, and its log.

    Raises:
        ConfigError: it is launched already.
        LaunchError: it ended before it had started the clusters.
    """
    run = recipe.run_directory
    make_directory(run)
    if (held := holder_of(run)) is not None:
        raise ConfigError(f"run {recipe.name} is launched already (process {held.process})")
    log = run / "launch.log"
    command = [sys.executable, "-m", "moe_fragment.cli", "launch", str(recipe_path), *overrides]
    with log.open("ab") as file:
        begins = file.tell()
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, start_new_session=True
        )
    patience_s = time.monotonic() + _BEGIN_S
    held = None
    while process.poll() is None and time.monotonic() < patience_s:
        if (held := holder_of(run)) is not None and held.word == STARTED:
            break
        time.sleep(_LOOK_S / 5)
    if process.poll():
        said = log.read_bytes()[begins:].decode(errors="replace").strip().splitlines()
        raise LaunchError(said[-1].removeprefix("moe-fragment: ") if said else f"code {process.returncode}")
    return (held and held.process) or process.pid, log
