"""The independent ledger of a simulated history. It imports nothing from the product.

Clusters tell it what they do: which votes they cast, which updates they merge, and with which model they finish. A
model is the sequence of the updates in it, and an update is a list of examples.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field

Example = tuple[int, int]
"""An epoch, and the index of an example in the dataset."""


class Violation(AssertionError):
    """The history breaks a guarantee."""


class SplitHistory(Violation):
    """Two groups of clusters have committed, or the result of a finished run has changed."""


class WrongExamples(Violation):
    """A model lacks an example, or contains one twice in an epoch."""


@dataclass(frozen=True)
class Vote:
    """One cluster's contribution to a merge."""

    voter: str
    time_s: float
    model: Model
    examples: Sequence[Example]


@dataclass(eq=False)
class Model:
    """A node in the tree of all models that any cluster has had."""

    parent: Model | None = None
    examples: frozenset[Example] = frozenset()
    start: str = ""
    """The start of the fleet that has merged the last update."""
    voters: frozenset[str] = frozenset()
    children: dict[Hashable, Model] = field(default_factory=dict)
    is_continued: bool = False
    """Whether the same start has merged another update into this model, or has finished with it."""


class Audit:
    """Raises a `Violation` as soon as a history of `epochs` over `examples` examples breaks a guarantee."""

    def __init__(self, examples: int, epochs: int) -> None:
        self.initial_model = Model()
        self.result: Model | None = None
        self._required = {(epoch, index) for epoch in range(epochs) for index in range(examples)}
        self._commits: list[tuple[float, float, str]] = []
        """The times of the first and the last vote of each merge, and its start."""
        self._amnesia_s: list[float] = []

    def merge(self, start: str, votes: Sequence[Vote]) -> Model:
        """Record that a cluster applies the update of `votes`, and return its new model."""
        parent = votes[0].model
        if any(vote.model is not parent for vote in votes):
            raise SplitHistory("clusters with different models have merged their updates")
        key = tuple(sorted((vote.voter, vote.time_s) for vote in votes))
        if key not in parent.children:
            parent.children[key] = self._new_model(start, parent, votes)
        return parent.children[key]

    def finish(self, model: Model) -> None:
        """Record that a cluster reports success with `model`."""
        if self.result not in (None, model):
            raise SplitHistory("two clusters have finished with different models")
        self.result = model
        self._continue(model)
        if missing := self._required - model.examples:
            raise WrongExamples(f"{len(missing)} of {len(self._required)} examples were never trained")

    def check_export(self, model: Model | None) -> None:
        """Record which model an export from the bucket gives now."""
        if self.result not in (None, model):
            raise SplitHistory("the export of a finished run has changed")

    def roll_back(self) -> None:
        """Record that the user gives up the result."""
        self.result = None

    def lose_coordinator_state(self, time_s: float) -> None:
        """Record that a coordinator without a log has started, which cannot know that a fleet was replaced."""
        self._amnesia_s.append(time_s)

    def _new_model(self, start: str, parent: Model, votes: Sequence[Vote]) -> Model:
        voters = frozenset(vote.voter for vote in votes)
        for sibling in parent.children.values():
            if sibling.start == start and voters.isdisjoint(sibling.voters):
                raise SplitHistory(
                    f"{sorted(voters)} and {sorted(sibling.voters)} have both continued a model"
                )
        if parent.start == start:
            self._continue(parent)
        self._check_overlap(start, [vote.time_s for vote in votes])
        counts = Counter(example for vote in votes for example in vote.examples)
        if repeated := [key for key, count in counts.items() if count > 1 or key in parent.examples]:
            raise WrongExamples(f"{len(repeated)} examples are trained twice in an epoch")
        return Model(parent, parent.examples.union(counts), start, voters)

    def _continue(self, model: Model) -> None:
        """A cluster may apply a vote that its peers have missed, but nothing may build on both outcomes."""
        model.is_continued = True
        for sibling in model.parent.children.values() if model.parent else ():
            if sibling is not model and sibling.start == model.start and sibling.is_continued:
                raise SplitHistory("one start of the fleet has continued on two branches")

    def _check_overlap(self, start: str, times_s: Sequence[float]) -> None:
        """A fleet must not begin a merge once another has made a whole merge since its previous one."""
        self._commits.append((min(times_s), max(times_s), start))
        self._commits.sort()
        last_ends_s: dict[str, float] = {}
        for first_s, last_s, name in self._commits:
            previous_s = last_ends_s.get(name, first_s)
            last_ends_s[name] = last_s
            if len(last_ends_s) == 1 or any(previous_s < time_s < first_s for time_s in self._amnesia_s):
                continue
            if any(previous_s < began_s and ended_s < first_s for began_s, ended_s, _ in self._commits):
                raise SplitHistory("two starts of the fleet have committed in turns")
