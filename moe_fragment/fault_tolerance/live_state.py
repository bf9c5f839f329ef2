"""Encodes a model's persistent buffers, such as router biases, as JSON for a cluster that rejoins during training."""

from __future__ import annotations

import base64
from collections.abc import Mapping

import torch
from torch import nn

from moe_fragment.checkpoint.snapshot import saved_buffers
from moe_fragment.fabric import Fabric


def pack_buffers(model: nn.Module, fabric: Fabric) -> dict[str, str]:
    """Return the model's persistent buffers as a mapping from name to base64 string.

    The buffers are gathered from all pipeline stages, so every rank of the cluster must call this function.
    """
    local = {}
    for name, buffer in saved_buffers(model).items():
        data = buffer.detach().cpu().contiguous().view(-1).view(torch.uint8)
        local[name] = base64.b64encode(data.numpy().tobytes()).decode()
    return {name: packed for buffers in fabric.cluster_gather(local) for name, packed in buffers.items()}


@torch.no_grad()
def unpack_buffers(packed: Mapping[str, str], model: nn.Module) -> None:
    """Copy another cluster's `pack_buffers` result into `model`. Raise `ValueError` if the sizes do not match."""
    for name, buffer in saved_buffers(model).items():
        data = bytearray(base64.b64decode(packed.get(name, "")))
        if len(data) != buffer.nbytes:
            raise ValueError(
                f"buffer {name} has {buffer.nbytes} bytes on this cluster, but {len(data)} on the cluster that sent "
                "it; use the same model and dtype on all clusters"
            )
        if data:
            buffer.copy_(torch.frombuffer(data, dtype=buffer.dtype).view(buffer.shape))
