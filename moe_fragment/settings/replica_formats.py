"""The storage and wire formats of frozen expert replicas (`experts.replica_quantization`), and their memory limit."""

from __future__ import annotations

from typing import Literal

from moe_fragment.wire_formats.blocks import BlockFormat

ReplicaQuantization = Literal["none", "int8", "int4"]
FAILOVER_MEMORY_FRACTION = 0.8
"""The fraction of a rank's free memory that failover may fill with replicas. Activations and loading need the rest."""


BLOCK_FORMATS = {"int8": BlockFormat(8, 128), "int4": BlockFormat(4, 32)}


def replica_bytes_per_parameter(quantization: ReplicaQuantization, itemsize: int = 2) -> float:
    """Return the bytes per weight of a frozen copy of another cluster's expert.

    `itemsize` is the number of bytes per element of the model's compute dtype.
    """
    layout = BLOCK_FORMATS.get(quantization)
    return itemsize if layout is None else layout.block_bytes / layout.block
