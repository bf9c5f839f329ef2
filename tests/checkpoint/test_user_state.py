"""Objects registered with the checkpointer: encoding, integrity and validation."""

from __future__ import annotations

import math
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import numpy as np
import pytest
import torch

from moe_fragment.checkpoint.checkpointer import Checkpointer
from moe_fragment.checkpoint.format import Checkpoint, CheckpointError, DamagedError, Manifest, save
from moe_fragment.checkpoint.user_state import collect_user_state, read_user_state
from moe_fragment.fault_tolerance.checkpoint_transport import Inbox, serialize_checkpoint
from moe_fragment.placement import Placement
from moe_fragment.schema import ConfigError
from tests.damage import damage

ONE_RANK: Any = SimpleNamespace(
    names=["ada"],
    cluster=0,
    local_rank=0,
    cluster_gather=lambda value: [value],
    run_on_all_ranks=lambda call: call(),
)


class Box:
    def __init__(self, value: Any = None) -> None:
        self.value = value

    def state_dict(self) -> dict[str, Any]:
        return {"value": self.value}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.value = state["value"]


def write(run: Path, **objects: Any) -> Checkpoint:
    records, tensors = collect_user_state(objects, ONE_RANK, 7)
    placement = Placement(clusters=("ada",), num_experts=1, layers={0: ((0,),)})
    manifest = Manifest(7, "ada", 0, "", placement, {}, {}, {}, {}, {}, user_state=records)
    return Checkpoint(save(run, manifest, tensors, rank=0, gather=ONE_RANK.cluster_gather, keep=1))


def load_user_state(checkpoint: Checkpoint, name: str, stateful: Any, rank: int, ranks: int) -> int:
    return read_user_state(checkpoint, name, rank, ranks)(stateful)


def test_values_and_types_round_trip(tmp_path: Path) -> None:
    plain = {1: ("tensor", [None, True, 2**80]), (2, "é"): {"best": -math.inf, "empty": {}}, "loss": math.nan}
    tensors = [
        torch.randn(3, 4).t(),
        torch.randn(6)[::6],
        torch.tensor(1.5, dtype=torch.bfloat16),
        torch.empty(0, 2),
        torch.tensor([True, False]),
        torch.nn.Parameter(torch.randn(2, dtype=torch.complex64)),
        np.arange(4, dtype=np.uint32)[::-1].copy(),
    ]
    box = Box()
    assert load_user_state(write(tmp_path, box=Box([plain, tensors, np.float32(0.5)])), "box", box, 0, 1) == 7
    assert repr(box.value[::2]) == repr([plain, 0.5])
    for loaded, saved in zip(box.value[1], tensors, strict=True):
        assert (loaded.dtype, loaded.shape, loaded.tolist()) == (saved.dtype, saved.shape, saved.tolist())


def test_user_state_is_optional(tmp_path: Path) -> None:
    checkpoint, box = write(tmp_path), Box("initial")
    assert "user_state" not in (checkpoint.path / "manifest.json").read_text()
    assert (load_user_state(checkpoint, "box", box, 0, 1), box.value) == (0, "initial")


def test_corrupt_state_is_detected(tmp_path: Path) -> None:
    checkpoint = write(tmp_path, box=Box(torch.ones(99)))
    damage(checkpoint.path / "rank-00000.safetensors", "noise")
    with pytest.raises(DamagedError):
        load_user_state(checkpoint, "box", Box(), 0, 1)


def test_failing_load_names_the_object(tmp_path: Path) -> None:
    with pytest.raises(CheckpointError, match="registered state 'ema'.*size mismatch"):
        load_user_state(write(tmp_path, ema=torch.nn.Linear(2, 2)), "ema", torch.nn.Linear(3, 3), 0, 1)


def test_state_is_not_sent_to_other_clusters(tmp_path: Path) -> None:
    (header,) = serialize_checkpoint(write(tmp_path, box=Box(1)), [], buffers=True)
    inbox = Inbox(tmp_path / "received", "ada")
    inbox.take(header)
    assert not inbox.manifest().user_state


@pytest.mark.parametrize(
    ("name", "stateful", "message"),
    [
        ("taken", Box(), "invalid or taken"),
        ("a|b", Box(), "invalid or taken"),
        ("box", {}, "is a dict; pass an object with state_dict"),
        ("box", Box([object()]), r"box.state_dict\(\)\['value'\]\[0\] of type object"),
    ],
)
def test_invalid_registration_is_rejected(tmp_path: Path, name: str, stateful: Any, message: str) -> None:
    checkpointer = Checkpointer(tmp_path, ONE_RANK, mock.Mock(), keep=1)
    checkpointer.register("taken", Box())
    with pytest.raises(ConfigError, match=message):
        checkpointer.register(name, stateful)
