"""Evidence for `moe-fragment diagnose` that nobody else keeps: what one rank read, and what became of its weights.

* Weights are sealed after a step by a sum of their bits, and looked at again just before the optimizer moves them.
  Nothing may have written to them in between: any single bit that flips is noticed, and the sum says which.
* Text is held against the pairs of tokens that the rank has read before, whatever the model makes of it.
* At an evaluation all ranks compute the same sequence, which costs one forward.

Nothing here draws from the run's random numbers or changes what is trained. The optimizer's moments are not sealed.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt
import torch

from moe_fragment.checkpoint.canonical_state import trunk_checksum
from moe_fragment.data.batch import IGNORED, Batch
from moe_fragment.fabric import Fabric

if TYPE_CHECKING:
    from moe_fragment.runtime.optimizer_step import StepExecutor

_BUCKETS = 65521
"""Of pairs of tokens; a prime."""
_MOST_PAIRS = 8192
"""That are looked at in a step, spread over all that the rank reads."""
_LEARNS_STEPS = 5
"""Until then nothing is usual."""
_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


class UsualText:
    """Counts pairs of neighbouring tokens, and says how unlike them new ones are."""

    def __init__(self) -> None:
        self._counts = np.zeros(_BUCKETS)
        self._total = 0
        self._steps = 0
        self._chance = np.random.default_rng(0)

    def surprise(self, batches: Sequence[Batch]) -> tuple[float, float]:
        """Mean of -log of how often each pair has come before, and how much more that is for the same tokens paired by
        chance (nats); NaN at first, and for no text.
        """
        real = [(batch, batch.labels != IGNORED) for batch in batches if batch.tokens]
        if not real:
            return math.nan, math.nan
        stride = -(-sum(batch.tokens for batch, _ in real) // _MOST_PAIRS)
        firsts = np.concatenate([batch.input_ids[kept].numpy()[::stride] for batch, kept in real]) * 257
        seconds = np.concatenate([batch.labels[kept].numpy()[::stride] for batch, kept in real])
        pairs = (firsts + seconds) % _BUCKETS
        self._steps += 1
        found = by_chance = math.nan
        if self._steps > _LEARNS_STEPS:
            found = self._rarity(pairs)
            by_chance = self._rarity((firsts + self._chance.permutation(seconds)) % _BUCKETS)
        np.add.at(self._counts, pairs, 1.0)
        self._total += len(pairs)
        return found, by_chance - found

    def _rarity(self, pairs: npt.NDArray[np.int64]) -> float:
        return math.log(self._total) - float(np.log(self._counts[pairs] + 0.1).mean())


def seal(tensors: Sequence[torch.Tensor]) -> list[int]:
    """Of each tensor the sum of its elements' bits, in integers as wide, which wrap: one pass, and no copy."""
    bits = [tensor.detach().view(_INTEGERS[tensor.element_size()]) for tensor in tensors]
    sums = [each.sum(dtype=each.dtype) for each in bits]
    return [int(each) for each in sums]  # all are queued before the first is waited for


def flipped_bit(before: int, after: int, bits: int) -> int | None:
    """Which bit of one element makes two seals differ like that, 0 being the lowest; None if no single one does."""
    least = min((after - before) % 2**bits, (before - after) % 2**bits)
    return least.bit_length() - 1 if least.bit_count() == 1 else None


class IntegrityMonitor:
    """Watches one rank.

    Args:
        stepper: its weights are sealed.
        fabric: of this rank.
    """

    def __init__(self, stepper: StepExecutor, fabric: Fabric) -> None:
        self._shards, self._engine, self._fabric = stepper.shards, stepper.engine, fabric
        self._parameters = dict(stepper.engine.module.named_parameters())
        self._kept_equal = stepper.sync.reduces_gradients
        self._text = UsualText()
        self._read_s = 0.0
        self._batches: Sequence[Batch] = ()
        self._sealed: list[int] | None = None
        self._changes: list[dict[str, Any]] = []
        self._rate = math.nan
        self._recomputed = math.nan
        self._shards.before_step, self._shards.after_publish = self._before_update, self._unseal

    def read(self, batches: Callable[[], list[Any]]) -> list[Any]:
        """What `batches` gives, timed."""
        began_s = time.monotonic()
        read = batches()
        self._batches = [batch for batch in read if isinstance(batch, Batch)]
        self._read_s += time.monotonic() - began_s
        return read

    def seen(self) -> torch.Tensor:
        """What this rank has seen of the step that is done: its row of fp64 [ranks, 5], to be summed for `scalars`."""
        self._look()  # if the step was given up
        own = [self._read_s, *self._text.surprise(self._batches), self._rate, len(self._changes)]
        self._read_s, self._batches, self._rate = 0.0, (), math.nan
        if self._fabric.cluster in self._fabric.contributing:  # else it is still being sent weights
            self._sealed = seal([*self._shards.weight_tensors().values()])
        seen = torch.zeros(self._fabric.local_ranks, len(own), dtype=torch.float64)
        seen[self._fabric.local_rank] = torch.tensor(own, dtype=torch.float64)
        return seen

    @staticmethod
    def scalars(seen: torch.Tensor, scheduled: float) -> dict[str, float]:
        """For the run log, from what all ranks have `seen` of a step whose learning rate was to be `scheduled`."""
        read_s, surprises, orders, rates, _ = (
            [value for value in column if not math.isnan(value)] for column in seen.T.tolist()
        )
        found = {"read_s": max(read_s)}
        if surprises:
            found["data_surprise"] = sum(surprises) / len(surprises)
            found["data_order"] = sum(orders) / len(orders)
        if rates:
            found["applied_learning_rate"] = max(rates, key=lambda rate: abs(rate - scheduled))
        return found

    def changes(self, seen: torch.Tensor) -> list[dict[str, Any]]:
        """`rank`, `weights` and `bit` of whatever has changed under its seal; collective over the cluster."""
        if not seen[:, -1].any():
            return []
        own, self._changes = self._changes, []
        return [change for rank in self._fabric.cluster_gather(own) for change in rank]

    def recompute(self, batch: Batch) -> None:
        """Compute what all other ranks do too; inside a meeting of an evaluation."""
        tokens, cross_entropy = self._engine.evaluate([batch])
        self._recomputed = cross_entropy / tokens if tokens else math.nan

    def recomputed(self) -> dict[str, Any]:
        """What came of it on each rank, and with which trunk; collective over the cluster."""
        if self._fabric.cluster not in self._fabric.contributing or self._engine.shared is not None:
            return {}
        return {
            "recomputed": self._fabric.cluster_gather(self._recomputed),
            "trunk": trunk_checksum(self._shards, self._fabric),
            "kept_equal": self._kept_equal,
            "bits": 8 * min(parameter.element_size() for parameter in self._parameters.values()),
        }

    def _before_update(self) -> None:
        self._rate = self._shards.learning_rate
        self._look()

    def _unseal(self) -> None:
        self._sealed = None

    def _look(self) -> None:
        sealed, self._sealed = self._sealed, None
        if sealed is None:
            return
        weights = self._shards.weight_tensors()
        for (name, tensor), before, after in zip(
            weights.items(), sealed, seal([*weights.values()]), strict=True
        ):
            if before != after:
                bit = flipped_bit(before, after, 8 * tensor.element_size())
                self._changes.append({"rank": self._fabric.local_rank, "weights": name, "bit": bit})
                return
