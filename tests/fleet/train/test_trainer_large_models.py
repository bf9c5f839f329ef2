"""TRL's trainers on models of which each rank loads only a part, compared with TRL and peft in one process."""

import contextlib
import random
from itertools import chain
from unittest import mock

import peft
import pytest
import torch
from datasets import Dataset
from transformers import AutoConfig, AutoModelForCausalLM
from trl import DPOConfig, DPOTrainer, GRPOConfig, KTOConfig, KTOTrainer, SFTConfig, SFTTrainer

from moe_fragment import ConfigError, LoraConfig, ModelUnavailableError
from moe_fragment.building.models import build_meta_model
from moe_fragment.integrations.model_loading import ModelLoader
from moe_fragment.models.lora import add_adapters
from tests.fleet.finetuning import save_base
from tests.fleet.train.trainers import (
    REPLICATED,
    SIZES,
    TRL_ARGUMENTS,
    Crash,
    FixedGRPO,
    assert_same_history,
    column,
    create,
    joined,
)

ZERO_3 = {
    "deepspeed": {"config": {"zero_optimization": {"stage": 3, "stage3_param_persistence_threshold": 0}}}
}
EXPERT_PARALLEL = {"experts": {"expert_parallel": True}}
BF16 = {
    "bf16": {"enabled": True},
    "data_types": {"grad_accum_dtype": "fp32"},
    "zero_optimization": {"stage": 1},
}
ATTENTION = ["q_proj", "v_proj"]
SEED = 42
slow = pytest.mark.slow


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    return str(save_base(tmp_path_factory.mktemp("base")))


def reward(completion_ids, **_):
    return [sum(ids) % 17 / 17 for ids in completion_ids]


def build_trainer(kind, model, targets, home, fleet=None, **overrides):
    """Return a trainer for four steps with a global batch of 12."""
    rng = random.Random(0)
    answers = [" " + "".join(rng.choices("xyz", k=rng.randint(2, 8))) for _ in range(24)]
    trainer_class, config_class, columns = {
        "sft": (SFTTrainer, SFTConfig, {"completion": answers[:12]}),
        "dpo": (DPOTrainer, DPOConfig, {"chosen": answers[:12], "rejected": answers[12:]}),
        "kto": (KTOTrainer, KTOConfig, {"completion": answers[:12], "label": [True, False] * 6}),
        "grpo": (FixedGRPO, GRPOConfig, {}),
    }[kind]
    dataset = Dataset.from_dict({"prompt": [f"prompt {letter}" for letter in "abcdefghijkl"], **columns})
    arguments = {
        **TRL_ARGUMENTS,
        "per_device_train_batch_size": 2 if fleet else 6,
        "per_device_eval_batch_size": 2,
        "gradient_accumulation_steps": 2,
        "max_steps": 4,
        "warmup_steps": 1,
        "learning_rate": 1e-3,
        "weight_decay": 0.1,
        "train_sampling_strategy": "sequential",
        "eval_strategy": "steps",
        "eval_steps": 2,
        "seed": SEED,
        **overrides,
    }
    options = {"train_dataset": dataset, "eval_dataset": dataset.select(range(4))}
    if kind == "grpo":
        arguments |= {"num_generations": 2, "max_completion_length": 2, "beta": 0.1, "shuffle_dataset": False}
        arguments["eval_strategy"] = "no"
        options["reward_funcs"] = reward
    if kind == "kto":
        arguments["loss_type"] = "apo_zero_unpaired"  # the KL term depends on the micro-batch size
    if targets:
        options["peft_config"] = peft.LoraConfig(
            r=4, lora_alpha=8, target_modules=targets, task_type="CAUSAL_LM"
        )
    return create(
        trainer_class, fleet, model, args=config_class(str(home / "output"), **arguments), **options
    )


def load(directory):
    return AutoModelForCausalLM.from_pretrained(directory, dtype=torch.float32)


def with_initial_adapters(base):
    """Return a plain peft model with the adapters that `FleetManager.build` starts from."""
    structure = build_meta_model(AutoConfig.from_pretrained(base), "eager")
    adapters = add_adapters(structure, LoraConfig(r=4, lora_alpha=8))
    state = {}
    for adapter in adapters.by_weight.values():
        state |= adapter.to_peft(*(adapters.initial_factor(name, SEED) for name in (adapter.a, adapter.b)))
    assert any(".experts." in name for name in state)
    model = peft.get_peft_model(load(base), adapters.peft_config)
    assert not peft.set_peft_model_state_dict(model, state).unexpected_keys
    return model


def train(rank, kind, base, targets, home, sections, overrides=None, crash_step=None):
    def load_whole(*args, **kwargs):
        raise AssertionError("a rank loaded the whole model")

    module = f"trl.trainer.{kind}_trainer"
    with joined(rank, home, sections) as fleet, mock.patch(f"{module}.create_model_from_path", load_whole):
        trainer = build_trainer(kind, base, targets, home, fleet, **(overrides or {}))
        trainer.add_callback(Crash(crash_step))
        with contextlib.suppress(InterruptedError):
            trainer.train()
            trainer.save_model()
        return trainer.state.log_history


def assert_saved_model_matches(home, base, expected):
    directory = home / "output/ada"
    is_adapter = isinstance(expected, peft.PeftModel)
    saved = peft.PeftModel.from_pretrained(load(base), directory) if is_adapter else load(directory)
    ids = torch.arange(100, 124).view(2, -1)
    with torch.no_grad():
        torch.testing.assert_close(saved(ids).logits, expected.eval()(ids).logits, atol=1e-4, rtol=0)


@pytest.mark.parametrize(
    ("kind", "targets", "sections"),
    [
        pytest.param("dpo", "all-linear", EXPERT_PARALLEL, id="dpo-lora-ep"),
        pytest.param("dpo", "all-linear", ZERO_3, id="dpo-lora-zero3", marks=slow),
        pytest.param("dpo", None, EXPERT_PARALLEL, id="dpo-full-ep", marks=slow),
        pytest.param("dpo", None, ZERO_3, id="dpo-full-zero3", marks=slow),
        pytest.param("sft", "all-linear", {}, id="sft-lora-ddp", marks=slow),
        pytest.param("sft", None, ZERO_3, id="sft-full-zero3", marks=slow),
        pytest.param(
            "kto", "all-linear", {"experts": {"exchange": "weights"}}, id="kto-lora-weights", marks=slow
        ),
        pytest.param("grpo", "all-linear", {**REPLICATED, **ZERO_3}, id="grpo-lora-zero3", marks=slow),
    ],
)
def test_built_model_trains_evaluates_and_saves_like_one_process(
    fleets, base, tmp_path, kind, targets, sections
):
    with mock.patch(f"trl.trainer.{kind}_trainer.get_peft_model", return_value=with_initial_adapters(base)):
        reference = build_trainer(kind, base, targets, tmp_path / "reference")
    reference.train()
    evaluated = {"grpo": [], "dpo": ["eval_loss", "eval_rewards/margins"]}.get(kind, ["eval_loss"])
    for history in chain(*fleets(*SIZES).run(train, kind, base, targets, tmp_path, sections)):
        assert_same_history(history, reference.state.log_history, *evaluated)
    assert_saved_model_matches(tmp_path, base, reference.model)


@slow
def test_engine_resumes_with_its_schedule_and_reference(fleets, base, tmp_path):
    def run(name, crash_step=None):
        overrides = {"save_strategy": "steps", "save_steps": 2}
        arguments = ("dpo", base, None, tmp_path / name, EXPERT_PARALLEL, overrides, crash_step)
        return fleets(*SIZES).run(train, *arguments)[0][0]

    expected = run("plain")
    before = run("resumed", 3)
    resumed = run("resumed")
    assert resumed[: len(before)] == before  # includes timings, so these entries were restored
    for key in ("loss", "learning_rate", "eval_loss"):
        assert column(resumed, key) == column(expected, key), key


@slow
@pytest.mark.parametrize(
    ("targets", "sections"),
    [
        (ATTENTION, {}),
        ("all-linear", {}),
        ("all-linear", {**EXPERT_PARALLEL, "deepspeed": {"config": BF16}}),
    ],
)
def test_autocast_stays_close_to_fp32(fleets, base, tmp_path, targets, sections):
    overrides = {"max_steps": 2, "warmup_steps": 0}
    exact = fleets(*SIZES).run(train, "sft", base, targets, tmp_path / "fp32", {}, overrides)[0][0]
    rounded = fleets(*SIZES).run(
        train, "sft", base, targets, tmp_path, sections, {**overrides, "bf16": True}
    )[0][0]
    for key in ("loss", "eval_loss"):
        assert column(rounded, key) != column(exact, key)
        assert column(rounded, key) == pytest.approx(column(exact, key), rel=0.01)


def train_with_unreachable_experts(rank, base, home):
    with joined(rank, home, {}) as fleet:
        trainer = build_trainer(
            "sft", base, ATTENTION, home, fleet, eval_on_start=True, metric_for_best_model="loss"
        )
        blocks = [fleet.inference(), ModelUnavailableError("a cluster is lost"), fleet.inference()]
        with mock.patch.object(fleet, "inference", side_effect=blocks):
            trainer.train()
        return [entry["step"] for entry in trainer.state.log_history if "eval_loss" in entry]


@slow
def test_training_continues_after_an_evaluation_that_lacks_experts(fleets, base, tmp_path):
    for evaluated in chain(*fleets(*SIZES).run(train_with_unreachable_experts, base, tmp_path)):
        assert evaluated == [0, 4]


def start_with_whole_model(rank, base, home):
    with (
        joined(rank, home, {}) as fleet,
        mock.patch.object(ModelLoader, "_load_own_experts", return_value=None),
    ):
        trainer = build_trainer("sft", base, ATTENTION, home, fleet, save_strategy="steps", save_steps=2)
        trainer.add_callback(Crash(3))
        with pytest.raises(InterruptedError):
            trainer.train()
        return trainer.state.log_history


@slow
def test_peft_model_without_remote_experts_resumes_a_run_that_loaded_them(fleets, base, tmp_path):
    reference = build_trainer("sft", base, ATTENTION, tmp_path / "reference")
    reference.train()
    before = fleets(*SIZES).run(start_with_whole_model, base, tmp_path)[0][0]
    history = fleets(*SIZES).run(train, "sft", base, ATTENTION, tmp_path, {})[0][0]
    assert history[: len(before)] == before
    assert_same_history(history, reference.state.log_history, "eval_loss")
    assert_saved_model_matches(tmp_path, base, reference.model)


def refusal(rank, base, home, sections, overrides, lora):
    with joined(rank, home, sections) as fleet, pytest.raises(ConfigError) as error:
        build_trainer(
            "dpo", fleet.build(base, lora=lora) if lora else base, None, home, fleet, **overrides
        ).train()
    return str(error.value)


@pytest.mark.parametrize(
    ("sections", "overrides", "lora", "message"),
    [
        ({"cross_cluster_pipeline": {}}, {}, None, "cross_cluster_pipeline does not work with the Trainer"),
        ({"experts": {"interleave": 2}}, {}, None, "experts.interleave does not work with the Trainer"),
        (ZERO_3, {"precompute_ref_log_probs": True}, None, "precompute_ref_log_probs does not work"),
        (EXPERT_PARALLEL, {"optim": "sgd"}, None, "the Trainer's optimizer is SGD"),
        (EXPERT_PARALLEL, {"model_init_kwargs": {"dtype": "bfloat16"}}, None, "selects torch.float32"),
        ({}, {}, LoraConfig(trainable_token_indices=[5]), "which TRL's fused LM head ignores"),
    ],
)
def test_what_cannot_be_honored_is_refused(fleets, base, tmp_path, sections, overrides, lora, message):
    for error in chain(*fleets(*SIZES).run(refusal, base, tmp_path, sections, overrides, lora)):
        assert message in error
    assert not list(tmp_path.rglob("metrics.jsonl"))
