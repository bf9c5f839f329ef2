"""The transformers Trainer and TRL's SFTTrainer across clusters, compared with the same trainer in one process."""

import contextlib
import shutil
from functools import partial
from itertools import chain

import pytest
import torch
from datasets import Dataset
from peft import LoraConfig
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM, EarlyStoppingCallback, Trainer, TrainingArguments, set_seed
from trl import SFTConfig, SFTTrainer

from moe_fragment import ConfigError, FleetTrainerMixin, RunLog
from moe_fragment.data.tokenizer import byte_tokenizer
from moe_fragment.export import export
from moe_fragment.status import fleet_status
from tests.fleet.finetuning import save_base
from tests.fleet.train.trainers import DILOCO, SIZES, Crash, assert_same_history, column, joined


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    return str(save_base(tmp_path_factory.mktemp("base")))


def build(kind, base, home, fleet=None, **overrides):
    """Build a trainer for two epochs of three steps with a global batch of 12."""
    ids = torch.randint(5, 40, (36, 10), generator=torch.Generator().manual_seed(0))
    rows = {"input_ids": ids.tolist(), "labels": ids.masked_fill(ids < 15, -100).tolist()}
    arguments = {
        "per_device_train_batch_size": 2 if fleet else 6,
        "per_device_eval_batch_size": 6,  # no rank pads its last batch
        "gradient_accumulation_steps": 2,
        "num_train_epochs": 2,
        "learning_rate": 3e-3,
        "train_sampling_strategy": "sequential",
        "adam_epsilon": 1e-5,  # keeps Adam from amplifying the rounding of gradients near zero
        "logging_steps": 1,
        "save_steps": 2,
        "use_cpu": True,
        "bf16": False,
        "disable_tqdm": True,
        **overrides,
    }
    trainer_class, config_class, options = Trainer, TrainingArguments, {}
    if kind == "sft":
        trainer_class, config_class = SFTTrainer, SFTConfig
        lora = LoraConfig(task_type="CAUSAL_LM", target_modules=["q_proj", "v_proj"])
        options = {"peft_config": lora, "processing_class": byte_tokenizer()}
        arguments.setdefault("router_aux_loss_coef", 0.0)  # it depends on how a batch is split
    if fleet:
        trainer_class, options["fleet"] = type("FleetTrainer", (FleetTrainerMixin, trainer_class), {}), fleet
    model, dataset = AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32), Dataset.from_dict(rows)
    config = config_class(str(home / "output"), **arguments)
    set_seed(config.seed + (fleet.rank.cluster_index if fleet else 0))
    return trainer_class(model=model, args=config, train_dataset=dataset, eval_dataset=dataset, **options)


def train(rank, kind, base, home, sections, overrides, crash=False):
    with joined(rank, home, sections) as fleet:
        try:
            trainer = build(kind, base, home, fleet, **overrides)
            if crash:
                trainer.add_callback(Crash(5))
            with contextlib.suppress(InterruptedError):
                trainer.train(resume_from_checkpoint=True)
        except ConfigError as error:
            return str(error)
        return trainer.state.log_history


@pytest.mark.parametrize("kind", ["trainer", "sft"])
def test_pinned_experts_match_one_process(fleets, base, tmp_path, kind):
    reference = build(kind, base, tmp_path / "reference", eval_strategy="epoch")
    reference.train()
    for history in chain(*fleets(*SIZES).run(train, kind, base, tmp_path, {}, {"eval_strategy": "epoch"})):
        assert column(history, "step") == [1, 2, 3, 3, 4, 5, 6, 6]
        assert_same_history(history, reference.state.log_history, "eval_loss")


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.skipif(not shutil.which("c++"), reason="Inductor needs a C++ compiler")
@pytest.mark.parametrize("kind", ["trainer", "sft"])
def test_torch_compile_compiles_regions(fleets, base, tmp_path, kind):
    reference = build(kind, base, tmp_path / "reference")
    reference.train()
    histories = fleets(*SIZES).run(train, kind, base, tmp_path, {}, {"torch_compile": True}, timeout_s=400)
    for history in chain(*histories):
        assert_same_history(history, reference.state.log_history)
    events = RunLog(tmp_path / "run").events
    assert events.loc[events["kind"].str.startswith("compile"), "kind"].tolist() == ["compiled"] * len(SIZES)


@pytest.mark.slow
def test_trl_adds_the_published_balance_loss_only_on_request(fleets, tmp_path):
    base = str(save_base(tmp_path / "base", router_aux_loss_coef=0.9))
    reference = build("sft", base, tmp_path / "reference", max_steps=2)
    reference.train()
    histories = {}
    for coefficient in (None, 0.9):
        overrides = {"router_aux_loss_coef": coefficient, "max_steps": 2}
        home = tmp_path / str(coefficient)
        histories[coefficient] = fleets(*SIZES).run(train, "sft", base, home, {}, overrides)[0][0]
        notes = (home / "run" / "ada" / "events.jsonl").read_text()
        assert ("pass router_aux_loss_coef=0.9 to SFTConfig" in notes) == (coefficient is None)
    assert_same_history(histories[None], reference.state.log_history)
    assert column(histories[0.9], "loss")[0] > column(histories[None], "loss")[0] + 0.9


@pytest.mark.parametrize(("kind", "file"), [("trainer", "model"), ("sft", "adapter_model")])
def test_diloco_resumes_exactly_with_its_history_and_evaluations(fleets, base, tmp_path, kind, file):
    overrides = {"eval_strategy": "epoch", "train_sampling_strategy": "random"}
    fleet, resumed = fleets(*SIZES), tmp_path / "resumed"
    expected = fleet.run(train, kind, base, tmp_path, DILOCO, overrides)[0][0]
    before = fleet.run(train, kind, base, resumed, DILOCO, overrides, True)[0][0]
    actual = fleet.run(train, kind, base, resumed, DILOCO, overrides)[0][0]
    assert actual[: len(before)] == before  # includes timings, so these entries were restored, not recomputed
    for key in ("step", "loss", "learning_rate", "eval_loss"):
        assert column(actual, key) == column(expected, key), key
    assert RunLog(resumed / "run").summary()["eval_loss"] == pytest.approx(column(expected, "eval_loss")[1])
    ada, bob = (
        load_file(resumed / f"output/{name}/checkpoint-6/{file}.safetensors") for name in ("ada", "bob")
    )
    torch.testing.assert_close(ada, bob, rtol=0, atol=0)
    if kind == "sft":  # The Trainer keeps the name of a base whose weights are unchanged.
        assert str(base) in (resumed / "output/ada/checkpoint-6/adapter_config.json").read_text()


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        ({"auto_find_batch_size": True}, "auto_find_batch_size is not supported across clusters"),
        ({"optim": "adafactor"}, "Adafactor"),
        ({"load_best_model_at_end": True, "eval_strategy": "steps"}, "export RUN --step best"),
    ],
)
def test_unsupported_combination_is_refused_before_the_first_step(fleets, base, tmp_path, overrides, message):
    for error in chain(*fleets(*SIZES).run(train, "trainer", base, tmp_path, {}, overrides)):
        assert message in error
    assert not list(tmp_path.rglob("metrics.jsonl"))


def scripted_accuracy(trainer_state, _):
    return {"accuracy": {1: 0.5, 2: 0.7, 3: 0.705, 4: 0.6}.get(trainer_state().global_step, 0.1)}


def train_with_early_stopping(rank, base, home, crash_after):
    overrides = {
        "eval_strategy": "steps",
        "eval_steps": 1,
        "metric_for_best_model": "accuracy",
        "max_steps": 20,
    }
    with joined(rank, home, {"train": {"checkpoint_every": 100}}) as fleet:
        trainer = build("trainer", base, home, fleet, save_strategy="no", **overrides)
        trainer.compute_metrics = partial(scripted_accuracy, lambda: trainer.state)
        trainer.add_callback(EarlyStoppingCallback(early_stopping_patience=2, early_stopping_threshold=0.01))
        trainer.add_callback(Crash(crash_after))
        with contextlib.suppress(InterruptedError):
            trainer.train()
        return trainer.state.global_step


@pytest.mark.slow
def test_early_stopping_callback_follows_the_best_metric_across_a_restart(fleets, base, tmp_path):
    """Step 3 is the best, but improves by less than the threshold."""
    fleets(*SIZES).run(train_with_early_stopping, base, tmp_path, 4)
    assert set(chain(*fleets(*SIZES).run(train_with_early_stopping, base, tmp_path, None))) == {5}
    status = fleet_status(tmp_path / "run")
    assert (status["state"], status["early_stop"]["step"]) == ("finished", 5)
    assert status["best"] == {"step": 3, "metric": "accuracy", "value": 0.705, "unconfirmed": []}


@pytest.mark.slow
def test_best_step_between_two_syncs_reproduces_the_evaluation_loss(fleets, base, tmp_path):
    sections = {**DILOCO, "train": {"checkpoint_every": 100}}
    overrides = {"eval_strategy": "steps", "eval_steps": 4, "save_strategy": "no"}
    history = fleets(*SIZES).run(train, "trainer", base, tmp_path, sections, overrides, True)[0][0]
    exported = export(tmp_path / "run", tmp_path / "best", step="best")
    assert exported.step == 4
    loss = build("trainer", str(exported.path), tmp_path / "reference").evaluate()["eval_loss"]
    assert [loss] == pytest.approx(column(history, "eval_loss"), abs=1e-5)
