"""Saves and loads the objects that a user registers with the checkpointer, without pickle.

Each state dict is stored as uint8 tensors. The tensor `user|NAME/RANK|0` holds its structure as JSON, and
`user|NAME/RANK|i` holds the bytes of its i-th tensor. If several ranks have identical state, only one writes it.

The checkpoint's manifest lists the objects by name in its optional `user_state` field. In each entry, `step` is the
step at which the object was saved, and `ranks[r]` is the rank that wrote the state of rank r.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from typing import Any, Protocol, runtime_checkable

import numpy as np
import torch
import xxhash

from moe_fragment.checkpoint.format import Checkpoint, CheckpointError
from moe_fragment.fabric import Fabric
from moe_fragment.schema import ConfigError

USER = "user"


@runtime_checkable
class Stateful(Protocol):
    """An object whose state can be saved in a checkpoint, such as an `nn.Module` or an EMA of the weights."""

    def state_dict(self) -> Any:
        """Return nested dicts, lists and tuples of tensors, NumPy arrays, numbers, strings and None."""

    def load_state_dict(self, state: Any, /) -> Any:
        """Restore the result of `state_dict`. Its tensors are on the CPU."""


def serialize(name: str, stateful: Stateful) -> list[torch.Tensor]:
    """Return an object's state as byte tensors: the JSON structure, followed by the data of each tensor."""
    tensors: list[torch.Tensor] = []

    def encode(value: Any, path: str) -> Any:
        value = value.item() if isinstance(value, np.generic) else value
        if value is None or isinstance(value, bool | int | float | str):
            return value
        if isinstance(value, Mapping):
            return ["dict", [encode(part, f"{path}[{item[0]!r}]") for item in value.items() for part in item]]
        if isinstance(value, list | tuple):
            items = [encode(item, f"{path}[{index}]") for index, item in enumerate(value)]
            return ["list" if isinstance(value, list) else "tuple", items]
        if isinstance(value, np.ndarray) and value.dtype.kind in "biufc":
            return ["array", encode(torch.from_numpy(value.copy()), path)]
        if type(value) in (torch.Tensor, torch.nn.Parameter) and value.layout == torch.strided:
            tensors.append(_as_bytes(value.detach().contiguous()))
            return ["tensor", [len(tensors), str(value.dtype).removeprefix("torch."), value.shape]]
        raise ConfigError(
            f"cannot checkpoint {path} of type {type(value).__name__}; convert it to dense tensors, numeric arrays, "
            "numbers, strings, lists or dicts"
        )

    structure = json.dumps(encode(stateful.state_dict(), f"{name}.state_dict()"))
    return [torch.frombuffer(bytearray(structure.encode()), dtype=torch.uint8), *tensors]


def collect_user_state(
    objects: Mapping[str, Stateful], fabric: Fabric, step: int
) -> tuple[dict[str, Any], dict[str, torch.Tensor]]:
    """Serialize the objects that the user registered for checkpointing. Collective over the cluster.

    Return the manifest's `user_state` entry and the tensors that this rank writes.
    """
    records, tensors, rank = {}, dict[str, torch.Tensor](), fabric.local_rank
    serialized: dict[str, list[torch.Tensor]] = {}
    fabric.run_on_all_ranks(
        lambda: serialized.update({name: serialize(name, objects[name]) for name in objects})
    )
    for name in sorted(objects):
        parts, digest = serialized[name], xxhash.xxh3_128()
        for part in parts:
            digest.update(part.cpu().numpy().data)
        digests = fabric.cluster_gather(digest.digest())
        writers = [digests.index(value) for value in digests]
        records[name] = {"step": step, "ranks": writers}
        if writers[rank] == rank:
            tensors |= {f"{USER}|{name}/{rank}|{index}": part for index, part in enumerate(parts)}
    return records, tensors


def read_user_state(checkpoint: Checkpoint, name: str, rank: int, ranks: int) -> Callable[[Stateful], int]:
    """Read and verify the state saved as `name`. Return a function that loads it into an object.

    That function returns the step at which the state was saved. It loads nothing and returns 0 in two cases:

    * The checkpoint does not contain `name`.
    * The state is rank-specific, and `ranks` differs from the saved number of ranks.
    """
    path, record = checkpoint.path, checkpoint.manifest.user_state.get(name)
    if record is None or (any(record["ranks"]) and len(record["ranks"]) != ranks):
        return lambda _: 0
    writer = record["ranks"][rank] if any(record["ranks"]) else 0

    def read(index: int) -> Any:
        return checkpoint.extra(f"{USER}|{name}/{writer}|{index}")

    state = _decode(json.loads(read(0).numpy().tobytes()), read)

    def load(stateful: Stateful) -> int:
        try:
            stateful.load_state_dict(state)
        except Exception as error:  # as a CheckpointError, it makes all clusters refuse the start together
            raise CheckpointError(
                f"{path}: cannot load the registered state {name!r} ({error!r}); fix its load_state_dict, or "
                "register it under a new name to discard the saved state"
            ) from error
        return int(record["step"])

    return load


def _decode(node: Any, read: Callable[[int], torch.Tensor]) -> Any:
    if not isinstance(node, list):
        return node
    kind, content = node
    if kind == "tensor":
        index, dtype, shape = content
        tensor = torch.empty(shape, dtype=vars(torch)[dtype], device="cpu")
        _as_bytes(tensor).copy_(read(index))
        return tensor
    if kind == "array":
        return _decode(content, read).numpy()
    items = [_decode(item, read) for item in content]
    if kind == "dict":
        return dict(zip(items[::2], items[1::2], strict=True))
    return items if kind == "list" else tuple(items)


def _as_bytes(contiguous: torch.Tensor) -> torch.Tensor:
    return contiguous.as_strided((contiguous.numel(),), (1,)).view(torch.uint8)
