"""A common interface to a rank's weights, gradients and optimizer state, for sync, checkpoints and recovery.

Every back end exposes its state as a list of flat fp32 buffers. Arguments named `flat` are indices into that list. A
`Shard` says which part of which parameter a range of a buffer holds. Each expert counts as a separate parameter, named
`<parameter>#<global expert id>`.

Each trainable element is owned by exactly one rank in its cluster. Clusters can therefore exchange state by parameter
name, even if their rank counts, ZeRO stages or back ends differ.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

import torch

if TYPE_CHECKING:
    from moe_fragment.models.fragmented import Fragmented

MOMENTS = ("exp_avg", "exp_avg_sq")
"""Keys under which per-element optimizer state is stored and transferred. An optimizer may use both, one or none."""
MASTER_WEIGHTS = "master weights"
"""The prefix of the flat buffers' names in `ShardedState.weight_tensors`."""
Gather = Callable[[Any], list[Any]]
"""A function that all-gathers one picklable object from each rank of the cluster."""


@dataclass(frozen=True)
class Shard:
    """Locates a shard of a parameter in this rank's flattened buffers.

    Elements [offset, offset + size) of parameter `name` start at `position` in buffer number `flat`.
    """

    name: str
    offset: int
    size: int
    flat: int
    position: int


@dataclass(frozen=True)
class Shared:
    """Parameters that are tied across pipeline stages on different clusters.

    Only the embedding can be shared in this way, when the model ties it to the output head.
    """

    names: frozenset[str]
    among: tuple[int, ...]
    """Indices of the clusters that hold the parameters, always including the pipeline's first cluster."""


class ModelHost(Protocol):
    """The part of a training back end's interface that gives access to the model.

    Lower-level packages are not allowed to import `backends.Backend`, so they use this protocol instead.
    """

    module: Any
    fragmented: Fragmented
    device: torch.device
    width: int
    shared: Shared | None

    def sharded_state(self, gather: Gather, *, equal_copies: bool = False) -> ShardedState:
        """Return this rank's weights, gradients and optimizer state. Collective over the cluster."""


def expert_name(parameter: str, expert: int) -> str:
    """Return the fleet-wide name, `<parameter>#<expert>`, of one expert's slice of a stacked parameter."""
    return f"{parameter}#{expert}"


def is_expert(name: str) -> bool:
    """Return whether `name` refers to a routed expert (`<parameter>#<expert id>`) rather than to the trunk."""
    return "#" in name


class ShardedState(ABC):
    """One rank's fp32 master weights, gradients and optimizer state, as flat buffers with a common layout."""

    optimizer: str
    """Name of the optimizer, such as `adamw`. A checkpoint's moments are loaded only if this name matches."""
    num_zero_flats: int
    """Number of flat buffers, from index 0, whose gradients are averaged over data-parallel ranks, not summed."""

    def __init__(self, engine: ModelHost) -> None:
        self.engine = engine
        self.shards: list[Shard] = []
        """The parameter ranges that this rank owns."""
        self.mirrors: list[Shard] = []
        """This rank's copies of ranges that another pipeline stage owns (a tied embedding)."""
        self.canonical_sizes: dict[str, int] = {}
        """Element count of every trainable parameter in the cluster, by canonical name."""
        self.before_step: Callable[[], None] = lambda: None
        """Hook called just before the optimizer changes the weights."""
        self.after_publish: Callable[[], None] = lambda: None
        """Hook called by `publish_masters`, after something other than the optimizer has changed the weights."""

    @abstractmethod
    def masters(self) -> list[torch.Tensor]:
        """Return this rank's flat fp32 master weights. Call `publish_masters` after writing to them."""

    @abstractmethod
    def publish_masters(self) -> None:
        """Copy the master weights from their owning ranks into the model. Collective over the cluster."""

    @abstractmethod
    def gradient(self, flat: int) -> torch.Tensor:
        """Return the fp32 gradient of this rank's flattened parameter buffer at index `flat`.

        The result may be a copy. Call this only after the step's last backward pass.
        """

    @abstractmethod
    def set_gradients(self, flats: list[torch.Tensor]) -> None:
        """Set the gradients that the next `step` applies. Collective over the cluster."""

    @abstractmethod
    def step(self) -> None:
        """Run the optimizer and clear the gradients. Collective over the cluster."""

    @abstractmethod
    def discard_step(self) -> None:
        """Drop the gradients accumulated since the last optimizer step."""

    @property
    @abstractmethod
    def learning_rate(self) -> float:
        """The current learning rate of the optimizer's first parameter group."""

    @property
    def largest_learning_rate(self) -> float:
        """The largest current learning rate of any parameter group."""
        return self.learning_rate

    @abstractmethod
    def set_learning_rate(self, rate: float) -> None:
        """Set the learning rate of all parameter groups."""

    @abstractmethod
    def moment_kinds(self, flat: int) -> tuple[str, ...]:
        """Return which of `exp_avg` and `exp_avg_sq` the optimizer keeps for parameter buffer number `flat`."""

    @abstractmethod
    def moments(self, flat: int) -> Mapping[str, torch.Tensor]:
        """Return the optimizer state of this rank's flattened parameter buffer at index `flat`.

        The state holds the `step` count and moments such as `exp_avg`. The moments are 1-D tensors that may be modified
        in place. Before the first optimizer step, the state is empty.
        """

    @abstractmethod
    def set_moments(self, flat: int, moments: Mapping[str, torch.Tensor]) -> None:
        """Replace the optimizer state of this rank's flattened parameter buffer at index `flat`.

        Pass an empty `moments` to reset the state.
        """

    def reset_moments(self) -> None:
        """Reset the optimizer state of all of this rank's buffers."""
        for flat in range(len(self.masters())):
            self.set_moments(flat, {})

    def is_orthogonalized(self, name: str) -> bool:
        """Return whether Muon orthogonalizes this parameter's update, which then depends on the whole matrix."""
        return False

    def sizes(self, *, experts: bool) -> dict[str, int]:
        """Return the element counts of the cluster's expert or trunk parameters, by name.

        Each expert of a stacked parameter has its own entry, named `<parameter>#<global expert id>`.
        """
        return {name: size for name, size in self.canonical_sizes.items() if is_expert(name) == experts}

    def gradients(self) -> list[torch.Tensor]:
        """Return this rank's fp32 gradients, one tensor per flattened parameter buffer.

        Call this only after the step's last backward pass.
        """
        return [self.gradient(flat) for flat in range(len(self.masters()))]

    def mean_gradients(self) -> list[torch.Tensor]:
        """Return the optimizer's moving average of the gradients (`exp_avg`) for each flat parameter buffer.

        A buffer without an `exp_avg` gets zeros.
        """
        return [
            moments["exp_avg"] if "exp_avg" in (moments := self.moments(flat)) else torch.zeros_like(master)
            for flat, master in enumerate(self.masters())
        ]

    def weight_tensors(self) -> dict[str, torch.Tensor]:
        """Return all of this rank's weight tensors by name.

        The fp32 master weights come first, followed by the model's parameters and the bytes of its quantized experts.
        """
        masters = {f"{MASTER_WEIGHTS} {flat}": master for flat, master in enumerate(self.masters())}
        payloads = {name: weight.payloads for name, _, weight in self.engine.fragmented.quantized()}
        return masters | dict(self.engine.module.named_parameters()) | payloads

    def _register(self, part: Shard, numel: int) -> list[Shard]:
        """Record the size of a parameter, and return this rank's shards of it.

        `numel` is the size of the whole parameter, and `part` is the range that this rank owns. If the parameter stacks
        several experts, `part` is split into one shard per expert.
        """
        experts = self.engine.fragmented.expert_ids(part.name)
        names = [part.name] if experts is None else [expert_name(part.name, expert) for expert in experts]
        shards = []
        for slot, name in enumerate(names):
            self.canonical_sizes[name] = size = numel // len(names)
            first = max(part.offset, slot * size)
            last = min(part.offset + part.size, (slot + 1) * size)
            if first < last:
                position = part.position + first - part.offset
                shards.append(Shard(name, first - slot * size, last - first, part.flat, position))
        return shards


def step_counts(shards: ShardedState) -> dict[str, float]:
    """Return the optimizer's step count for each parameter of which this rank owns a shard."""
    counts = {  # once per buffer, because reading a count may synchronize with the GPU
        flat: float(moments["step"])
        for flat in {shard.flat for shard in shards.shards}
        if "step" in (moments := shards.moments(flat))
    }
    return {shard.name: counts[shard.flat] for shard in shards.shards if shard.flat in counts}
