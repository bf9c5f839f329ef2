"""Runs that are compared by what they sent and lost: those of a sweep from its tables, others from their run logs.

Of each run the mean over its seeds, and the lowest and highest; plain numpy, a point for each evaluation and merge.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd

from moe_fragment.observe.curves import MERGE, loss_curve, merges
from moe_fragment.settings.strategies import ALL_REDUCE, STRATEGIES
from moe_fragment.viz.charts import Floats
from moe_fragment.viz.data.codecs import PLAIN, Encoding, encoding
from moe_fragment.viz.errors import ViewError
from moe_fragment.viz.run import Run

AXES = ("step", "wan_bytes", "seconds")
"""What the loss can be drawn against."""
LABELS: dict[str, str] = {name: known.label for name, known in STRATEGIES.items()}
"""What people call a strategy, by its name in recipes."""
_TOLD = ("sync.strategy", "sync.every", "sync.codec", "sync.error_feedback", "sync.preset")
"""Settings that a description always has, in its own words."""
_WORDS = {
    "train.learning_rate": "learning rate",
    "placement.policy": "placement",
    "experts.exchange": "exchange",
    "experts.exchange_every": "exchange every",
    "experts.rows": "rows",
}

_LETTERS = 24
"""Most of a setting's value that a label has."""


@dataclass(frozen=True, kw_only=True)
class Settings:
    """Settings of a run, as far as runs are chosen by them."""

    strategy: str
    every: int
    """H, steps between two merges."""
    codec: Encoding
    feedback: bool
    """Whether error feedback adds what the codec lost to the next merge."""
    others: str = ""
    """What else it has that most runs of its sweep do not."""

    @classmethod
    def of(cls, sync: Mapping[str, Any], others: str = "") -> Settings:
        """The settings in a resolved `sync` section."""
        owed = sync.get("error_feedback")
        return cls(
            strategy=str(sync.get("strategy", ALL_REDUCE)),
            every=int(sync.get("every") or 1),
            codec=encoding(sync.get("codec")),
            feedback=owed is not None and bool(owed > 0),
            others=others,
        )

    @property
    def label(self) -> str:
        """The settings as a legend says them."""
        said = [LABELS.get(self.strategy, self.strategy)]
        if self.every > 1:
            said[0] += f" H {self.every}"
        if self.codec.name != PLAIN:
            said.append(self.codec.label)
        if self.feedback:
            said.append("feedback")
        return ", ".join([*said, *([self.others] if self.others else [])])


@dataclass(frozen=True)
class SeedSpread:
    """Something measured in every seed at the same steps; a single seed has no width."""

    mean: Floats
    low: Floats
    high: Floats


@dataclass(frozen=True, kw_only=True)
class SeededRun:
    """A run over its seeds.

    Args:
        name: of the run.
        settings: of its recipe.
        emulated: whether its links were.
        curve: as `observe.curves.loss_curve`, with a column `seed`.
        merges: as `observe.curves.merges`, with a column `seed`.
        new: trained from this notebook.
    """

    name: str
    settings: Settings
    emulated: bool
    curve: pd.DataFrame
    merges: pd.DataFrame
    new: bool = False

    @property
    def label(self) -> str:
        """Label of its curve."""
        return f"new: {self.settings.label}" if self.new else self.settings.label

    @property
    def seeds(self) -> int:
        """Number of seeds."""
        return int(self.curve["seed"].nunique())

    @cached_property
    def loss(self) -> SeedSpread:
        """Held-out loss of each evaluation, nats per token."""
        return _spread(self.curve, "eval_loss")

    def at(self, axis: str) -> Floats:
        """Values of one of `AXES` at each evaluation; the mean over seeds."""
        return _spread(self.curve, axis).mean if axis != "step" else _steps(self.curve)

    def merged(self, what: str) -> tuple[Floats, SeedSpread]:
        """Steps in which a column of `merges` was measured, and what it was."""
        measured = self.merges[self.merges[what].notna()]
        return _steps(measured), _spread(measured, what)

    @property
    def final_loss(self) -> float:
        """Loss of the last evaluation; NaN before the first."""
        return float(self.loss.mean[-1]) if len(self.curve) else float("nan")

    @property
    def bytes_per_step(self) -> float:
        """Payload over all links; NaN before the first evaluation."""
        return float(self.at("wan_bytes")[-1] / self.at("step")[-1]) if len(self.curve) else float("nan")


def of_run(run: Run, *, new: bool = False) -> SeededRun:
    """A run from its log, as far as it is."""
    known = len(run.log.step_numbers) > 0
    curve = loss_curve(run.log) if known else pd.DataFrame(columns=[*AXES, "eval_loss"])
    compared = merges(run.log) if known else pd.DataFrame(columns=list(MERGE))
    return SeededRun(
        name=run.log.name,
        settings=Settings.of(run.recipe.get("sync", {})),
        emulated=run.log.emulated,
        curve=curve.assign(seed=0),
        merges=compared.assign(seed=0),
        new=new,
    )


def read_sweep(path: str | Path) -> dict[str, SeededRun]:
    """The complete runs of a sweep, by name in the order of its file.

    Args:
        path: the directory where `moe-fragment sweep` wrote `table.csv`, `curves.csv` and `merges.csv`; or a table that
            was copied to NAME.csv, with NAME-curves.csv and NAME-merges.csv beside it.

    Raises:
        ViewError: they are not there, or not what a sweep writes.
    """
    path = Path(path)
    start = path / "table" if path.is_dir() else path.with_suffix("")
    beside = "" if path.is_dir() else f"{start.name}-"
    files = [start.with_suffix(".csv"), *(start.parent / f"{beside}{n}.csv" for n in ("curves", "merges"))]
    table, curves, compared = (
        read_table(file, columns)
        for file, columns in zip(
            files,
            (("run", "seed", "status"), ("run", "seed", *AXES, "eval_loss"), ("run", "seed", "step")),
            strict=True,
        )
    )
    complete = table[table["status"] == "complete"]
    if not len(complete):
        raise ViewError(f"{files[0]}: no run of the sweep is complete yet")
    curve_of, merges_of = (dict(list(frame.groupby("run"))) for frame in (curves, compared))
    rows = complete.groupby("run", sort=False).first()
    others = _others(rows)
    return {
        str(name): SeededRun(
            name=str(name),
            settings=Settings.of(_sync(row), others[str(name)]),
            emulated=bool(row.get("emulated", False)),
            curve=curve_of.get(name, curves.iloc[:0]),
            merges=merges_of.get(name, compared.iloc[:0]).reindex(columns=["seed", *MERGE]),
        )
        for name, row in rows.iterrows()
    }


def read_table(path: Path, columns: tuple[str, ...]) -> pd.DataFrame:
    """One of a sweep's files, which has these columns.

    Raises:
        ViewError: it does not.
    """
    try:
        found = pd.read_csv(path)
    except OSError as error:
        raise ViewError(f"{path}: cannot be read ({error.strerror}); a sweep writes it at its end") from None
    except (ValueError, pd.errors.ParserError):
        raise ViewError(f"{path}: not a table") from None
    if missing := [name for name in columns if name not in found]:
        raise ViewError(f"{path}: not of a sweep, there is no column {missing[0]!r}")
    return found


def _sync(row: pd.Series) -> dict[str, Any]:
    """What the table has of the section `sync`."""
    found = {
        str(name).removeprefix("sync."): value for name, value in row.items() if str(name).startswith("sync.")
    }
    return {name: value for name, value in found.items() if not pd.isna(value)}


def _others(rows: pd.DataFrame) -> dict[str, str]:
    """Settings of each run that have no word of their own and differ from what most runs have.

    Strategies differ in what is usual for their own settings.
    """
    settings = list(rows.columns[: list(rows.columns).index("status")])
    found = {str(run): "" for run in rows.index}
    for name in settings:
        if "." not in name or name in _TOLD:
            continue
        alike = (
            rows["sync.strategy"] if name.startswith("sync.") and "sync.strategy" in rows else rows["status"]
        )
        usual = rows.groupby(alike)[name].transform(lambda values: values.value_counts(dropna=False).index[0])
        word = _WORDS.get(name, name.removeprefix("sync.").replace(".", " ").replace("_", " "))
        differs = ~(rows[name].eq(usual) | (rows[name].isna() & usual.isna()))
        if name.startswith("sync.") and "sync.preset" in rows:
            differs &= rows["sync.preset"].isna()  # it has settings of its own, and a name
        for run in rows.index[differs]:
            found[str(run)] += f"{', ' if found[str(run)] else ''}{word} {_plain(rows.at[run, name])}"
    return found


def _plain(value: Any) -> str:
    """The value in few letters, as a legend has no room for whole sections."""
    text = f"{value:g}" if isinstance(value, float) else str(value)
    return text if len(text) <= _LETTERS else f"{text[: _LETTERS - 1]}…"


def _steps(frame: pd.DataFrame) -> Floats:
    return np.sort(frame["step"].unique()).astype(np.float64)


def _spread(frame: pd.DataFrame, column: str) -> SeedSpread:
    by_step = frame.groupby("step")[column]
    return SeedSpread(
        *(found.to_numpy(dtype=np.float64) for found in (by_step.mean(), by_step.min(), by_step.max()))
    )
