"""Measure the time to import the package and load a recipe, relative to importing pydantic.

Each program runs in a fresh process, in interleaved repetitions. Times are CPU time excluding interpreter startup.
"""

from __future__ import annotations

import statistics
import subprocess
import sys
from pathlib import Path

from benchmarks import fleet

DEMO = Path(__file__).parents[1] / "recipes" / "demo.yaml"
PYDANTIC = """
import pydantic
class Model(pydantic.BaseModel):
    number: int
"""
PROGRAMS = {
    "pydantic and one model": PYDANTIC,
    "import moe_fragment": "import moe_fragment",
    "from moe_fragment import Recipe": "from moe_fragment import Recipe",
    "Recipe.load of the demo": f"from moe_fragment import Recipe\nRecipe.load({str(DEMO)!r})",
}
TIMED = "import time\nbefore = time.process_time()\n{}\nprint(time.process_time() - before)"


def seconds(program: str) -> float:
    """Run Python source code in a new process and return its CPU time."""
    command = [sys.executable, "-c", TIMED.format(program)]
    return float(subprocess.run(command, capture_output=True, text=True, check=True).stdout)


def main() -> None:
    parser = fleet.command_line(
        "imports",
        __doc__,
        """  CPU, ms        median over repetitions
  ratio          to pydantic and one model""",
    )
    parser.add_argument("--turns", type=int, default=9, help="repetitions of each program (default: 9)")
    options = parser.parse_args()
    for program in PROGRAMS.values():
        seconds(program)  # warm the bytecode cache
    timings: dict[str, list[float]] = {name: [] for name in PROGRAMS}
    for turn in range(options.turns):
        fleet.say(f"repetition {turn + 1} of {options.turns}")
        for name, program in PROGRAMS.items():
            timings[name].append(seconds(program))
    baseline = timings["pydantic and one model"]
    rows = [
        {
            "program": name,
            "cpu_ms": 1e3 * statistics.median(times),
            "ratio": fleet.median_ratio(times, baseline),
        }
        for name, times in timings.items()
    ]
    columns = {"program": "`{program}`", "CPU, ms": "{cpu_ms:.0f}", "**ratio**": "**{ratio:.2f}**"}
    fleet.answer("imports", {"imports": rows}, fleet.table(columns, rows), as_json=options.json)


if __name__ == "__main__":
    main()
