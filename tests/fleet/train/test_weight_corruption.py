"""In every layout, a flipped bit in any kind of weight is logged in the step that first uses the weight."""

from operator import attrgetter
from unittest import mock

import pytest
import torch

from moe_fragment.backends.deepspeed.parameters import local_partition
from moe_fragment.observe.layout import WEIGHTS_CHANGED
from tests.fleet.finetuning import LORA, finetune_recipe, save_base
from tests.train.runs import run_on

pytestmark = pytest.mark.slow

EXPERTS = "model.layers.1.mlp.experts.down_proj"
WEIGHTS = ["master weights 0", "model.embed_tokens.weight", EXPERTS, f"{EXPERTS}_lora_A"]
QUANTIZED = {**LORA, "expert_quantization": "int4"}
LAYOUTS = {
    "zero3": {"zero": "zero3-bf16"},
    "expert-parallel": {"zero": "zero1-bf16", "sections": {"experts": {"expert_parallel": True}}},
    "quantized-replicas-diloco": {
        "model": QUANTIZED,
        "sections": {"experts": {"exchange": "replicas"}, "sync": {"strategy": "diloco", "every": 1}},
    },
}


def flip_bit(executor, name, bit):
    weight = executor.shards.masters()[0] if name == WEIGHTS[0] else attrgetter(name)(executor.engine.module)
    stored = local_partition(weight) if isinstance(weight, torch.Tensor) else weight.payloads
    stored.data.view(-1).view(torch.uint8)[-4] ^= 1 << bit


def train_with_flips(rank, recipe):
    """Corrupt one weight of the fleet's second rank before each step. Return the changes that each step logged."""
    logged = []
    with run_on(rank, recipe) as run:
        loop = run.fleet._loop
        for bit, name in enumerate([None, *WEIGHTS, None]):
            if name is not None and rank.place.rank == 1:
                flip_bit(loop.executor, name, bit)
            with mock.patch.object(loop.logger, "on_event") as on_event:
                run.step()
            logged.append(
                [call.kwargs for call in on_event.call_args_list if call.args[0] == WEIGHTS_CHANGED]
            )
    return logged


def check_flips_are_logged(fleet, recipe, names=WEIGHTS):
    faulty, healthy = fleet.run(train_with_flips, recipe)
    expected = [[{"rank": 1, "weights": name, "bit": bit}] for bit, name in enumerate(names, 1)]
    assert faulty[0] == [[], *expected, []]
    assert not any(healthy[0])


@pytest.mark.parametrize("layout", LAYOUTS)
def test_flipped_bits_are_logged(fleets, tmp_path, layout):
    recipe = finetune_recipe(tmp_path, save_base(tmp_path / "base"), steps=7, **LAYOUTS[layout])
    check_flips_are_logged(fleets(2, 1), recipe)


def test_flipped_bit_in_shared_memory_is_logged_once(fleets, tmp_path):
    """In fp32, ZeRO-3 keeps no separate master weights, so a trained parameter is reported as part of them."""
    recipe = finetune_recipe(tmp_path, save_base(tmp_path / "base"), steps=7, zero="zero3-fp32")
    check_flips_are_logged(fleets(2, 1), recipe, [*WEIGHTS[:-1], "master weights 1"])
