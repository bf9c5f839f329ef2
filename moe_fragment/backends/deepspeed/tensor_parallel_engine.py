"""The back end of a cluster with tensor parallelism."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager

import torch

from moe_fragment.backends.deepspeed.engine import ClusterEngine
from moe_fragment.backends.deepspeed.tensor_parallel.layers import shared_randomness
from moe_fragment.data.batch import Batch
from moe_fragment.experts.tensor_parallel import TensorParallel
from moe_fragment.models.loss import Criterion


class TensorParallelEngine(ClusterEngine):
    """Trains a model that `split_model` has split. All ranks of a tensor-parallel group must pass the same batches.

    Each rank reports its share of the group's tokens and loss, so that sums over the cluster count every token once.
    """

    @property
    def _parallel(self) -> TensorParallel:
        assert self.fragmented.tensor_parallel is not None
        return self.fragmented.tensor_parallel

    def direct_calls(self) -> AbstractContextManager[None]:
        return shared_randomness(self._parallel, self.device)

    def run(
        self, batches: Sequence[Batch], expected_tokens: float, criteria: Sequence[Criterion] = ()
    ) -> tuple[float, float]:
        with shared_randomness(self._parallel, self.device):
            return self._share(*super().run(batches, expected_tokens, criteria))

    def evaluate(self, batches: Sequence[Batch], criteria: Sequence[Criterion] = ()) -> tuple[float, float]:
        return self._share(*super().evaluate(batches, criteria))

    def backward(self, loss: torch.Tensor, *, last: bool) -> None:
        super().backward(loss / self._parallel.size, last=last)
        if last and self.split_weights is not None:
            self.split_weights.reduce()

    def _share(self, tokens: float, cross_entropy: float) -> tuple[float, float]:
        own = self._parallel.counts(int(tokens))[self._parallel.rank]
        return own, cross_entropy * own / max(1, tokens)
