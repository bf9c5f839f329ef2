"""Training text and a loss baseline for tests that must not depend on the Python version.

The built-in corpus is the interpreter's own reference and source, so it differs between versions.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt


def write_fixed_domains(directory: Path) -> dict[str, Any]:
    """Write 300 kB of English words, identical on every machine, and return the `data.domains` that reads them."""
    words = (Path(__file__).parent / "released" / "fleet" / "text.txt").read_text().split()
    draw = random.Random(0).random  # the only method whose results Python keeps across versions
    path = directory / "fixed.txt"
    path.write_text(" ".join(words[int(draw() * len(words))] for _ in range(60_000)))
    return {"text": {"source": "files", "files": str(path)}}


def trigram_loss(
    training: Sequence[npt.NDArray[np.int64]], held_out: npt.NDArray[np.int64], vocabulary_size: int
) -> float:
    """Return the held-out loss, in nats per token, of a smoothed trigram model. Arrays are [sequences, tokens]."""

    def trigrams(rows: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
        return ((rows[:, :-2] * vocabulary_size + rows[:, 1:-1]) * vocabulary_size + rows[:, 2:]).ravel()

    counts = np.bincount(trigrams(np.concatenate(training)), minlength=vocabulary_size**3)
    totals = counts.reshape(-1, vocabulary_size).sum(axis=1)
    targets, smoothing = trigrams(held_out), 0.01
    contexts = totals[targets // vocabulary_size] + smoothing * vocabulary_size
    return float(-np.log((counts[targets] + smoothing) / contexts).mean())
