"""Fleet-wide evaluation of a user's held-out data."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any

import torch

from moe_fragment.fabric import FAILED, OK, FleetError
from moe_fragment.runtime.manager import Callback


class Evaluator(Callback):
    """Computes the held-out loss every `train.eval_every` steps and after the last step, and logs it.

    Args:
        batches: a list or an unshuffled `DataLoader` with the same batches on every rank. The ranks divide them.
        loss_fn: runs one forward on a batch, and returns its mean loss and the number of tokens in that mean.
    """

    def __init__(self, batches: Iterable[Any], loss_fn: Callable[[Any], tuple[torch.Tensor, int]]) -> None:
        if isinstance(batches, Iterator):
            raise TypeError(
                "Evaluator reads its batches repeatedly; pass a list or a DataLoader, not an iterator"
            )
        self._batches, self._loss_fn = batches, loss_fn

    def evaluate(self) -> None:
        fleet, fabric = self.fleet, self.fleet.fabric
        attempts = fleet.config.fabric.max_retries + 1
        for _ in range(attempts):
            fleet.wait_for_peers()
            with fabric.commit_scope(fleet.progress.step) as scope:
                fleet.backend.fragmented.set_present_clusters(scope.present)
                vote = scope.vote(OK, fabric.cluster_sum(self._local_sums()).tolist())
            if vote.outcome != FAILED:
                tokens, total = map(sum, zip(*vote.values_CV, strict=True))
                fleet.log_evaluation(total / tokens if tokens else math.nan, int(tokens))
                return
        raise FleetError(
            f"the evaluation after step {fleet.progress.step} failed {attempts} times in a row: "
            f"{fabric.failure_reason()}"
        )

    @torch.no_grad()
    def _local_sums(self) -> torch.Tensor:
        """Return the token count and the summed loss of this rank's batches."""
        rank, readers = self.fleet.rank, self.fleet.fabric.contributing
        world_size = sum(rank.sizes[cluster] for cluster in readers)
        slot = rank.rank + sum(rank.sizes[cluster] for cluster in readers if cluster < rank.cluster_index)
        sums, batches = torch.zeros(2, dtype=torch.float64), iter(self._batches)
        while group := list(islice(batches, world_size)):
            # A rank without a batch still runs a forward, because its experts serve the other ranks.
            has_batch = rank.cluster_index in readers and slot < len(group)
            with self.fleet.backend.fragmented.micro_batch(0, counted=False):
                loss, tokens = self._loss_fn(group[slot if has_batch else 0])
            if has_batch and tokens:
                sums += sums.new_tensor([int(tokens), float(loss) * int(tokens)])
        return sums
