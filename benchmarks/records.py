"""A CSV file of results, to which several processes may add rows."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pandas as pd
from filelock import FileLock


@dataclass(frozen=True, kw_only=True)
class Record:
    """The results of a benchmark. The columns `keys` identify a run."""

    path: Path
    keys: Sequence[str]
    lock: Path

    def read(self) -> pd.DataFrame:
        """Return all rows."""
        return pd.read_csv(self.path)

    def contains(self, run: Mapping[str, Any]) -> bool:
        """Return whether there is a row for `run`."""
        return self.path.exists() and dict(run) in self.read()[list(run)].to_dict("records")

    def add(self, rows: Sequence[Mapping[str, Any]]) -> None:
        """Add `rows`, which replace those with the same keys."""
        self.path.parent.mkdir(parents=True, exist_ok=True)
        with FileLock(self.lock):
            table = pd.DataFrame(rows)
            if self.path.exists():
                table = pd.concat([self.read(), table])
            table = table.drop_duplicates(self.keys, keep="last").sort_values(list(self.keys))
            unfinished = self.path.with_suffix(".tmp")
            table.to_csv(unfinished, index=False, float_format="%.6g")
            unfinished.replace(self.path)
