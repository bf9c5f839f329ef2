"""Measures the time to open and redraw a notebook view of a large run, and the memory needed to follow a run.

The benchmark writes a synthetic log (10,000 steps, 8 clusters, 64 MoE layers, 64 experts), opens it and moves the step
slider. It then follows an 8-cluster run for `--follow` steps. With `--browser`, opening and redrawing are also measured
in JupyterLab, until all visible figures have rendered.
"""

from __future__ import annotations

import json
import statistics
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import psutil

from benchmarks.fleet import command_line
from moe_fragment.observe.layout import Schema
from tests.viz.recorded import Recorded


def write(run_dir: Path, *, steps: int, clusters: int, layers: int, experts: int) -> None:
    """Write a synthetic run log of the given size by repeating its first 100 steps."""
    run = Recorded(run_dir, clusters=clusters, layers=layers, experts=experts).write(100)
    for writer in run.writers:
        writer.close()
        directory = writer.directory
        lines = [json.loads(line) for line in (directory / "metrics.jsonl").read_text().splitlines()]
        with (directory / "metrics.jsonl").open("w") as file:
            file.writelines(
                json.dumps({**lines[(step - 1) % 100], "step": step}) + "\n" for step in range(1, steps + 1)
            )
        for name, dtype in Schema.read(directory).records().items():
            block = np.fromfile(directory / name, dtype)
            with (directory / name).open("wb") as file:
                for first in range(0, steps, 100):
                    block["step"] = np.arange(first + 1, first + 101)
                    block[: steps - first].tofile(file)


def measure_open(run_dir: Path, moves: int) -> dict[str, float]:
    """Measure open and redraw times, and private memory, which excludes the memory-mapped log."""
    from moe_fragment.viz import TrafficView

    began = time.perf_counter()
    view = TrafficView(run_dir)
    results = {"open_s": time.perf_counter() - began}
    steps = np.random.default_rng(0).integers(1, view.run.log.step_numbers[-1], moves)
    elapsed = []
    for step in steps:
        began = time.perf_counter()
        view.set(step=int(step))
        elapsed.append(time.perf_counter() - began)
    results |= {"redraw_s": statistics.median(elapsed), "slowest_redraw_s": max(elapsed)}
    return {**results, "memory_bytes": _memory()}


def _memory() -> int:
    memory = psutil.Process().memory_info()
    return int(memory.rss - memory.shared)


def measure_follow(run_dir: Path, steps: int) -> dict[str, float]:
    """Measure private memory halfway through and after following a run, and the duration of the last refresh."""
    from moe_fragment.viz import TrafficView

    run, memory = Recorded(run_dir, clusters=8, layers=1), []
    view = TrafficView(run.write(10).home)
    for _ in range(2):
        for _ in range(steps // 1000):
            run.write(500)
            began = time.perf_counter()
            view.refresh()
            elapsed = time.perf_counter() - began
        memory.append(_memory())
    run.close()
    return {"followed_half_bytes": memory[0], "followed_bytes": memory[1], "last_look_s": elapsed}


_WATCH = """() => {
  const changed = (plot) => () => setTimeout(() => window.drawn.set(plot, performance.now()));
  for (const plot of document.querySelectorAll(".moe-fragment-drawn"))
    new MutationObserver(() => requestAnimationFrame(changed(plot)))
      .observe(plot, { subtree: true, childList: true, attributes: true });
  addEventListener("keydown", () => { window.moved = performance.now(); window.drawn = new Map(); }, true);
}"""
"""JavaScript that records when each figure's latest change was painted."""


def measure_browser(run_dir: Path, moves: int) -> dict[str, float]:
    """Measure in JupyterLab the seconds to render the visible figures, and to redraw them after a key press."""
    from tests.notebooks.lab import Lab

    with tempfile.TemporaryDirectory() as folder:
        lab = Lab(Path(folder))
        try:
            notebook = lab.open(
                "import time\nimport matplotlib.pyplot\nfrom moe_fragment.viz import TrafficView",
                f"print(time.time())\nTrafficView({str(run_dir)!r})",
            )
            page = notebook.page
            page.evaluate(
                "() => new MutationObserver(() => {"
                " const drawn = document.querySelectorAll('.moe-fragment-drawn').length;"
                " if (drawn >= 4) window.opened ??= Date.now() / 1000;"
                "}).observe(document.body, { subtree: true, attributes: true, attributeFilter: ['class'] })"
            )
            notebook.run()
            page.wait_for_function("() => window.opened")
            began = float(page.locator(".jp-OutputArea-output pre").first.inner_text())
            results = {"browser_open_s": page.evaluate("() => window.opened") - began}
            page.wait_for_timeout(2000)
            page.evaluate(_WATCH)
            elapsed = []
            for _ in range(moves):
                notebook.drag("step", -1)
                page.wait_for_timeout(1000)
                elapsed.append(
                    page.evaluate("() => Math.max(...window.drawn.values()) - window.moved") / 1000
                )
            return {
                **results,
                "browser_redraw_s": statistics.median(elapsed),
                "slowest_browser_redraw_s": max(elapsed),
            }
        finally:
            lab.close()


def main() -> None:
    """Run the measurements and print them as one JSON object."""
    parser = command_line("notebooks", __doc__)
    for name, default in (("steps", 10_000), ("clusters", 8), ("layers", 64), ("experts", 64), ("moves", 30)):
        parser.add_argument(f"--{name}", type=int, default=default)
    parser.add_argument("--follow", type=int, default=100_000, help="number of steps to follow")
    parser.add_argument("--browser", action="store_true", help="measure in JupyterLab too")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        run_dir = Path(folder) / "large"
        sys.stderr.write("writing the run\n")
        write(
            run_dir,
            steps=options.steps,
            clusters=options.clusters,
            layers=options.layers,
            experts=options.experts,
        )
        results = measure_open(run_dir, options.moves)
        sys.stderr.write("following a run\n")
        results |= measure_follow(Path(folder) / "followed", options.follow)
        if options.browser:
            results |= measure_browser(run_dir, options.moves)
    print(json.dumps(results, indent=2))


if __name__ == "__main__":
    main()
