"""Run a user's training script as `__main__` on one rank. The deepspeed launcher starts this module.

The exit code is 0 on success, 2 for invalid input and 1 for any other error, unless the script chooses its own.
"""

from __future__ import annotations

import argparse
import atexit
import contextlib
import gc
import io
import json
import os
import runpy
import sys
import threading
import traceback
from pathlib import Path
from typing import NoReturn

from moe_fragment.coordination import FleetError
from moe_fragment.coordination.errors import FleetConfigError
from moe_fragment.launch.exit_codes import input_error_code
from moe_fragment.launch.exit_record import ExitRecord, report_error
from moe_fragment.launch.out_of_memory import explain_out_of_memory
from moe_fragment.launch.start_method import default_to_fork
from moe_fragment.launch.startup_phases import PHASES, reached_phases
from moe_fragment.run_directory import mark_script_finished
from moe_fragment.schema import ConfigError
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.shipped import find

_CLEANUP_S = 10.0
"""Time limit for atexit handlers after a failure, when they may be waiting for a rank that has died."""


def main() -> NoReturn:
    """Run the user's training script, then exit the process.

    The script's path comes from the recipe file that `--recipe` names.
    """
    parser = argparse.ArgumentParser()
    for option in ("--recipe", "--cluster", "--coordinator", "--local_rank"):
        parser.add_argument(option)
    parser.add_argument("overrides", nargs="*")
    options = parser.parse_args()
    default_to_fork()
    rank = os.environ.get("RANK", "0")
    script = ""
    try:
        config = FleetConfig.load(options.recipe, options.overrides)
        script = str(config.script)
        _set_environment(config, options)
        sys.argv = [script, *config.script_args]
        if not sys.flags.safe_path:
            del sys.path[0]  # the working directory, added by `python -m`
        sys.path.insert(0, str(Path(script).resolve().parent))
        try:
            _namespace = runpy.run_path(script, run_name="__main__")  # keeps open files alive until `_exit`
        except SystemExit as request:
            if request.code:
                raise
            if type(request) is not SystemExit:  # `TrainingStopped`: preempted or stopped before the end
                _exit(0)
        if PHASES[-1] not in reached_phases:
            raise ConfigError(
                f"{script} exited without {'training' if reached_phases else 'joining the fleet'}; it must open "
                "FleetManager.from_env(), call prepare() and iterate over steps()"
            )
        if rank == "0":
            mark_script_finished(config.run_directory / options.cluster)
    except SystemExit as request:
        if isinstance(request.code, int):
            _exit(request.code)
        _exit(1, ExitRecord(str(request.code)))
    except KeyboardInterrupt:
        _exit(130, ExitRecord("interrupted"))
    except FleetConfigError as error:
        _exit(input_error_code(error), ExitRecord(str(error)))
    except FleetError as error:
        _exit(1, ExitRecord(str(error)))
    except Exception as error:
        if isinstance(error, ValueError) and type(error).__module__.startswith("moe_fragment."):
            _exit(input_error_code(error), ExitRecord(str(error)))
        if script and (explained := explain_out_of_memory(error, config, options.cluster, int(rank))):
            _exit(*explained)
        lines = [
            frame.lineno for frame in traceback.extract_tb(error.__traceback__) if frame.filename == script
        ]
        location = f", {Path(script).name}:{lines[-1]}" if lines else ""
        summary = f"{type(error).__name__}: {error}".splitlines()[0]
        message = f"cluster {options.cluster}, rank {rank}{location}: {summary}\n{traceback.format_exc()}"
        _exit(1, ExitRecord(message))
    _exit(0)


def _set_environment(config: FleetConfig, options: argparse.Namespace) -> None:
    """Set the variables that `FleetManager.from_env` reads, and hide all GPUs from a CPU cluster."""
    os.environ.update(
        MOE_FRAGMENT_CONFIG=str(find(options.recipe, "recipe").absolute()),
        MOE_FRAGMENT_OVERRIDES=json.dumps(options.overrides),
        MOE_FRAGMENT_CLUSTER=options.cluster,
        MOE_FRAGMENT_COORDINATOR=options.coordinator,
    )
    topology = config.fleet()
    if topology.clusters[topology.index(options.cluster)].accelerator == "cpu":
        os.environ.update(DS_ACCELERATOR="cpu", CUDA_VISIBLE_DEVICES="")


def _exit(code: int, record: ExitRecord | None = None) -> NoReturn:
    """Join threads, run atexit handlers, flush files and exit. Skip interpreter teardown, which can crash gloo."""
    if record is not None:
        report_error(record)
    if code:
        threading.Timer(_CLEANUP_S, os._exit, [code]).start()
        _flush_files(close=False)
    else:
        threading._shutdown()  # type: ignore[attr-defined]
    if (error := _run_exit_handlers()) and not code:
        report_error(ExitRecord(str(error)))
        code = 1
    _flush_files(close=True)
    os._exit(code)


def _run_exit_handlers() -> FleetError | None:
    """Run the atexit handlers, and return the error of `FleetManager.close`, which Python would only print."""
    errors: list[FleetError] = []
    default = sys.unraisablehook

    def collect(unraisable: sys.UnraisableHookArgs) -> None:
        if isinstance(unraisable.exc_value, FleetError):
            errors.append(unraisable.exc_value)
        else:
            default(unraisable)

    sys.unraisablehook = collect
    atexit._run_exitfuncs()
    return next(iter(errors), None)


def _flush_files(*, close: bool) -> None:
    """Flush all writable file objects of this process.

    Wrappers such as `TextIOWrapper` are flushed first, so that their data reaches the underlying files. With `close`,
    also close objects such as `GzipFile`, which write their final bytes only when closed.
    """
    gc.unfreeze()
    # `isinstance` would read `__class__`, which makes lazy proxy objects import modules or warn.
    files = [file for file in gc.get_objects() if issubclass(type(file), io.IOBase)]
    layers: dict[type, int] = {io.TextIOWrapper: 0, io.BufferedWriter: 2, io.BufferedRandom: 2, io.FileIO: 3}

    def layer(file: io.IOBase) -> int:
        """Raw streams come last, because a `GzipFile` writes through one of its own until it is closed."""
        return layers.get(type(file), 3 if isinstance(file, io.RawIOBase) else 1)

    for file in sorted(files, key=layer):
        with contextlib.suppress(Exception):  # closed already, or the disk is full
            if file.writable():
                file.flush()
                if close and type(file) not in layers:
                    file.close()


if __name__ == "__main__":
    main()
