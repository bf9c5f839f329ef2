"""The `moe-fragment notebooks` command, which copies the bundled notebooks and opens them in JupyterLab."""

from __future__ import annotations

import os
import shutil
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated

import typer

from moe_fragment.shipped import home

FIRST_NOTEBOOK = "1-first-training.ipynb"


def notebooks(
    directory: Annotated[
        Path, typer.Argument(metavar="DIRECTORY", help="Destination directory; created if missing.")
    ] = Path("notebooks"),
    write_only: Annotated[
        bool, typer.Option("--write-only", help="Only copy the example notebooks; do not start JupyterLab.")
    ] = False,
) -> None:
    """Copy the example notebooks and open them in JupyterLab.

    The notebooks cover a first run, routing traffic, compression, planning, comparing runs, fine-tuning, fault
    tolerance, diagnosis and model design. Their recorded runs are copied too. Existing files are never overwritten.

    \b
      moe-fragment notebooks
    """
    written = write_notebooks(directory)
    print(f"wrote {written} files to {directory}" if written else f"{directory} is up to date", flush=True)
    if write_only:
        return
    if find_spec("jupyterlab") is None:
        from moe_fragment.schema import ConfigError

        raise ConfigError("JupyterLab is not installed: pip install jupyterlab ipywidgets plotly anywidget")
    root = ["--allow-root"] if os.getuid() == 0 else []
    os.chdir(directory)
    os.execv(sys.executable, [sys.executable, "-m", "jupyterlab", *root, FIRST_NOTEBOOK])


def write_notebooks(directory: Path) -> int:
    """Copy the notebooks and recorded runs that `directory` lacks, and return the number of files copied."""
    source, written = home() / "notebooks", 0
    for pattern in ("*.ipynb", "recorded/**/*"):
        for path in source.glob(pattern):
            target = directory / path.relative_to(source)
            if path.is_file() and not target.exists():
                target.parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(path, target)
                written += 1
    return written
