"""Counts the tokens of a Trainer's micro-batch, and extends TRL's batch statistics from one cluster to the fleet."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from accelerate.utils import recursively_apply

from moe_fragment.fabric import Fabric

_IGNORED_LABEL = -100


def count_tokens(inputs: Any) -> int:
    """Return the number of target tokens in a collated batch, or of all its tokens if it marks no targets."""
    if not isinstance(inputs, Mapping):
        return 0
    if torch.is_tensor(inputs.get("completion_mask")):
        return int(inputs["completion_mask"].sum())
    sequences = {key: value for key, value in inputs.items() if torch.is_tensor(value) and value.ndim > 1}
    # Some preference trainers prefix their keys with `chosen_` and `rejected_`.
    for suffix, ignored in (("labels", _IGNORED_LABEL), ("attention_mask", 0), ("input_ids", _IGNORED_LABEL)):
        tensors = [value for key, value in sequences.items() if key.endswith(suffix)]
        if tensors:
            return sum(int(tensor.ne(ignored).sum()) for tensor in tensors)
    return 0


def gather_uneven(fabric: Fabric, tensors: Any) -> Any:
    """Concatenate tensors over the cluster like `Accelerator.gather`, which needs equal batch sizes on all ranks."""

    def gather(tensor: torch.Tensor) -> torch.Tensor:
        parts = fabric.cluster_gather(torch.atleast_1d(tensor.detach()).cpu())
        return torch.cat(parts).to(tensor.device)

    return recursively_apply(gather, tensors)


class FleetStatistics:
    """Averages a statistic of one micro-batch over all ranks of the fleet.

    TRL gathers over the default process group, which is one cluster. Clusters that all-reduce their gradients form one
    batch, so the statistics in its loss must cover all of them. Every method is collective over the fleet.

    Args:
        samples: the size of this rank's micro-batch; 0 for a placeholder.
    """

    def __init__(self, fabric: Fabric, samples: int) -> None:
        self._fabric = fabric
        self._samples = samples

    def mean(self, values: torch.Tensor) -> torch.Tensor:
        """Return a tensor of the shape of `values` that is filled with their mean over the fleet."""
        total = float(values.double().mean()) * self._samples if self._samples else 0.0
        sums = self._fabric.fleet_sum(torch.tensor([total, self._samples], dtype=torch.float64))
        return torch.full_like(values, float(sums[0] / sums[1].clamp(min=1)), dtype=torch.float32)

    def extend(self, inputs: Any) -> Any:
        """Return a prepared micro-batch with the fleet's statistics in place of the cluster's."""
        if not isinstance(inputs, dict):
            return inputs
        extended = dict(inputs)
        if "num_items_in_batch" in inputs:  # completion tokens of the cluster's generation batch
            ranks = self._fabric.local_ranks
            per_rank = torch.as_tensor(inputs["num_items_in_batch"]) / ranks
            extended["num_items_in_batch"] = self.mean(per_rank) * ranks
        if "ref_KL_logps" in inputs:  # KTO uses only their mean
            extended["ref_KL_logps"] = self.mean(inputs["ref_KL_logps"])
        return extended
