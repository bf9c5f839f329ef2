"""Stores the results of the GPU benchmark after each side, as JSON and as Markdown."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from benchmarks import fleet
from benchmarks.gpu.rows import SIDES, Side

DONE = "done"
SKIPPED = "skipped"
FAILED = "failed"
LEGEND = """\
  tokens/s, MFU  of the one GPU, against its data sheet; four clusters share it, and their tokens add up
  idle           the share of a step in which no kernel or copy runs
  against peers  the speed relative to the row's fastest peer
  GB             the peak of the memory that one rank has allocated
  planner        its prediction for this package, if each cluster had a GPU of its own
  per step       the seconds that a step takes in addition to its micro-batches"""
_LOG_LINES = 40
_NAME_CHARACTERS = 200

Result = Mapping[str, Any]


class Report:
    """The files `results.json`, `report.md` and `logs.txt` in `directory`. Earlier results there are kept.

    Raises:
        ValueError: the earlier results are for tiny models and the new ones are not, or the other way round.
    """

    def __init__(self, directory: Path, *, is_tiny: bool) -> None:
        self._directory = directory
        self._is_tiny = is_tiny
        self._results: dict[str, Result] = {}
        directory.mkdir(parents=True, exist_ok=True)
        if (path := directory / "results.json").exists():
            stored = json.loads(path.read_text())
            if stored["tiny"] != is_tiny:
                raise ValueError(f"{path} was written {'with' if stored['tiny'] else 'without'} --tiny")
            self._results = {result["label"]: result for result in stored["sides"]}

    def status(self, side: Side) -> str | None:
        """Return `DONE`, `SKIPPED` or `FAILED`, or None if the side has no result."""
        return self._results.get(side.label, {}).get("status")

    def add(self, side: Side, status: str, *, log: str = "", **fields: Any) -> None:
        """Store a side's result, in place of an earlier one."""
        result = {"label": side.label, "row": side.row, "side": side.name, "is_peer": side.is_peer}
        if status == FAILED:
            fields["log"] = "\n".join(log.splitlines()[-_LOG_LINES:])
        self._results[side.label] = result | {"status": status} | fields
        self._replace("results.json", json.dumps({"benchmark": "gpu"} | self.as_dict(), indent=1))
        self._replace("report.md", "\n\n".join([self.summary(), *map(_profile, self._finished())]))
        if log:
            with (self._directory / "logs.txt").open("a") as file:
                file.write(f"==== {side.label}\n{log}\n")

    def as_dict(self) -> dict[str, Any]:
        """Return all results."""
        return {"tiny": self._is_tiny, "sides": self._sorted()}

    def summary(self) -> str:
        """Return the tables of all sides, and what went wrong."""
        parts = []
        if finished := self._finished():
            parts += [
                f"Machine: {'; '.join(dict.fromkeys(result['machine'] for result in finished))}.",
                "Derived for steps of the recipe's length, with the measured memory:",
                _table([_derived_cells(result, finished) for result in finished]),
                "Measured:",
                _table([_measured_cells(result) for result in finished]),
            ]
        for result in self._sorted():
            parts += [f"{result['label']}: warning: {warning}" for warning in result.get("warnings", ())]
            if result["status"] == SKIPPED:
                parts.append(f"{result['label']}: skipped: {result['reason']}")
            if result["status"] == FAILED:
                parts.append(
                    f"{result['label']}: FAILED\n\n```text\n{result['log']}\n{result['reason']}\n```"
                )
        return "\n\n".join(parts)

    def _sorted(self) -> list[Result]:
        order = [(side.row, side.name) for side in SIDES]
        return sorted(self._results.values(), key=lambda result: order.index((result["row"], result["side"])))

    def _finished(self) -> list[Result]:
        return [result for result in self._sorted() if result["status"] == DONE]

    def _replace(self, name: str, text: str) -> None:
        unfinished = self._directory / f"{name}.tmp"
        unfinished.write_text(f"{text}\n")
        unfinished.replace(self._directory / name)


def _number(value: float | None, spec: str, scale: float = 1.0) -> str:
    return "-" if value is None else format(value * scale, spec)


def _table(rows: Sequence[Mapping[str, str]]) -> str:
    return fleet.table({heading: f"{{{heading}}}" for heading in rows[0]}, [dict(row) for row in rows])


def _speed_cells(step: Result) -> dict[str, str]:
    return {
        "micro-batches": str(step["micro_batches"]),
        "tokens/s": _number(step["tokens_per_s"], ",.0f"),
        "MFU": _number(step["mfu"], ".1%"),
        "idle": _number(step["idle"], ".0%"),
    }


def _derived_cells(result: Result, finished: Sequence[Result]) -> dict[str, str]:
    peers = [other for other in finished if other["is_peer"] and other["row"] == result["row"]]
    fastest = max((peer["derived"]["tokens_per_s"] or 0 for peer in peers), default=0)
    rate = result["derived"]["tokens_per_s"]
    predicted = result["predicted"] or {}
    return {
        "side": result["label"],
        **_speed_cells(result["derived"]),
        "against peers": _number(rate / fastest if rate and fastest else None, ".2f"),
        "GB": _number(result["peak_memory_bytes"], ".1f", 1e-9),
        "planner tokens/s": _number(predicted.get("tokens_per_s"), ",.0f"),
        "planner MFU": _number(predicted.get("mfu"), ".1%"),
        "planner GB": _number(predicted.get("memory_bytes"), ".1f", 1e-9),
    }


def _measured_cells(result: Result) -> dict[str, str]:
    return {
        "side": result["label"],
        **_speed_cells(result["measured"]),
        "s per micro-batch": _number(result["micro_batch_s"], ".3f"),
        "s per step": _number(result["step_overhead_s"], ".3f"),
        "timed steps, s": " ".join(f"{seconds:.3f}" for seconds in result["all_steps_s"]),
        "first and last loss": f"{result['first_loss']:.2f} {result['last_loss']:.2f}",
    }


def _kernel_cells(row: Result) -> dict[str, str]:
    return {
        "ms": _number(row["total_ms"], ".1f"),
        "per micro-batch": _number(row["micro_batch_ms"], ".1f"),
        "per step": _number(row["step_ms"], "z.1f"),
        "launches": str(row["launches"]),
    }


def _profile(result: Result) -> str:
    parts = [f"## {result['label']}"]
    if profile := result["profile"]:
        kinds = [_kernel_cells(row) | {"kind": row["name"]} for row in profile["by_kind"]]
        names = [
            _kernel_cells(row) | {"kind": row["kind"], "kernel": f"`{row['name'][:_NAME_CHARACTERS]}`"}
            for row in profile["by_name"]
        ]
        parts += [_table(kinds), _table(names)]
    return "\n\n".join(parts)
