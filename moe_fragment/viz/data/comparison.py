"""Data for comparing runs: loss against resources used, totals, and recipe differences."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from moe_fragment.observe.absences import Absence
from moe_fragment.viz.charts import Floats
from moe_fragment.viz.data.progress import Progress, RunTracker, evaluation_curve, ratio

AXES = ("step", "tokens", "wan_bytes", "seconds")
"""Cumulative quantities that loss can be plotted against."""
_IGNORED_FIELDS = ("name", "out")
"""Recipe fields that differ between any two runs and are left out of comparisons."""


@dataclass(frozen=True, kw_only=True)
class RunSnapshot:
    """A snapshot of one run's progress, evaluations and recipe, for comparison with other runs."""

    emulated: bool
    progress: Progress
    last: Progress
    """Metrics of the last step that all clusters have recorded."""
    evaluations: tuple[Floats, Floats]
    """The evaluation steps and their losses, in nats per token."""
    recipe: Mapping[str, Any]
    absences: Sequence[Absence] = ()

    @classmethod
    def of(cls, run: RunTracker) -> RunSnapshot:
        """Create a snapshot from a `RunTracker`.

        The tracker must already have read the run's log.
        """
        assert run.run is not None
        return cls(
            emulated=run.run.log.emulated,
            progress=run.all,
            last=run.recent.until(run.complete + 1)[-1:],
            evaluations=evaluation_curve(run.run.log.evaluations),
            recipe=run.run.recipe,
            absences=run.absences,
        )

    def at(self, axis: str) -> Floats:
        """Return the x coordinates for plotting the run's curves.

        `axis` selects what x measures: `step`, `tokens`, `wan_bytes` or `seconds`. Each value is a total since the
        start of the run. One point may cover several consecutive steps.
        """
        if axis == "step":
            return self.progress.steps.astype(np.float64)
        spent = {
            "tokens": self.progress.metric("tokens").sum(axis=1),
            "wan_bytes": self.progress.sent.sum(axis=1),
            "seconds": self.progress.elapsed_s,
        }
        return np.cumsum(spent[axis])

    def loss(self, axis: str, smooth: int) -> tuple[Floats, Floats]:
        """Return the x and y values of the fleet's training loss curve, with a moving average over `smooth` steps.

        `axis` selects what x measures: `step`, `tokens`, `wan_bytes` or `seconds`.
        """
        width = max(1.0, float(self.progress.count.max(initial=1.0)))
        means = self.progress.trailing(max(1, int(smooth / width)))
        return self.at(axis), ratio(means.metric("losses").sum(axis=1), means.metric("learned").sum(axis=1))

    def held_out(self, axis: str) -> tuple[Floats, Floats]:
        """Return the x and y values of the evaluation loss curve.

        `axis` selects what x measures: `step`, `tokens`, `wan_bytes` or `seconds`.
        """
        steps, loss = self.evaluations
        if not len(self.progress) or not len(steps):
            return np.zeros(0), np.zeros(0)
        return np.interp(steps, self.at("step"), self.at(axis)), loss

    @property
    def totals(self) -> dict[str, float]:
        """Run totals under the same keys as `moe-fragment report --json`; NaN if not yet known."""
        progress, last = self.progress, self.last
        remote, local, tokens = (
            float(progress.metric(name).sum()) for name in ("remote_pairs", "local_pairs", "tokens")
        )
        held_out = self.evaluations[1]
        return {
            "steps": float(progress.count.sum()),
            "tokens": tokens,
            "final_loss": _ratio(last.metric("losses").sum(), last.metric("learned").sum()),
            "eval_loss": float(held_out[-1]) if len(held_out) else float("nan"),
            "tokens_per_second": _ratio(progress.metric("input_tokens").sum(), progress.elapsed_s.sum()),
            "wan_bytes": float(progress.sent.sum()),
            "remote_fraction": _ratio(remote, remote + local),
        }


def _ratio(amount: float, total: float) -> float:
    return float(amount / total) if total else float("nan")


def differences(recipes: Sequence[Mapping[str, Any]]) -> dict[str, tuple[Any, ...]]:
    """Return the settings that differ between the recipes.

    The result maps a field name, such as `sync.every`, to a tuple with one value per recipe. The value is None if that
    recipe does not set the field.
    """
    flat = [dict(_leaves(recipe)) for recipe in recipes]
    names = dict.fromkeys(name for fields in flat for name in fields)
    by_field = {
        name: tuple(fields.get(name) for fields in flat) for name in names if name not in _IGNORED_FIELDS
    }
    return {name: values for name, values in by_field.items() if any(value != values[0] for value in values)}


def _leaves(node: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    if isinstance(node, Mapping) and node:
        for key, value in node.items():
            yield from _leaves(value, f"{path}.{key}" if path else str(key))
    elif isinstance(node, list) and any(isinstance(value, (Mapping, list)) for value in node):
        for index, value in enumerate(node):
            yield from _leaves(value, f"{path}[{index}]")
    else:
        yield path, node
