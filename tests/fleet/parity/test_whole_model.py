"""Under every layout, a built model generates, saves and exports as the same whole model."""

import peft
import pytest
import torch
from safetensors.torch import load_file
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM

from moe_fragment import ConfigError, LoraConfig, OptimizerConfig
from moe_fragment.export import export
from tests.fleet.finetuning import save_base
from tests.fleet.parity import test_custom_loss
from tests.fleet.parity.test_custom_loss import collate, engine, pairs, ranking_loss
from tests.fleet.train.test_inference import assert_generates_like, disconnect, generated_logits
from tests.fleet.train.test_manager import TOKENS
from tests.fleet.train.test_save_model import assert_refuses_to_save, manager

pytestmark = pytest.mark.slow
LOCAL = {"placement": {"policy": "replicated"}, "experts": {"exchange": "local"}}
LAYOUTS = test_custom_loss.LAYOUTS | {
    "asynchronous": ((2, 1), {"sync": {"strategy": "decoupled", "every": 4}, **LOCAL}),
    "replicated_zero3": ((2, 1), {"deepspeed": {"config": engine(3)}, **LOCAL}),
    "diloco_replicas": (
        (2, 1),
        {"sync": {"strategy": "diloco", "every": 2}, "experts": {"exchange": "replicas"}},
    ),
}


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    return save_base(tmp_path_factory.mktemp("base"), num_hidden_layers=3)


def load(path):
    return AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32)


def check_generation(rank, fleet, model, whole):
    if model.fragmented.is_stage:
        with pytest.raises(ConfigError, match="pipeline stages"):
            generated_logits(model, 0)
        return
    index = 2 * fleet.rank.cluster_index + fleet.rank.replica
    with disconnect(rank, 2):
        assert_generates_like(model, whole, index)
    with torch.random.fork_rng():
        torch.manual_seed(rank.place.rank)
        with fleet.inference():
            if index == 0:
                model.generate(TOKENS[:1], do_sample=True, max_new_tokens=2)


def train_and_save(rank, home, base, layout, lora):
    with manager(rank, home, LAYOUTS[layout][1]) as fleet:
        model = fleet.build(base, lora=LoraConfig(r=4) if lora else None)
        data = DataLoader(pairs(), collate_fn=collate)
        fleet.prepare(model, OptimizerConfig(learning_rate=0.01), data=data, steps=2, sequence_length=16)
        assert_refuses_to_save(model, home / "part")
        check_generation(rank, fleet, model, load(base))
        for step in fleet.steps():
            with step:
                step.forward_backward(ranking_loss, per="sample")
            if step.index == 0:
                fleet.save_model(home / "saved")
        fleet.save_model(home / "saved", cluster="bob")
        if lora:
            fleet.save_model(home / "merged", merge=True)
        whole = peft.PeftModel.from_pretrained(load(base), home / "saved") if lora else load(home / "saved")
        assert not torch.allclose(generated_logits(whole, 1), generated_logits(load(base), 1), atol=1e-3)
        check_generation(rank, fleet, model, whole)
        if model.fragmented.tensor_parallel is not None:
            with pytest.raises(ConfigError, match="different inputs"):
                generated_logits(model, rank.place.rank)


def assert_same_files(saved, exported):
    assert {path.name for path in saved.iterdir()} == {path.name for path in exported.iterdir()}
    (weights,) = exported.glob("*.safetensors")
    torch.testing.assert_close(load_file(saved / weights.name), load_file(weights), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("layout", "lora"),
    [
        ("zero3", True),
        ("replicated_zero3", False),
        ("expert_parallel", True),
        ("tensor_parallel", False),
        ("weights", False),
        ("diloco_replicas", False),
        ("asynchronous", True),
        ("cross_cluster_pipeline", True),
        ("both_pipelines", False),
        ("pipeline", False),
    ],
)
def test_saved_model_equals_the_running_model_and_the_export(fleets, tmp_path, base, layout, lora):
    fleets(*LAYOUTS[layout][0]).run(train_and_save, tmp_path, base, layout, lora)

    export(tmp_path / "run", tmp_path / "exported", adapter=lora)
    assert_same_files(tmp_path / "saved", tmp_path / "exported")
    if lora:
        export(tmp_path / "run", tmp_path / "exported-merged")
        assert_same_files(tmp_path / "merged", tmp_path / "exported-merged")


def train_stage(rank, home, base, sections):
    with manager(rank, home, sections) as fleet:
        data = DataLoader(pairs(), collate_fn=collate)
        fleet.prepare(fleet.build(base), test_custom_loss.OPTIMIZER, data=data, steps=2, sequence_length=16)
        for step in fleet.steps():
            with step:
                step.forward_backward(ranking_loss, per="sample")
        fleet.save_model(home / "saved")


def test_earlier_pipeline_in_the_same_process_does_not_affect_a_run(fleets, tmp_path, base):
    """DeepSpeed keeps a pipeline's process groups in a global variable, also after the manager has closed."""
    sizes, pipeline = LAYOUTS["pipeline"]
    zero3 = {"deepspeed": {"config": engine(3)}}
    for name, sections in {"before": zero3, "pipeline": pipeline, "after": zero3}.items():
        fleets(*sizes).run(train_stage, tmp_path / name, base, sections)
    assert_same_files(tmp_path / "before/saved", tmp_path / "after/saved")
    assert not torch.allclose(
        load(tmp_path / "after/saved").lm_head.weight, load(base).lm_head.weight, atol=1e-4
    )
