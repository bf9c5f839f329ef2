"""Loss and traffic data for comparing sync settings, read from sweep tables or run logs and aggregated over seeds."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd

from moe_fragment.observe.absences import Absence, find_absences
from moe_fragment.observe.curves import OUTER_STEP_COLUMNS, loss_curve, outer_steps
from moe_fragment.settings.spelling import standard_value
from moe_fragment.settings.strategies import ALL_REDUCE, STRATEGIES
from moe_fragment.viz.charts import Floats
from moe_fragment.viz.data.codecs import PLAIN, Encoding, encoding
from moe_fragment.viz.errors import ViewError
from moe_fragment.viz.run import Run

AXES = ("step", "wan_bytes", "seconds")
"""Cumulative quantities that loss can be plotted against."""
LABELS: dict[str, str] = {name: known.label for name, known in STRATEGIES.items()}
"""Display name of each sync strategy."""
_LABELLED_FIELDS = ("sync.strategy", "sync.every", "sync.codec", "sync.error_feedback", "sync.preset")
"""Recipe fields that `Settings.label` formats itself."""
_FIELD_LABELS = {
    "train.learning_rate": "learning rate",
    "placement.policy": "placement",
    "experts.exchange": "exchange",
    "experts.exchange_every": "exchange every",
    "experts.rows": "dispatch quantization",
}

_MAX_VALUE_CHARS = 24
"""Maximum length of a setting's value in a legend label."""


@dataclass(frozen=True, kw_only=True)
class Settings:
    """The sync settings by which runs are labelled and filtered."""

    strategy: str
    every: int
    """The sync interval H, in steps."""
    codec: Encoding
    feedback: bool
    """Whether error feedback is enabled."""
    others: str = ""
    """A description of any other settings that differ from most runs of the sweep."""

    @classmethod
    def of(cls, sync: Mapping[str, Any], others: str = "") -> Settings:
        """Build `Settings` from the `sync` section of a run's resolved configuration.

        `others` is extra text to append to the run's legend label, such as "learning rate 0.001".
        """
        decay = sync.get("error_feedback")
        return cls(
            strategy=str(sync.get("strategy", ALL_REDUCE)),
            every=int(sync.get("every") or 1),
            codec=encoding(sync.get("codec")),
            feedback=decay is not None and bool(decay > 0),
            others=others,
        )

    @property
    def label(self) -> str:
        """The settings formatted as a legend label."""
        parts = [LABELS.get(self.strategy, self.strategy)]
        if self.every > 1:
            parts[0] += f" H {self.every}"
        if self.codec.name != PLAIN:
            parts.append(self.codec.label)
        if self.feedback:
            parts.append("feedback")
        return ", ".join([*parts, *([self.others] if self.others else [])])


@dataclass(frozen=True)
class SeedSpread:
    """The per-step mean, minimum and maximum of a metric over seeds."""

    mean: Floats
    low: Floats
    high: Floats


@dataclass(frozen=True, kw_only=True)
class SeededRun:
    """The results of one run configuration over all of its seeds.

    Attributes:
        curve: loss, bytes sent and time at each evaluation (`observe.curves.loss_curve`), plus a `seed` column.
        merges: sync metrics at each outer step (`observe.curves.outer_steps`), plus a `seed` column.
        new: whether the run was started from this notebook.
        absences: the cluster outages of a run that was read from its log. Sweep tables record none.
    """

    name: str
    settings: Settings
    emulated: bool
    curve: pd.DataFrame
    merges: pd.DataFrame
    new: bool = False
    absences: Sequence[Absence] = ()

    @property
    def label(self) -> str:
        """The legend label of the run."""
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
        """Return the x coordinates of the evaluation loss curve, averaged over random seeds.

        `axis` selects the quantity: "step", "wan_bytes" (bytes sent between clusters so far) or "seconds".
        """
        return _spread(self.curve, axis).mean if axis != "step" else _steps(self.curve)

    def outer_step_metric(self, metric: str) -> tuple[Floats, SeedSpread]:
        """Return the steps at which an outer-step metric was measured, and its mean, min and max over seeds."""
        measured = self.merges[self.merges[metric].notna()]
        return _steps(measured), _spread(measured, metric)

    @property
    def final_loss(self) -> float:
        """Loss of the last evaluation; NaN before the first."""
        return float(self.loss.mean[-1]) if len(self.curve) else float("nan")

    @property
    def bytes_per_step(self) -> float:
        """Mean payload bytes per step over all links; NaN before the first evaluation."""
        return float(self.at("wan_bytes")[-1] / self.at("step")[-1]) if len(self.curve) else float("nan")


def from_run(run: Run, *, new: bool = False) -> SeededRun:
    """Convert a run's log so far to a `SeededRun`, for comparison with the runs of a sweep.

    The result has a single random seed. If `new` is set, the legend label starts with "new:".
    """
    known = len(run.log.step_numbers) > 0
    curve = loss_curve(run.log) if known else pd.DataFrame(columns=[*AXES, "eval_loss"])
    syncs = outer_steps(run.log) if known else pd.DataFrame(columns=list(OUTER_STEP_COLUMNS))
    return SeededRun(
        name=run.log.name,
        settings=Settings.of(run.recipe.get("sync", {})),
        emulated=run.log.emulated,
        curve=curve.assign(seed=0),
        merges=syncs.assign(seed=0),
        new=new,
        absences=find_absences(run.log) if known else (),
    )


def read_sweep(path: str | Path) -> dict[str, SeededRun]:
    """Read the complete runs of a sweep, keyed by name in file order.

    Args:
        path: a sweep directory with `table.csv`, `curves.csv` and `merges.csv`, or a file NAME.csv with NAME-curves.csv
            and NAME-merges.csv next to it.

    Raises:
        ViewError: if a file is missing or malformed.
    """
    path = Path(path)
    start = path / "table" if path.is_dir() else path.with_suffix("")
    prefix = "" if path.is_dir() else f"{start.name}-"
    files = [start.with_suffix(".csv"), *(start.parent / f"{prefix}{n}.csv" for n in ("curves", "merges"))]
    table, curves, syncs = (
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
    curve_of, merges_of = (dict(list(frame.groupby("run"))) for frame in (curves, syncs))
    rows = complete.groupby("run", sort=False).first()
    others = _others(rows)
    return {
        str(name): SeededRun(
            name=str(name),
            settings=Settings.of(_sync(row), others[str(name)]),
            emulated=bool(row.get("emulated", False)),
            curve=curve_of.get(name, curves.iloc[:0]),
            merges=merges_of.get(name, syncs.iloc[:0]).reindex(columns=["seed", *OUTER_STEP_COLUMNS]),
        )
        for name, row in rows.iterrows()
    }


def read_table(path: Path, columns: tuple[str, ...]) -> pd.DataFrame:
    """Read a CSV file of a sweep. Raise ViewError if it is unreadable or lacks one of `columns`."""
    try:
        result = pd.read_csv(path)
    except OSError as error:
        raise ViewError(
            f"{path}: cannot be read ({error.strerror}); check the path, or let the sweep finish first"
        ) from None
    except ValueError, pd.errors.ParserError:
        raise ViewError(f"{path}: not a valid CSV file") from None
    if missing := [name for name in columns if name not in result]:
        raise ViewError(
            f"{path}: the table has no column {missing[0]!r}; rerun `moe-fragment sweep` to write it"
        )
    return result


def read_results(path: str | Path, numeric: Sequence[str]) -> tuple[Path, pd.DataFrame]:
    """Return the path and rows of a sweep's `table.csv`, given that file or its directory.

    Raises:
        ViewError: if the file is unreadable, or one of the `numeric` columns is missing or holds text.
    """
    file = Path(path, "table.csv") if Path(path).is_dir() else Path(path)
    table = read_table(file, ("run", "status", *numeric)).dropna(how="all").astype({"run": str})
    table = table.assign(status=table["status"].astype(str).str.strip().str.lower())
    for column in numeric if len(table) else ():
        if not pd.api.types.is_numeric_dtype(table[column]):
            raise ViewError(
                f"{file}: expected numbers in the column {column!r}, got text; correct the file or rerun the sweep"
            )
    return file, table


def _sync(row: pd.Series) -> dict[str, Any]:
    """Extract the `sync.*` settings from a row of a sweep table."""
    result = {
        str(name).removeprefix("sync."): value for name, value in row.items() if str(name).startswith("sync.")
    }
    return {name: value for name, value in result.items() if not pd.isna(value)}


def _others(rows: pd.DataFrame) -> dict[str, str]:
    """Return extra legend text for each run of a sweep, keyed by run name.

    The text lists settings whose value differs from the most common value in the sweep. A `sync.*` setting is compared
    only among runs with the same sync strategy. `_LABELLED_FIELDS` are omitted because the legend already shows them.
    """
    settings = list(rows.columns[: list(rows.columns).index("status")])
    result = {str(run): "" for run in rows.index}
    for name in settings:
        if "." not in name or name in _LABELLED_FIELDS:
            continue
        groups = (
            rows["sync.strategy"] if name.startswith("sync.") and "sync.strategy" in rows else rows["status"]
        )
        usual = rows.groupby(groups)[name].transform(
            lambda values: values.value_counts(dropna=False).index[0]
        )
        label = _FIELD_LABELS.get(name, name.removeprefix("sync.").replace(".", " ").replace("_", " "))
        differs = ~(rows[name].eq(usual) | (rows[name].isna() & usual.isna()))
        if name.startswith("sync.") and "sync.preset" in rows:
            differs &= rows["sync.preset"].isna()  # a preset implies its own settings
        for run in rows.index[differs]:
            text = _describe(label, standard_value(name, rows.at[run, name]))
            result[str(run)] += f", {text}" if result[str(run)] else text
    return result


def _describe(label: str, value: Any) -> str:
    """Format a setting for a legend. A flag that is set needs no value."""
    is_set_flag = isinstance(value, bool | np.bool_) and value
    return label if is_set_flag else f"{label} {_abbreviate(value)}"


def _abbreviate(value: Any) -> str:
    """Format a setting's value, truncated to fit into a legend."""
    text = f"{value:g}" if isinstance(value, float) else str(value)
    return text if len(text) <= _MAX_VALUE_CHARS else f"{text[: _MAX_VALUE_CHARS - 1]}…"


def _steps(frame: pd.DataFrame) -> Floats:
    return np.sort(frame["step"].unique()).astype(np.float64)


def _spread(frame: pd.DataFrame, column: str) -> SeedSpread:
    by_step = frame.groupby("step")[column]
    return SeedSpread(
        *(result.to_numpy(dtype=np.float64) for result in (by_step.mean(), by_step.min(), by_step.max()))
    )
