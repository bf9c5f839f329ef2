"""Executes notebooks in a fresh kernel and saves them so that they can be read without one.

`python -m tests.notebooks.execute notebooks/2-routing-traffic.ipynb` rewrites that notebook with static images.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import nbformat
from nbclient import NotebookClient
from nbformat import NotebookNode

from tests.patience import scale_timeout

HOME = Path(__file__).parents[2] / "notebooks"
_WIDGET = "application/vnd.jupyter.widget-view+json"


def folder(parent: Path) -> Path:
    """Copy the notebooks into `parent`, where they may create runs, and return the new directory."""
    made = parent / "notebooks"
    made.mkdir(exist_ok=True)
    (made / "recorded").symlink_to(HOME / "recorded")
    for path in HOME.glob("*.ipynb"):
        shutil.copy(path, made)
    return made


def execute(path: Path, parameters: Mapping[str, Any] | None = None, *, timeout_s: int = 300) -> NotebookNode:
    """Run all cells in a new kernel, in the notebook's directory, with `timeout_s` per cell.

    `parameters` overrides variables of the cell tagged `parameters`; an unknown name raises ValueError.
    """
    notebook = nbformat.read(path, as_version=4)
    if parameters:
        _set(notebook, parameters)
    client = NotebookClient(
        notebook,
        timeout=round(scale_timeout(timeout_s)),
        startup_timeout=round(scale_timeout(60)),  # the first warm start waits for the fork server's imports
        kernel_name="python3",
        store_widget_state=False,
        resources={"metadata": {"path": str(path.parent)}},
    )
    client.execute(env={**os.environ, "OMP_NUM_THREADS": "1"})
    return notebook


def page(notebook: NotebookNode) -> NotebookNode:
    """Strip widgets, timestamps and other non-reproducible output from an executed notebook."""
    notebook.metadata.pop("widgets", None)
    notebook.metadata = NotebookNode(
        kernelspec={"name": "python3", "display_name": "Python 3", "language": "python"},
        language_info={"name": "python"},
    )
    for number, cell in enumerate(notebook.cells):
        cell.id = f"cell-{number}"
        cell.metadata.pop("execution", None)
        if cell.cell_type != "code":
            continue
        cell.outputs = [
            output
            for output in cell.outputs
            if _WIDGET not in output.get("data", {})
            and "moe-fragment-live" not in output.get("data", {}).get("text/html", "")
            and output.get("name") != "stderr"
        ]
    return notebook


def _set(notebook: NotebookNode, parameters: Mapping[str, Any]) -> None:
    tagged = [n for n, cell in enumerate(notebook.cells) if "parameters" in cell.metadata.get("tags", ())]
    if not tagged:
        raise ValueError("the notebook has no cell tagged 'parameters'")
    (index,) = tagged
    for name in parameters:
        if not re.search(rf"^{name}\s*=", notebook.cells[index].source, re.MULTILINE):
            raise ValueError(f"the notebook has no parameter {name!r}")
    lines = [f"{name} = {value!r}" for name, value in parameters.items()]
    notebook.cells.insert(index + 1, nbformat.v4.new_code_cell("\n".join(lines)))


def main() -> None:
    """Execute and save the notebooks named on the command line, or all notebooks by default."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("notebook", nargs="*", type=Path, default=sorted(HOME.glob("*.ipynb")))
    for path in parser.parse_args().notebook:
        sys.stderr.write(f"{path}\n")
        notebook = page(execute(path.resolve()))
        nbformat.write(notebook, path)


if __name__ == "__main__":
    main()
