"""Runs side by side: what each reached for how much, and in which fields their recipes differ."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from moe_fragment.viz.charts import Floats
from moe_fragment.viz.data.progress import Followed, Progress, evaluated, ratio

AXES = ("step", "tokens", "wan_bytes", "seconds")
"""What losses can be drawn against: all that was needed to get there."""
_OWN = ("name", "out")
"""Fields of a recipe in which any two runs differ."""


@dataclass(frozen=True, kw_only=True)
class Compared:
    """What is compared of a run, as far as it has come."""

    emulated: bool
    progress: Progress
    last: Progress
    """The last step that all clusters have recorded."""
    evaluations: tuple[Floats, Floats]
    """Steps, and held-out loss at each, nats per token."""
    recipe: Mapping[str, Any]

    @classmethod
    def of(cls, run: Followed) -> Compared:
        """Take it from a run that is followed, which must have begun."""
        assert run.run is not None
        return cls(
            emulated=run.run.log.emulated,
            progress=run.all,
            last=run.recent.until(run.complete + 1)[-1:],
            evaluations=evaluated(run.run.log.evaluations),
            recipe=run.run.recipe,
        )

    def at(self, axis: str) -> Floats:
        """[n] one of `AXES` at the end of each bin."""
        if axis == "step":
            return self.progress.steps.astype(np.float64)
        spent = {
            "tokens": self.progress.of("tokens").sum(axis=1),
            "wan_bytes": self.progress.sent.sum(axis=1),
            "seconds": self.progress.elapsed_s,
        }
        return np.cumsum(spent[axis])

    def loss(self, axis: str, smooth: int) -> tuple[Floats, Floats]:
        """Places on an axis, and the fleet's training loss there, mean over `smooth` steps; nats per token."""
        width = max(1.0, float(self.progress.count.max(initial=1.0)))
        means = self.progress.trailing(max(1, int(smooth / width)))
        return self.at(axis), ratio(means.of("losses").sum(axis=1), means.of("learned").sum(axis=1))

    def held_out(self, axis: str) -> tuple[Floats, Floats]:
        """Places on an axis, and the loss of the evaluation at each."""
        steps, loss = self.evaluations
        if not len(self.progress) or not len(steps):
            return np.zeros(0), np.zeros(0)
        return np.interp(steps, self.at("step"), self.at(axis)), loss

    @property
    def totals(self) -> dict[str, float]:
        """What `moe-fragment report` calls by the same names; NaN for what is not known yet."""
        everything, last = self.progress, self.last
        remote, local, tokens = (
            float(everything.of(name).sum()) for name in ("remote_pairs", "local_pairs", "tokens")
        )
        held_out = self.evaluations[1]
        return {
            "steps": float(everything.count.sum()),
            "tokens": tokens,
            "final_loss": _over(last.of("losses").sum(), last.of("learned").sum()),
            "eval_loss": float(held_out[-1]) if len(held_out) else float("nan"),
            "tokens_per_second": _over(tokens, everything.elapsed_s.sum()),
            "wan_bytes": float(everything.sent.sum()),
            "remote_fraction": _over(remote, remote + local),
        }


def _over(amount: float, whole: float) -> float:
    return float(amount / whole) if whole else float("nan")


def differences(recipes: Sequence[Mapping[str, Any]]) -> dict[str, tuple[Any, ...]]:
    """Dotted name of every field that is not the same in all recipes, and what each has; None where it says nothing."""
    flat = [dict(_leaves(recipe)) for recipe in recipes]
    names = dict.fromkeys(name for fields in flat for name in fields)
    found = {name: tuple(fields.get(name) for fields in flat) for name in names if name not in _OWN}
    return {name: values for name, values in found.items() if any(value != values[0] for value in values)}


def _leaves(node: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    if isinstance(node, Mapping) and node:
        for key, value in node.items():
            yield from _leaves(value, f"{path}.{key}" if path else str(key))
    elif isinstance(node, list) and any(isinstance(value, (Mapping, list)) for value in node):
        for index, value in enumerate(node):
            yield from _leaves(value, f"{path}[{index}]")
    else:
        yield path, node
