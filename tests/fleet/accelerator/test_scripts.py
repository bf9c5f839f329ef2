"""The transformers Trainer, TRL and an FSDP2 script train on the simulated accelerator as on the CPU."""

from __future__ import annotations

from itertools import chain
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from accelerate import DistributedType, PartialState

from tests.fleet.fsdp import Sharding
from tests.fleet.harness import Fleets, Rank
from tests.fleet.train import test_fsdp_build as fsdp
from tests.fleet.train import test_hf_trainer as trainers
from tests.fleet.train.trainers import SIZES, assert_same_history, joined
from tests.simulated_accelerator import DEVICE

pytestmark = pytest.mark.slow

base = trainers.base


def train(rank: Rank, kind: str, base: str, home: Path) -> list[dict[str, Any]]:
    device = torch.device(rank.place.device)
    # Accelerate has a fixed list of devices for distributed training, so it is told that this one is a GPU.
    as_gpu = mock.patch.multiple(
        PartialState,
        _prepare_backend=lambda *_, **__: (dist.get_backend(), DistributedType.MULTI_GPU),
        set_device=lambda state: setattr(state, "device", device),
    )
    with as_gpu, joined(rank, home, {}) as fleet:
        trainer = trainers.build(kind, base, home, fleet, eval_strategy="epoch", use_cpu=False)
        trainer.train()
        assert trainer.model.device == device
        return trainer.state.log_history


@pytest.mark.parametrize("kind", ["trainer", "sft"])
def test_trainer(fleets: Fleets, base: str, tmp_path: Path, kind: str) -> None:
    histories = fleets(*SIZES, simulated=True).run(train, kind, base, tmp_path)
    reference = trainers.build(kind, base, tmp_path / "reference", eval_strategy="epoch")
    reference.train()
    for history in chain(*histories):
        assert_same_history(history, reference.state.log_history, "eval_loss")


def test_fsdp(fleets: Fleets, base: str, tmp_path: Path) -> None:
    losses = {}
    for device in (DEVICE, "cpu"):
        options = {"parallelize_fn": Sharding(device_type=device)}
        fleet = fleets(*SIZES, simulated=device == DEVICE)
        losses[device] = fleet.run(fsdp.train, tmp_path / device, base, options)[0][0]
    assert losses[DEVICE] == pytest.approx(losses["cpu"], abs=1e-5)
