"""Takes screenshots of the notebook views in JupyterLab: `python -m docs.figures.notebooks [NOTEBOOK ...]`."""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

from PIL import Image

from tests.notebooks.execute import HOME, folder
from tests.notebooks.lab import Lab

FIGURES = Path(__file__).parent
VIEWS = {"2-routing-traffic": 0, "3-compression": 0, "8-diagnose": 2, "9-design-a-model": 0}
"""Index of the view to capture per notebook. The default is the last view."""


def main() -> None:
    """Run each notebook in the browser and take a screenshot of one of its views."""
    wanted = sys.argv[1:] or sorted(path.stem for path in HOME.glob("*.ipynb"))
    with tempfile.TemporaryDirectory() as parent:
        lab = Lab(Path(parent), cold=True)  # notebook 7 needs the ranks to descend from its launcher
        try:
            folder(Path(parent))
            for name in wanted:
                notebook = lab.show(f"{name}.ipynb")
                notebook.run(timeout_s=1800)
                path = FIGURES / f"notebook-{name}.png"
                notebook.screenshot(path, view=VIEWS.get(name, -1))
                pixels = Image.open(path).convert("RGB")
                # MAXCOVERAGE preserves the colours of thin lines.
                pixels.quantize(256, method=Image.Quantize.MAXCOVERAGE).save(path, optimize=True)
                notebook.close()
        finally:
            lab.close()


if __name__ == "__main__":
    main()
