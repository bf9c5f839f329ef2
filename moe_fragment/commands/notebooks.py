"""`moe-fragment notebooks`: the shipped notebooks in a directory of one's own, open in JupyterLab."""

from __future__ import annotations

import os
import shutil
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated

import typer

from moe_fragment.shipped import home

FIRST = "1-first-training.ipynb"


def notebooks(
    directory: Annotated[
        Path, typer.Argument(metavar="DIRECTORY", help="Where to write them; made if missing.")
    ] = Path("notebooks"),
    write_only: Annotated[bool, typer.Option("--write-only", help="Do not open JupyterLab.")] = False,
) -> None:
    """Write the notebooks and open them in JupyterLab.

    Eight notebooks, with the recorded runs that they show: a first training, where tokens go, what compression costs, a
    planner, runs side by side, your own model, a lost cluster, and a diagnosis. Called again it opens them as you left
    them.

    \b
      moe-fragment notebooks
    """
    written = write_notebooks(directory)
    print(f"wrote {written} files to {directory}" if written else f"{directory} has them already", flush=True)
    if write_only:
        return
    if find_spec("jupyterlab") is None:
        from moe_fragment.schema import ConfigError

        raise ConfigError("JupyterLab is missing: pip install 'moe_fragment[notebooks]'")
    root = ["--allow-root"] if os.getuid() == 0 else []
    os.chdir(directory)
    os.execv(sys.executable, [sys.executable, "-m", "jupyterlab", *root, FIRST])


def write_notebooks(directory: Path) -> int:
    """Copy what is not there yet; says how many files that were."""
    source, written = home() / "notebooks", 0
    for pattern in ("*.ipynb", "recorded/**/*"):
        for path in source.glob(pattern):
            target = directory / path.relative_to(source)
            if path.is_file() and not target.exists():
                target.parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(path, target)
                written += 1
    return written
