"""A Trainer subclass either matches the same trainer in one process, or is refused before its first step."""

import contextlib
import random
from collections import Counter
from itertools import chain
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from datasets import Dataset
from peft import LoraConfig, PeftModel, get_peft_model
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, Trainer, TrainingArguments
from trl import (
    DistillationConfig,
    DistillationTrainer,
    DPOConfig,
    DPOTrainer,
    GRPOConfig,
    GRPOTrainer,
    KTOConfig,
    KTOTrainer,
    RLOOConfig,
    RLOOTrainer,
)
from trl.trainer.utils import RepeatSampler

from moe_fragment import ConfigError, RankInfo, RunLog
from moe_fragment.export import export
from moe_fragment.fabric import FAILED
from moe_fragment.integrations.rollouts import Rollouts
from tests.fleet.finetuning import save_base
from tests.fleet.train.trainers import (
    ARGUMENTS,
    REPLICATED,
    SIZES,
    TRL_ARGUMENTS,
    Crash,
    FixedCompletions,
    FixedGRPO,
    assert_same_history,
    column,
    create,
    joined,
)
from tests.train.published import load_plain, logits

PROMPTS = [f"prompt {letter}" for letter in "abcdefghijklm"]
slow = pytest.mark.slow


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    return str(save_base(tmp_path_factory.mktemp("base")))


class FixedRLOO(FixedCompletions, RLOOTrainer):
    pass


def online_trainer(
    trainer_class, base, home, fleet=None, prompts=PROMPTS, stream=False, lora=None, **overrides
):
    """Return a trainer that generates for six prompts at a time, and the list in which it records its completions."""
    generated = []

    def reward(prompts, completion_ids, **_):
        generated.append(list(zip(prompts, map(tuple, completion_ids), strict=True)))
        return [sum(ids) % 17 / 17 for ids in completion_ids]

    arguments = {
        **TRL_ARGUMENTS,
        "per_device_train_batch_size": 2 if fleet else 6,
        "gradient_accumulation_steps": 2,
        "num_generations": 2,
        "max_completion_length": 4,
        "num_train_epochs": 1,
        "shuffle_dataset": False,
        "learning_rate": 3e-4,
        **overrides,
    }
    config_class = RLOOConfig if issubclass(trainer_class, RLOOTrainer) else GRPOConfig
    dataset = Dataset.from_dict({"prompt": prompts})
    dataset = dataset.to_iterable_dataset() if stream else dataset
    config = config_class(str(home / "output"), **arguments)
    return create(trainer_class, fleet, base, reward, config, dataset, peft_config=lora), generated


def train_online(rank, trainer_class, base, home, sections, overrides, crash_step=None, failing_votes=()):
    vote = rank.fabric.vote
    votes = []

    def unreliable_vote(outcome, values):
        votes.append(outcome)
        return vote(FAILED if rank.place.cluster and len(votes) in failing_votes else outcome, values)

    with joined(rank, home, sections) as fleet, mock.patch.object(rank.fabric, "vote", unreliable_vote):
        trainer, generated = online_trainer(trainer_class, base, home, fleet, **overrides)
        trainer.add_callback(Crash(crash_step))
        with contextlib.suppress(InterruptedError):
            trainer.train()
        return trainer.state.log_history, generated


@pytest.mark.parametrize(
    ("trainer_class", "overrides"),
    [
        (FixedGRPO, {}),
        pytest.param(FixedGRPO, {"num_iterations": 2, "loss_type": "grpo", "beta": 0.1}, marks=slow),
        pytest.param(FixedRLOO, {"num_train_epochs": 2}, marks=slow),
    ],
)
def test_online_trainer_matches_plain_trl(fleets, base, tmp_path, trainer_class, overrides):
    reference, expected = online_trainer(trainer_class, base, tmp_path / "reference", **overrides)
    reference.train()
    results = list(
        chain(*fleets(*SIZES).run(train_online, trainer_class, base, tmp_path, REPLICATED, overrides))
    )
    for history, _ in results:
        assert_same_history(history, reference.state.log_history)
    rounds = zip(*(generated for _, generated in results), strict=True)
    assert [list(chain(*ranks)) for ranks in rounds] == expected


class FixedDistillation(FixedCompletions, DistillationTrainer):
    pass


def distill(rank, base, teacher, home):
    with contextlib.nullcontext() if rank is None else joined(rank, home, REPLICATED) as fleet:
        config = DistillationConfig(
            str(home / "output"),
            per_device_train_batch_size=2 if fleet else 6,
            gradient_accumulation_steps=2,
            max_completion_length=2,
            shuffle_dataset=False,
            save_strategy="no",
            **ARGUMENTS,
        )
        dataset = Dataset.from_dict({"prompt": PROMPTS})
        trainer = create(
            FixedDistillation, fleet, base, teacher_model=teacher, args=config, train_dataset=dataset
        )
        trainer.train()
        return trainer.state.log_history


@slow
def test_distillation_matches_plain_trl(fleets, base, tmp_path):
    teacher = str(save_base(tmp_path / "teacher", num_experts=4))
    expected = distill(None, base, teacher, tmp_path / "reference")
    for history in chain(*fleets(*SIZES).run(distill, base, teacher, tmp_path)):
        assert_same_history(history, expected)


def test_prompts_continue_after_a_cluster_is_added():
    def open_rollouts(sizes):
        trainer = SimpleNamespace(args=SimpleNamespace(gradient_accumulation_steps=2), _step=0)
        sampler = RepeatSampler(range(30), mini_repeat_count=2, repeat_count=2, shuffle=False)
        loader = DataLoader(range(30), 2, sampler=sampler, collate_fn=list)
        return Rollouts(trainer, loader, RankInfo("bob", 1, 0, sizes), seed=0, shard=True)

    rollouts = open_rollouts((1, 1, 1))
    rollouts.continue_after([{"step": 4, "data_split": open_rollouts((1, 1)).split}])
    for step, prompt in ((4, 9), (5, 12)):  # two clusters have read the prompts 0 to 7
        rollouts.seek(step)
        assert rollouts.read(0, 2, [(0, 1), (1, 2)]) == [[prompt, prompt]] * 2


def test_grpo_divides_prompts_and_samples_independently(fleets, base, tmp_path):
    # The second round gives the same prompt to all ranks.
    overrides = {"num_iterations": 2, "prompts": [*PROMPTS[:6], *["same"] * 6]}
    results = list(
        chain(*fleets(*SIZES).run(train_online, GRPOTrainer, base, tmp_path, REPLICATED, overrides))
    )
    first, second = zip(*(generated for _, generated in results), strict=True)
    assert Counter(prompt for prompt, _ in chain(*first)) == dict.fromkeys(PROMPTS[:6], 2)
    assert len({completion for _, completion in chain(*second)}) == 12
    assert column(results[0][0], "epoch") == [0.25, 0.5, 0.75, 1.0]


@slow
@pytest.mark.parametrize("sections", [REPLICATED, {"experts": {"exchange": "replicas"}}])
def test_grpo_is_unchanged_by_retries_and_by_a_resume_within_a_round(fleets, base, tmp_path, sections):
    # A round of three micro-batches ends in the middle of a step.
    overrides = {"steps_per_generation": 3, "max_steps": 5, "shuffle_dataset": True}
    if sections != REPLICATED:  # a resume refreshes the replicas of trained experts early
        overrides["lora"] = LoraConfig(task_type="CAUSAL_LM", target_modules=["q_proj", "v_proj"])
    sections = {**sections, "train": {"checkpoint_every": 2}}

    def run(name, *faults):
        arguments = (GRPOTrainer, base, tmp_path / name, sections, overrides, *faults)
        return fleets(*SIZES).run(train_online, *arguments)[0][1]

    expected, rounds = run("plain")
    retried, retried_rounds = run("retried", None, (2, 4))
    assert len(retried_rounds) > len(rounds)
    run("resumed", 3)
    resumed, resumed_rounds = run("resumed")
    assert resumed_rounds == rounds[2:]
    for key in ("loss", "grad_norm", "reward", "entropy", "num_tokens"):
        assert column(retried, key) == column(expected, key), key
        assert column(resumed, key) == column(expected, key), key


def refusal_online(rank, base, home, sections, overrides):
    with pytest.raises(ConfigError) as error:
        train_online(rank, GRPOTrainer, base, home, sections, overrides)
    return str(error.value)


@pytest.mark.parametrize(
    ("sections", "overrides", "message"),
    [
        ({}, {}, "does not work with experts.exchange: tokens"),
        (REPLICATED, {"scale_rewards": "batch"}, "needs statistics of the whole batch"),
        (REPLICATED, {"stream": True, "max_steps": 2}, "use a Dataset instead of an IterableDataset"),
        (REPLICATED, {"generation_batch_size": 8}, "generate at different intervals"),
        (REPLICATED, {"prompts": PROMPTS[:5]}, "6 prompts at a time, but the dataset has only 5"),
    ],
)
def test_grpo_is_refused_before_the_first_step(fleets, base, tmp_path, sections, overrides, message):
    for error in chain(*fleets(*SIZES).run(refusal_online, base, tmp_path, sections, overrides)):
        assert message in error
    assert not list(tmp_path.rglob("metrics.jsonl"))


class OwnBatches(Trainer):
    def get_batch_samples(self, *args):
        batches, count = super().get_batch_samples(*args)
        return batches[::-1], count


class RepeatedBatches(Trainer):
    def _get_train_sampler(self, dataset):
        rows = torch.arange(len(dataset)).view(-1, self.args.train_batch_size * self.args.world_size)
        return rows.repeat_interleave(2, dim=0).flatten().tolist()


class Generating(Trainer):
    def compute_loss(self, model, inputs, **kwargs):
        ids = self.model.generate(inputs["input_ids"], max_new_tokens=2)
        return model(ids, labels=ids).loss


class HalfTheRows(Trainer):
    def _get_train_sampler(self, dataset):
        return range(0, len(dataset), 2)


def train_subclass(rank, trainer_class, base, home):
    rows = [{"input_ids": [row, 5, 6], "labels": [row, 5, 6]} for row in range(24)]
    with joined(rank, home, {}) as fleet:
        config = TrainingArguments(
            str(home), per_device_train_batch_size=2, num_train_epochs=1, save_strategy="no", **ARGUMENTS
        )
        model = AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32)
        try:
            return create(trainer_class, fleet, model, config, train_dataset=rows).train().global_step
        except ConfigError as error:
            return str(error)


@pytest.mark.parametrize(
    ("trainer_class", "message"),
    [
        (OwnBatches, "OwnBatches overrides Trainer.get_batch_samples"),
        (RepeatedBatches, "repeats whole batches"),
        (Generating, "generates text during training"),
    ],
)
def test_unknown_subclass_is_refused_for_what_it_does(fleets, base, tmp_path, trainer_class, message):
    for error in chain(*fleets(*SIZES).run(train_subclass, trainer_class, base, tmp_path)):
        assert message in error


def test_epoch_has_the_length_of_the_sampler(fleets, base, tmp_path):
    assert fleets(*SIZES).run(train_subclass, HalfTheRows, base, tmp_path) == [[2, 2], [2]]


def preference_trainer(kind, base, home, fleet=None, *, continues_adapter=False):
    rng = random.Random(0)
    answers = [" " + "".join(rng.choices("xyz", k=rng.randint(2, 8))) for _ in range(24)]
    arguments = {**TRL_ARGUMENTS, "per_device_train_batch_size": 2, "train_sampling_strategy": "sequential"}
    if kind == "dpo":
        rows = {"prompt": PROMPTS[:12], "chosen": answers[:12], "rejected": answers[12:]}
        config = DPOConfig(str(home / "output"), gradient_accumulation_steps=2, **arguments)
    else:
        rows = {"prompt": PROMPTS[:12], "completion": answers[:12], "label": [True, True, False] * 4}
        config = KTOConfig(str(home / "output"), undesirable_weight=2.0, **arguments)
    lora = LoraConfig(task_type="CAUSAL_LM", target_modules=["q_proj", "v_proj"])
    if continues_adapter:
        lora.init_lora_weights = False
        base = get_peft_model(load_plain(Path(base)), lora)
        lora = None
    trainer_class = DPOTrainer if kind == "dpo" else KTOTrainer
    trainer = create(
        trainer_class, fleet, base, None, config, train_dataset=Dataset.from_dict(rows), peft_config=lora
    )
    if fleet is None:  # set only now, so that KTO has paired its completions as it does on three ranks
        trainer._train_batch_size = 6
    return trainer


def train_preferences(rank, kind, base, home, sections):
    with joined(rank, home, sections) as fleet:
        trainer = preference_trainer(kind, base, home, fleet)
        trainer.train()
        return trainer.state.log_history


def test_dpo_matches_plain_trl_with_unequal_shares_and_counts_tokens(fleets, base, tmp_path):
    reference = preference_trainer("dpo", base, tmp_path / "reference")
    reference.train()
    sections = {"train": {"shares": {"ada": 5, "bob": 7}}}
    for history in chain(*fleets(*SIZES).run(train_preferences, "dpo", base, tmp_path, sections)):
        assert_same_history(history, reference.state.log_history)
    per_epoch = sum(len(row["chosen_ids"]) + len(row["rejected_ids"]) for row in reference.train_dataset)
    assert RunLog(tmp_path / "run").summary()["tokens"] == 3 * per_epoch


def continue_adapter(rank, base, home):
    with joined(rank, home, {}) as fleet:
        trainer = preference_trainer("dpo", base, home, fleet, continues_adapter=True)
        assert trainer.model.peft_config.keys() == {"default", "ref"}
        trainer.train()
        fleet.save_model(home / "merged", merge=True)
        with fleet.inference():
            return logits(trainer.model)


@slow
def test_adapter_that_dpo_continues_is_exported_without_its_reference(fleets, base, tmp_path):
    expected = fleets(*SIZES).run(continue_adapter, base, tmp_path)[0][0]
    export(tmp_path / "run", tmp_path / "exported")
    export(tmp_path / "run", tmp_path / "adapter", adapter=True)
    torch.testing.assert_close(logits(load_plain(tmp_path / "merged")), expected)
    torch.testing.assert_close(logits(load_plain(tmp_path / "exported")), expected)
    adapted = PeftModel.from_pretrained(load_plain(Path(base)), tmp_path / "adapter")
    torch.testing.assert_close(logits(adapted), expected)


@slow
def test_kto_estimates_its_kl_term_over_the_fleet(fleets, base, tmp_path):
    reference = preference_trainer("kto", base, tmp_path / "reference")
    reference.train()
    assert max(column(reference.state.log_history, "kl")) > 0.01  # a negative estimate is clamped to 0
    for history in chain(*fleets(*SIZES).run(train_preferences, "kto", base, tmp_path, {})):
        assert_same_history(history, reference.state.log_history, "kl")
