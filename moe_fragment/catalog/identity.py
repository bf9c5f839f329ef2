"""A run's identity, which tells its checkpoints from those of other runs and of abandoned continuations.

Every start of the fleet extends the history of the checkpoint that it resumes from. The histories of a run thus form a
tree, and checkpoints may be combined only along one of its branches.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import cached_property


@dataclass(frozen=True)
class Start:
    """One start of the fleet, with a random ID and the step after which it began to train."""

    id: str
    step: int


@dataclass(frozen=True, kw_only=True)
class Identity:
    """The run, base model and history of one start. The defaults describe a checkpoint that records no identity."""

    run: str = ""
    """A random ID, chosen at the run's first start."""
    base: str = ""
    """The fingerprint of the base model, as `METHOD:HASH`; empty if there is none."""
    history: tuple[Start, ...] = ()
    """The starts that this one descends from, oldest first, followed by this one."""
    number: int = 0
    """Exceeds the numbers of all starts that this one knew of."""
    rollbacks: int = 0
    """How often the run has given up a restorable step on purpose. A higher count outranks a later step."""
    rollback_step: int = 0
    """The step to which the latest of those rollbacks returned."""
    settings: str = ""
    """`FleetConfig.fingerprint`: a hash of the other shared settings, a slash, and a hash of the run's length."""
    max_staleness: int | None = None
    """The value of `fabric.max_expert_staleness`, so that readers choose the same step as a resume."""
    is_upgraded: bool = False
    """Whether the run has checkpoints from before it had an ID."""

    @property
    def start(self) -> Start:
        """The start that this identity describes."""
        return self.history[-1] if self.history else Start("", 0)

    def includes(self, other: Identity, step: int) -> bool:
        """Return whether this history passes through `step` as the start `other` has saved it."""
        for start in reversed(other.history):
            if step <= self._last_steps.get(start.id, -1):
                return True
            # A start that rebuilds the checkpoint from which it resumes saves a step that its parent has trained.
            if step != start.step:
                return False
        return step <= self._last_steps[""]

    def descends_from(self, other: Identity) -> bool:
        """Return whether `other` is this start or an ancestor of it, with no rollback in between."""
        return other.start.id in self._last_steps and other.rollbacks == self.rollbacks

    @cached_property
    def _last_steps(self) -> dict[str, float]:
        """The last step that this history has taken over from each start."""
        last_steps = {}
        last_step = math.inf
        for start in reversed(self.history):
            last_steps[start.id] = last_step
            last_step = min(last_step, start.step)
        last_steps[""] = last_step
        return last_steps
