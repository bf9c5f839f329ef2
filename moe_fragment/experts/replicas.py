"""Frozen replicas: read-only, optionally quantized copies of experts that other clusters own.

Gradients flow through a replica to its input and routing weights, but its own weights get none. Replicas are not
parameters of the model, so the optimizer, DeepSpeed and checkpoints never see them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from moe_fragment.codecs.staging import to_device
from moe_fragment.codecs.weight_quantization import dequantize, quantize
from moe_fragment.experts.expert_parallel import ExpertParallel, cluster_dispatcher
from moe_fragment.experts.frozen import PROJECTIONS
from moe_fragment.experts.quantized_weight import QuantizedWeight
from moe_fragment.fabric import WaitClock
from moe_fragment.settings.replica_formats import BLOCK_FORMATS, ReplicaQuantization
from moe_fragment.wire_formats.blocks import BlockFormat, WeightFormat


@dataclass(frozen=True)
class ReplicaSpec:
    """The shape and dtype of one parameter of an expert, and the format in which its replicas are sent and stored."""

    shape: torch.Size
    dtype: torch.dtype
    wire: BlockFormat | None
    storage: WeightFormat | None

    @staticmethod
    def of(
        attribute: str, shape: torch.Size, dtype: torch.dtype, quantization: ReplicaQuantization
    ) -> ReplicaSpec:
        """Choose how the replicas of the expert parameter `attribute` are quantized for sending and for storage.

        Biases and LoRA factors are small, so they are stored unquantized.
        """
        layout = BLOCK_FORMATS.get(quantization)
        if attribute in PROJECTIONS:
            return ReplicaSpec(shape, dtype, layout, layout)
        return ReplicaSpec(shape, dtype, layout and BLOCK_FORMATS["int8"], None)

    @property
    def stored_bytes(self) -> int:
        """The memory that one replica of the parameter takes."""
        elements = self.shape.numel()
        return (
            elements * self.dtype.itemsize if self.storage is None else self.storage.payload_bytes(elements)
        )

    def encode(self, values: torch.Tensor) -> torch.Tensor:
        """Encode an expert's parameter tensor for sending to another cluster.

        The result is a new tensor. It is quantized if `self.wire` is set, and cast to `self.dtype` otherwise.
        """
        return values.to(self.dtype, copy=True) if self.wire is None else quantize(values, self.wire)


class LayerReplicas:
    """Read-only copies (replicas) of other clusters' experts in one MoE layer.

    The weights are zero until `write` fills them.

    Args:
        module: the layer's experts module, which provides the activation function and the weight layout.
        experts: global ids of the replicated experts, the same on all ranks that run this layer.
        specs: the shape and storage format of each expert parameter, by attribute name.
        parallel: the expert-parallel group over which the replicas are sharded. None if one rank runs the layer.
    """

    def __init__(
        self,
        module: Any,
        experts: Sequence[int],
        specs: Mapping[str, ReplicaSpec],
        *,
        device: torch.device,
        parallel: ExpertParallel | None,
        clock: WaitClock,
    ) -> None:
        self.experts, self._specs = tuple(experts), specs
        self.held = self.experts if parallel is None else parallel.own(experts)
        """Global ids of the replicas on this rank."""
        self.dispatcher = cluster_dispatcher(parallel, len(experts), clock)
        self.module = object.__new__(type(module))  # `copy.copy` fails after `fully_shard(module)`
        """An experts module whose weights are this rank's replicas."""
        vars(self.module).update(vars(module))
        self.module.num_experts = len(self.held)
        self._stacks: dict[str, torch.Tensor] = {}
        self._initial: dict[str, torch.Tensor] = {}
        for attribute, spec in specs.items():
            if spec.storage is None:
                stack = torch.zeros(len(self.held), *spec.shape, dtype=spec.dtype, device=device)
                self.module.__dict__[attribute] = stack
            else:
                stack = torch.zeros(len(self.held), spec.stored_bytes, dtype=torch.uint8, device=device)
                self.module.__dict__[attribute] = QuantizedWeight(stack, spec.storage, spec.shape)
            self._stacks[attribute] = stack

    def write(self, attribute: str, expert: int, data: torch.Tensor) -> None:
        """Overwrite the parameter `attribute` in this rank's copy of `expert`.

        `data` holds either floating-point values or quantized bytes from `ReplicaSpec.encode`.
        """
        self._store(attribute, self._stacks[attribute][self.held.index(expert)], data)

    def write_many(self, attribute: str, experts: Sequence[int], rows: torch.Tensor) -> None:
        """Like `write` for distinct experts, without waiting for the device. Each row comes from `encode` or `read`."""
        spec = self._specs[attribute]
        stack = self._stacks[attribute]
        rows = to_device(rows, stack.device)
        if spec.storage is None and spec.wire is not None and not rows.is_floating_point():
            rows = dequantize(rows, spec.wire, spec.shape, spec.dtype)
        slots = to_device(torch.tensor([self.held.index(expert) for expert in experts]), stack.device)
        stack.index_copy_(0, slots, rows.reshape(-1, *stack.shape[1:]).to(stack.dtype))

    def write_initial(self, attribute: str, expert: int, data: torch.Tensor) -> None:
        """Like `write`, but keep the values in host memory, for the reference model."""
        if attribute not in self._initial:
            self._initial[attribute] = torch.zeros_like(self._stacks[attribute], device="cpu")
        self._store(attribute, self._initial[attribute][self.held.index(expert)], data)

    def initial_stacks(self) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """Return each tensor for which `write_initial` was called, with its initial values."""
        return [(self._stacks[attribute], initial) for attribute, initial in self._initial.items()]

    def _store(self, attribute: str, target: torch.Tensor, data: torch.Tensor) -> None:
        spec = self._specs[attribute]
        data = data.to(self._stacks[attribute].device)
        if spec.storage is not None and data.is_floating_point():
            assert isinstance(spec.storage, BlockFormat), "published formats are only copied"
            data = quantize(data, spec.storage)
        elif spec.storage is None and spec.wire is not None and not data.is_floating_point():
            data = dequantize(data, spec.wire, spec.shape)
        target.copy_(data.reshape(target.shape))

    def read(self, attribute: str, expert: int) -> torch.Tensor:
        """Return the parameter `attribute` of this rank's copy of `expert`, as a new CPU tensor.

        Quantized weights stay quantized. The result can be passed back to `write`.
        """
        return self._stacks[attribute][self.held.index(expert)].to("cpu", copy=True)
