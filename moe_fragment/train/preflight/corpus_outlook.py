"""Predicts how much of each corpus a run reads, including what its checkpoint has read with earlier weights."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from moe_fragment.data.lane_pool import SourceLanes
from moe_fragment.settings.epochs import count_passes
from moe_fragment.settings.recipe import Recipe
from moe_fragment.units import format_count


@dataclass(frozen=True)
class CorpusPositions:
    """The number of sequences in each corpus, and the passes that have been made over it."""

    lengths: Mapping[str, int] = field(default_factory=dict)
    passes: Mapping[str, float] = field(default_factory=dict)

    @staticmethod
    def of(recipe: Recipe, preview: Mapping[str, Any], saved: Sequence[SourceLanes]) -> CorpusPositions:
        """Combine a data preview with a checkpoint. The result is empty unless every corpus's length is known."""
        sources = {source.name: source for source in saved}
        lengths = {}
        passes = {}
        for domain in preview["domains"] if recipe.data.has_corpora else ():
            name = domain["name"]
            source = sources.get(name)
            if source is None and "sequences" not in domain:
                return CorpusPositions()
            lengths[name] = _resized_length(recipe, source) if source else domain["sequences"]
            passes[name] = source.assigned / source.length if source else 0.0
        return CorpusPositions(lengths, passes)

    def steps_to_finish(self, recipe: Recipe) -> int:
        """Return the steps until every corpus has been read `train.epochs` times."""
        missing = {name: max(0.0, (recipe.train.epochs or 0) - done) for name, done in self.passes.items()}
        if recipe.data.mixes_by_size:
            sequences = sum(round(missing[name] * length) for name, length in self.lengths.items())
            return math.ceil(sequences / recipe.train.global_batch_size)
        rates = count_passes(recipe, self.lengths, 1)
        return max(math.ceil(missing[name] / rate) for name, rate in rates.items() if rate)

    def describe(self, recipe: Recipe, steps_left: int) -> dict[str, str]:
        """Say for each corpus how often it will have been read after `steps_left` further steps."""
        further = count_passes(recipe, self.lengths, steps_left) if self.lengths else {}
        descriptions = {}
        for name, done in self.passes.items():
            total = done + further[name]
            if recipe.train.epochs and recipe.data.mixes_by_size:
                total = max(done, recipe.train.epochs)
            so_far = f", {done:.3g} of them so far" if done else ""
            descriptions[name] = f"the run makes {format_count(total)} passes over it{so_far}"
        return descriptions


def _resized_length(recipe: Recipe, source: SourceLanes) -> int:
    """Return the number of sequences of the recipe's length in a saved source."""
    saved_width = source.width or recipe.data.lane_sequence_length + 1
    return math.ceil(source.length * saved_width / (recipe.data.sequence_length + 1))
