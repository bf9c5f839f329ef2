"""Recipes and measurements for the tests of tokenized data."""

from __future__ import annotations

import tracemalloc
from pathlib import Path
from typing import Any

import psutil

from moe_fragment.train.data_agreement import open_data
from moe_fragment.train.data_preparation import prepare_data
from tests.isolated import in_child
from tests.train.runs import load, recipe_for


def documents(count: int) -> list[dict[str, Any]]:
    """Return distinct rows of plain text with different lengths."""
    return [{"text": f"naïve document {n}." + " why yes" * (n % 23)} for n in range(count)]


def recipe_with(home: Path, domain: dict[str, Any], **data: Any) -> Any:
    """Return a recipe whose only dataset, `web`, has the fields `domain`."""
    section = {"domains": {"web": {"source": "files", **domain}}, "sequence_length": 96, **data}
    return load(recipe_for(home, sections={"data": section}))


def prepare(recipe: Any, out: Path | None = None, workers: int = 1) -> dict[str, str]:
    """Prepare a recipe's only dataset, and return the dataset fields that select the shards."""
    (report,) = prepare_data(recipe, workers=workers, out=out)
    return {field.rpartition(".")[2]: path for field, path in report["overrides"].items()}


def samples(recipe: Any) -> tuple[str, list[list[int]]]:
    """Return the data fingerprint, and the first training sequences and the evaluation sequences of both clusters."""
    data = open_data(recipe, "ada")
    parts = [data.sequences(0, 100), data.of("bob").sequences(0, 100), data.evaluation()]
    return data.fingerprint, [row for part in parts for row in part.tolist()]


def first_batch_cost(home: Path, files: str) -> dict[str, int]:
    """Measure the memory allocated and the bytes read to open a dataset and fetch its first batches."""
    return in_child(lambda: _first_batch_cost(home, files))


def _first_batch_cost(home: Path, files: str) -> dict[str, int]:
    recipe, process = recipe_with(home, {"files": files}, sequence_length=4096), psutil.Process()
    open_data(recipe_with(home, {"files": files}), "ada")  # triggers the lazy imports
    before = process.io_counters().read_chars
    tracemalloc.start()
    try:
        data = open_data(recipe, "ada")
        data.sequences(0, 16)
        data.evaluation()
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert files not in Path("/proc/self/maps").read_text(), "reads through a memory map would not be counted"
    return {"peak_bytes": peak_bytes, "read_bytes": process.io_counters().read_chars - before}
