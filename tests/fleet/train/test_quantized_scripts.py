"""`FleetManager.build(expert_quantization=...)` with each back end, in generation, and in TRL's trainers."""

from itertools import chain

import pytest
import torch
from torch.utils.data import DataLoader
from transformers import BitsAndBytesConfig

from moe_fragment import ConfigError, FleetError, RunLog
from moe_fragment.observe.layout import WEIGHTS_CHANGED
from tests.fleet.finetuning import LORA
from tests.fleet.fsdp import Sharding
from tests.fleet.parity.test_custom_loss import OPTIMIZER, collate, pairs
from tests.fleet.quantized import save_twins
from tests.fleet.train.test_inference import assert_generates_like, index_of
from tests.fleet.train.test_trainer_large_models import EXPERT_PARALLEL, ZERO_3, build_trainer, load
from tests.fleet.train.trainers import SIZES, assert_same_history, joined

pytestmark = pytest.mark.slow

QLORA = {**LORA, "expert_quantization": "int4"}
BACKENDS = {
    "deepspeed": {},
    "ddp": {},
    "fsdp": {},
    "zero3": ZERO_3,
    "expert-parallel": EXPERT_PARALLEL,
}
"""The fleet's settings for each back end."""


@pytest.fixture(scope="module")
def twins(tmp_path_factory):
    return save_twins(tmp_path_factory.mktemp("int4"), "int4")


def prepare(fleet, base, backend, options):
    model = fleet.build(base, parallelize_fn=Sharding() if backend == "fsdp" else None, **options)
    wrapped = model
    optimizer = OPTIMIZER
    if backend == "ddp":
        wrapped = torch.nn.parallel.DistributedDataParallel(model)
        optimizer = torch.optim.AdamW(
            model.parameters(), OPTIMIZER.learning_rate, OPTIMIZER.betas, OPTIMIZER.eps, 0.0
        )
    fleet.prepare(wrapped, optimizer, data=DataLoader(pairs()[:3], collate_fn=collate), steps=3)
    return model


def train(rank, home, base, backend, options):
    """Return the losses, after checking that the trained model generates like its merged export."""
    losses = []
    with joined(rank, home, BACKENDS[backend]) as fleet:
        model = prepare(fleet, base, backend, options)
        for step in fleet.steps():
            with step:
                step.forward_backward()
            losses.append(step.loss)
        fleet.save_model(home / "merged", merge=True)
        assert_generates_like(model, load(home / "merged"), index_of(rank))
    return losses


@pytest.fixture(scope="module")
def dequantized_losses(fleets, twins, tmp_path_factory):
    return fleets(*SIZES).run(train, tmp_path_factory.mktemp("run"), twins[1], "deepspeed", LORA)[0][0]


@pytest.mark.parametrize("backend", BACKENDS)
def test_script_trains_saves_and_generates(fleets, tmp_path, twins, dequantized_losses, backend):
    losses = fleets(*SIZES).run(train, tmp_path, twins[0], backend, QLORA)[0][0]
    assert losses == pytest.approx(dequantized_losses, abs=1e-5)


def train_with_a_flipped_bit(rank, home, base, backend):
    with joined(rank, home, BACKENDS[backend]) as fleet:
        model = prepare(fleet, base, backend, QLORA)
        for index, step in enumerate(fleet.steps()):
            if index == 1 and index_of(rank) == 1:
                model.model.layers[1].mlp.experts.down_proj.payloads[0, -1] ^= 4
            with step:
                step.forward_backward()


@pytest.mark.parametrize("backend", ["expert-parallel", "zero3", "fsdp"])
def test_integrity_check_covers_the_quantized_bytes(fleets, tmp_path, twins, backend):
    fleets(*SIZES).run(train_with_a_flipped_bit, tmp_path, twins[0], backend)
    events = RunLog(tmp_path / "run").events
    (message,) = events[events["kind"] == WEIGHTS_CHANGED]["message"]
    assert "model.layers.1.mlp.experts.down_proj of rank 1 changed outside the optimizer in step 2" in message


def run_trainer(rank, home, base, kind, sections, options):
    with joined(rank, home, sections) as fleet:
        trainer = build_trainer(kind, fleet.build(base, **options), None, home, fleet)
        trainer.train()
        trainer.save_model()
        return trainer.state.log_history


@pytest.mark.parametrize(("kind", "sections"), [("sft", {}), ("dpo", EXPERT_PARALLEL)], ids=["sft", "dpo"])
def test_trainer_matches_dequantized_experts(fleets, tmp_path, twins, kind, sections):
    base, twin = twins
    expected = fleets(*SIZES).run(run_trainer, tmp_path / "twin", twin, kind, sections, LORA)[0][0]
    for history in chain(*fleets(*SIZES).run(run_trainer, tmp_path, base, kind, sections, QLORA)):
        assert_same_history(history, expected, "eval_loss")
    assert (tmp_path / "output/ada/adapter_model.safetensors").exists()


def make_mistakes(rank, home, base):
    with joined(rank, home, {}) as fleet, pytest.raises(FleetError, match="expert_quantization is"):
        fleet.build(base, **LORA, expert_quantization=("int4", "int8")[rank.place.cluster])
    with joined(rank, home, {"placement": {"policy": "replicated"}}) as fleet:
        model = fleet.build(base, freeze=["experts"], expert_quantization="int8")
        with pytest.raises(ConfigError, match="quantized experts are not part of the state dict"):
            model.save_pretrained(home / "model")
    options = {"quantization_config": BitsAndBytesConfig(load_in_8bit=True)}
    with joined(rank, home, {}) as fleet, pytest.raises(ConfigError, match="for QLoRA, pass the trainer"):
        build_trainer("sft", str(base), "all-linear", home, fleet, model_init_kwargs=options)


def test_mistakes_are_refused_with_the_cause(fleets, tmp_path, twins):
    fleets(*SIZES).run(make_mistakes, tmp_path, twins[0])
