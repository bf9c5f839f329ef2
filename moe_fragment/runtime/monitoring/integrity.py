"""Collects evidence of silent data corruption and bad training data for `moe-fragment diagnose`.

* The checksums of all weights are verified before each update. This finds any single flipped bit.
* Each batch is scored against a bigram model of the rank's earlier data, independently of the trained model.
* During an evaluation, all ranks compute the loss of the same sequence, which costs one forward pass.

A flip that gives a weight an impossible magnitude keeps the cluster's work out of the model. Otherwise, these checks
affect neither training nor its random number generators. Optimizer moments are not checksummed.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from moe_fragment.data.batch import IGNORED, Batch
from moe_fragment.fabric import Fabric
from moe_fragment.models.fsdp_support import compute_dtype
from moe_fragment.runtime.monitoring.weight_checksums import WeightChange, WeightChecksums, as_integers
from moe_fragment.runtime.optimizer_step import StepExecutor
from moe_fragment.sync.magnitude import is_exploded
from moe_fragment.sync.replicas import trunk_checksum
from moe_fragment.sync.update_check import Fault

_BUCKETS = 65521
"""Number of hash buckets for token bigrams; a prime."""
_MAX_BIGRAMS = 8192
"""Maximum number of bigrams that are sampled, evenly, from a rank's batches in one step."""
_WARMUP_STEPS = 5
"""Number of steps during which bigrams are only counted, not scored."""


class BigramModel:
    """A hashed model of token bigram frequencies, which detects batches that are unlike the earlier data."""

    def __init__(self) -> None:
        self._counts = np.zeros(_BUCKETS)
        self._total = 0
        self._steps = 0
        self._rng = np.random.default_rng(0)

    def surprise(self, batches: Sequence[Batch]) -> tuple[float, float]:
        """Score how unusual `batches` are, then add their bigrams to the model's counts.

        Returns two values in nats. The first is the mean negative log-likelihood of the bigrams. The second is how much
        that mean rises when the tokens are shuffled. Both are NaN during the first `_WARMUP_STEPS` steps, or if the
        batches have no target tokens.
        """
        real = [(batch, batch.labels != IGNORED) for batch in batches if batch.tokens]
        if not real:
            return math.nan, math.nan
        stride = -(-sum(batch.tokens for batch, _ in real) // _MAX_BIGRAMS)
        firsts = np.concatenate([batch.input_ids[mask].numpy()[::stride] for batch, mask in real]) * 257
        seconds = np.concatenate([batch.labels[mask].numpy()[::stride] for batch, mask in real])
        pairs = (firsts + seconds) % _BUCKETS
        self._steps += 1
        actual = shuffled = math.nan
        if self._steps > _WARMUP_STEPS:
            actual = self._mean_nll(pairs)
            shuffled = self._mean_nll((firsts + self._rng.permutation(seconds)) % _BUCKETS)
        np.add.at(self._counts, pairs, 1.0)
        self._total += len(pairs)
        return actual, shuffled - actual

    def _mean_nll(self, pairs: npt.NDArray[np.int64]) -> float:
        return math.log(self._total) - float(np.log(self._counts[pairs] + 0.1).mean())


def flipped_bit(before: int, after: int, bits: int) -> int | None:
    """Return the index of the single flipped bit (0 is the lowest) that explains two checksums, or None.

    `before` and `after` are wrapping integer sums of a tensor whose elements are `bits` bits wide.
    """
    least = min((after - before) % 2**bits, (before - after) % 2**bits)
    return least.bit_length() - 1 if least.bit_count() == 1 else None


class IntegrityMonitor:
    """Checks one rank for corrupted weights, unusual data and an unexpected learning rate."""

    def __init__(self, executor: StepExecutor, fabric: Fabric) -> None:
        self._sync = executor.sync
        self._shards = executor.shards
        self._engine = executor.engine
        self._fabric = fabric
        self._parameters = dict(executor.engine.module.named_parameters())
        self._bigrams = BigramModel()
        self._read_s = 0.0
        self._batches: Sequence[Batch] = ()
        self._checksums = WeightChecksums(self._shards)
        self._changes: list[dict[str, Any]] = []
        self._fault = Fault.NONE
        """The worst consequence of `_changes`."""
        self._rate = math.nan
        self._recomputed = math.nan
        self._shards.before_step = self._before_update
        self._shards.after_publish = self._checksums.forget_trained

    def read(self, batches: Callable[[], list[Any]]) -> list[Any]:
        """Load training data by calling `batches()`, and return the result.

        The loading time is recorded. The data is kept so that `observe` can check whether it differs from earlier data.
        """
        began_s = time.monotonic()
        read = batches()
        self._batches = [batch for batch in read if isinstance(batch, Batch)]
        self._read_s += time.monotonic() - began_s
        return read

    def observe(self) -> torch.Tensor:
        """Return this rank's measurements of the current step as an fp64 [ranks, 5] tensor.

        Only this rank's row is filled, so that a sum over ranks gives the full table. The columns are:

        * the time spent reading data, in seconds;
        * two scores of how unusual the data is, from `BigramModel.surprise`;
        * the applied learning rate;
        * the number of weight checksum mismatches.
        """
        self._verify_checksums()
        local = [self._read_s, *self._bigrams.surprise(self._batches), self._rate, len(self._changes)]
        self._read_s = 0.0
        self._batches = ()
        self._rate = math.nan
        observations = torch.zeros(self._fabric.local_ranks, len(local), dtype=torch.float64)
        observations[self._fabric.local_rank] = torch.tensor(local, dtype=torch.float64)
        return observations

    @staticmethod
    def scalars(observations: torch.Tensor, scheduled: float) -> dict[str, float]:
        """Summarize the ranks' data read times, data anomaly scores and applied learning rates for the run log.

        `observations` is the result of `observe`, summed over ranks. `scheduled` is the step's intended learning rate.
        """
        read_s, surprises, orders, rates, _ = (
            [value for value in column if not math.isnan(value)] for column in observations.T.tolist()
        )
        scalars = {"read_s": max(read_s)}
        if surprises:
            scalars["data_surprise"] = sum(surprises) / len(surprises)
            scalars["data_order"] = sum(orders) / len(orders)
        if rates:
            scalars["applied_learning_rate"] = max(rates, key=lambda rate: abs(rate - scheduled))
        return scalars

    def changes(self, observations: torch.Tensor) -> list[dict[str, Any]]:
        """Return one record for each corrupted weight tensor found in this cluster.

        A record holds the `rank`, the tensor's name under `weights`, and the flipped `bit`. `observations` is the
        result of `observe`, summed over ranks. All ranks of the cluster must call this method.
        """
        if not observations[:, -1].any():
            return []
        local = self._changes
        self._changes = []
        self._sync.layout.health.record_fault(max(self._fabric.cluster_gather(self._fault)))
        self._fault = Fault.NONE
        return [change for rank in self._fabric.cluster_gather(local) for change in rank]

    def recompute(self, batch: Batch) -> None:
        """Compute and store this rank's loss on `batch`, to detect faulty hardware.

        All ranks must pass the same batch, so that their losses can be compared. Call this method during an evaluation,
        inside a `with fabric.commit_scope(...)` block.
        """
        tokens, cross_entropy = self._engine.evaluate([batch])
        self._recomputed = cross_entropy / tokens if tokens else math.nan

    def recomputed(self) -> dict[str, Any]:
        """Gather the loss that each rank computed for the same batch in `recompute`.

        Differing losses can reveal faulty hardware. The result also holds a checksum of the trunk weights. All ranks of
        the cluster must call this method.
        """
        if self._fabric.cluster not in self._fabric.contributing or self._engine.shared is not None:
            return {}
        return {
            "recomputed": self._fabric.cluster_gather(self._recomputed),
            "trunk": trunk_checksum(self._shards, self._fabric),
            "kept_equal": self._sync.keeps_replicas_equal,
            "bits": 8 * min(compute_dtype(parameter).itemsize for parameter in self._parameters.values()),
        }

    def _before_update(self) -> None:
        self._rate = self._shards.learning_rate
        self._checksums.before_update()

    def _verify_checksums(self) -> None:
        # A catch-up overwrites the trained weights of a cluster that does not contribute yet.
        change = self._checksums.finish_step(record=self._fabric.cluster in self._fabric.contributing)
        if change is None:
            return
        bit = flipped_bit(change.before, change.after, 8 * as_integers(change.tensor).element_size())
        if bit is not None:
            bit %= 8 * change.tensor.element_size()
        self._changes.append({"rank": self._fabric.local_rank, "weights": change.name, "bit": bit})
        self._fault = self._judge(change)

    def _judge(self, change: WeightChange) -> Fault:
        if not is_exploded(change.tensor):  # it is harmless, or a script has changed it on purpose
            return Fault.NONE
        pinned = self._sync.layout.pinned.views(self._shards.masters())
        if self._checksums.is_optimized(change.name) and not any(map(is_exploded, pinned)):
            return Fault.WEIGHT
        return Fault.STATE
