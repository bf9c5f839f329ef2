"""`TrainingArguments(fsdp=True)` across clusters, compared with the same trainer without FSDP in one process."""

from itertools import chain
from unittest import mock

import pytest
import torch
from transformers import TrainingArguments, set_seed

from moe_fragment import ConfigError, FleetConfig
from moe_fragment.backends.fsdp.backend import FSDPBackend
from moe_fragment.integrations.fsdp import TrainerSharding
from tests.fleet.fsdp import Sharding
from tests.fleet.harness import topology_of
from tests.fleet.train import test_hf_trainer as plain
from tests.fleet.train import test_trainer_large_models as trl
from tests.fleet.train.trainers import REPLICATED, SIZES, assert_same_history, column, joined

base = trl.base


def train_and_save(trainer):
    trainer.train()
    assert isinstance(trainer.fleet.backend, FSDPBackend)
    trainer.save_model()
    return trainer.state.log_history


def train_plain(rank, base, home):
    with joined(rank, home, REPLICATED) as fleet:
        return train_and_save(plain.build("trainer", base, home, fleet, fsdp=True))


@pytest.mark.slow
def test_trainer_matches_one_process(fleets, base, tmp_path):
    reference = plain.build("trainer", base, tmp_path / "reference")
    reference.train()
    for history in chain(*fleets(*SIZES).run(train_plain, base, tmp_path)):
        assert_same_history(history, reference.state.log_history)
    trl.assert_saved_model_matches(tmp_path, base, reference.model)


def train_trl(rank, kind, source, base, targets, home, overrides):
    with joined(rank, home, REPLICATED if kind == "grpo" else {}) as fleet:
        model = trl.load(base) if source == "loaded" else base
        if source == "built":
            model = fleet.build(base, parallelize_fn=Sharding())
        return train_and_save(
            trl.build_trainer(kind, model, targets, home, fleet, fsdp=source != "built", **overrides)
        )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "source", "targets", "overrides"),
    [
        ("sft", "named", "all-linear", {}),
        ("dpo", "built", None, {}),
        ("dpo", "loaded", trl.ATTENTION, {"fsdp_config": {"reshard_after_forward": False}}),
        ("grpo", "named", "all-linear", {}),
    ],
)
def test_trl_trains_evaluates_and_saves_like_one_process(
    fleets, base, tmp_path, monkeypatch, kind, source, targets, overrides
):
    if source == "named":
        monkeypatch.setattr(
            f"trl.trainer.{kind}_trainer.get_peft_model", lambda *_: trl.with_initial_adapters(base)
        )
    set_seed(trl.SEED)
    reference = trl.build_trainer(kind, base, targets, tmp_path / "reference")
    reference.train()
    evaluated = [] if kind == "grpo" else ["eval_loss"]
    for history in chain(*fleets(*SIZES).run(train_trl, kind, source, base, targets, tmp_path, overrides)):
        assert_same_history(history, reference.state.log_history, *evaluated)
    trl.assert_saved_model_matches(tmp_path, base, reference.model)


@pytest.mark.slow
def test_bf16_trains_like_fp32(fleets, base, tmp_path):
    reference = trl.build_trainer("sft", base, None, tmp_path / "reference")
    reference.train()
    history = fleets(*SIZES).run(train_trl, "sft", "named", base, None, tmp_path, {"bf16": True})[0][0]
    assert column(history, "loss") == pytest.approx(column(reference.state.log_history, "loss"), abs=0.05)


@pytest.mark.parametrize(
    ("options", "sections", "cause"),
    [
        ({"version": 1}, {}, "FSDP1"),
        ({"cpu_offload": True}, {}, "offload_optimizer"),
        ({"activation_checkpointing": "true"}, {}, "renames parameters"),
        ({"cpu_ram_efficient_loading": True}, {}, "reads only its shards"),
        ({"auto_wrap_policy": "SIZE_BASED_WRAP"}, {}, "parallelize_fn"),
        ({}, trl.ZERO_3, "cannot be combined with deepspeed"),
    ],
)
def test_unsupported_setting_is_refused(tmp_path, options, sections, cause):
    settings = {"name": "run", "script": __file__, "topology": topology_of(SIZES).to_dict(), **sections}
    with mock.patch.dict("os.environ"):
        arguments = TrainingArguments(str(tmp_path), use_cpu=True, fsdp=True, fsdp_config=options)
    with pytest.raises(ConfigError, match=cause):
        TrainerSharding(arguments, FleetConfig.from_dict(settings), torch.device("cpu"))
