"""Finds weights that change outside the optimizer, with one wait for the device per step.

Trained weights are checksummed after each step, and again before the next update. Frozen weights are read only before
each update, and compared with the checksums from the previous update.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import chain

import torch

from moe_fragment.models.selection_bias import NAMES as BIAS_NAMES
from moe_fragment.sync.batched_copies import batched_by_size, to_host
from moe_fragment.sync.sharded_state import MASTER_WEIGHTS, ShardedState

_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
_SMALL_BYTES = 1 << 20
"""Up to this size, copying a tensor costs an accelerator less time than launching a kernel for it."""
_STACK_BYTES = 1 << 24
"""The most bytes of small tensors that are stacked for one kernel. Nothing else is copied."""


def as_integers(tensor: torch.Tensor) -> torch.Tensor:
    """Return a view of a tensor's bits as integers, whose wrapping sum is the tensor's checksum."""
    tensor = tensor.detach()
    if tensor.element_size() == 1 and tensor.numel() and tensor.is_contiguous():
        is_aligned = tensor.numel() % 4 == 0 and tensor.storage_offset() % 4 == 0
        if is_aligned:  # An 8-bit sum would miss one in 256 changes of quantized weights.
            return tensor.view(-1).view(torch.int32)
    return tensor.view(_INTEGERS[tensor.element_size()])


class Checksums:
    """The checksums of named tensors, which stay on the tensors' devices until `read_checksums` is called."""

    def __init__(self, tensors: Mapping[str, torch.Tensor]) -> None:
        self.names: list[str] = []
        self.sums: list[torch.Tensor] = []
        """Vectors whose concatenation has one checksum for each of `names`."""
        groups: dict[object, dict[str, torch.Tensor]] = defaultdict(dict)
        for name, tensor in tensors.items():
            words = as_integers(tensor)
            if words.is_cpu or words.nbytes > _SMALL_BYTES:
                self.names.append(name)
                self.sums.append(words.sum(dtype=words.dtype).view(1))
            else:
                groups[words.dtype, words.numel()][name] = words
        for group in groups.values():
            self.names += group
            for batch in batched_by_size(group.values(), _STACK_BYTES):
                stack = torch.stack([words.reshape(-1) for words in batch])
                self.sums.append(stack.sum(1, dtype=stack.dtype))


def read_checksums(*parts: Checksums) -> list[dict[str, int]]:
    """Return the checksums of each part by name, after one wait for the device."""
    on_host = to_host(sums for part in parts for sums in part.sums)
    values = chain.from_iterable(sums.tolist() for sums in on_host)
    return [{name: next(values) for name in part.names} for part in parts]


@dataclass(frozen=True)
class WeightChange:
    """A tensor whose checksum has changed from `before` to `after`."""

    name: str
    tensor: torch.Tensor
    before: int
    after: int


class WeightChecksums:
    """Tracks the checksums of one rank's weights from step to step."""

    def __init__(self, shards: ShardedState) -> None:
        self._shards = shards
        self._trainable = {name.partition("#")[0] for name in shards.canonical_sizes}
        self._frozen: dict[str, int] = {}
        """The latest checksums of the frozen weights."""
        self._recorded = Checksums({})
        """The checksums of all other weights at the end of the previous step, unless they were overwritten since."""
        self._comparison: tuple[Checksums, Checksums] | None = None
        """This step's recorded and actual checksums."""

    def before_update(self) -> None:
        """Checksum all weights, without waiting for the device."""
        self._comparison = (self._recorded, Checksums(self._shards.weight_tensors()))

    def forget_trained(self) -> None:
        """Accept the current values of the trained weights, which a sync or a checkpoint has overwritten."""
        self._recorded = Checksums({})

    def finish_step(self, *, record: bool) -> WeightChange | None:
        """Return the first weight that changed before this step's update, if any.

        With `record`, the trained weights must keep their current values until the next update.
        """
        weights = self._shards.weight_tensors()
        # A skipped step has had no update.
        recorded, actual = read_checksums(*(self._comparison or (self._recorded, Checksums(weights))))
        expected = self._frozen | recorded
        trained = {name: tensor for name, tensor in weights.items() if self._is_trained(name)}
        self._comparison = None
        self._frozen = {name: value for name, value in actual.items() if name not in trained}
        self._recorded = Checksums(trained if record else {})
        for name, tensor in weights.items():
            if name in expected and name in actual and expected[name] != actual[name]:
                return WeightChange(name, tensor, expected[name], actual[name])
        return None

    def is_optimized(self, name: str) -> bool:
        """Return whether the optimizer updates the tensor that `ShardedState.weight_tensors` calls `name`."""
        return name in self._trainable or name.startswith(MASTER_WEIGHTS)

    def _is_trained(self, name: str) -> bool:
        # Some models keep the bias that load balancing updates in a parameter without a gradient.
        return self.is_optimized(name) or name.endswith(BIAS_NAMES)
