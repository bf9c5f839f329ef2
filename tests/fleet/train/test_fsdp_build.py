"""`FleetManager.build(parallelize_fn=...)` loads each rank's shards, and trains like one process or like ZeRO."""

from itertools import chain
from unittest import mock

import pytest
import torch
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM

from moe_fragment import ConfigError, LoraConfig, ModelConfig, OptimizerConfig
from moe_fragment.data.tokenizer import byte_tokenizer
from moe_fragment.models.pretrained.loading import Pretrained
from tests.fleet.fsdp import Sharding
from tests.fleet.parity import test_custom_loss as ranking
from tests.fleet.train.test_fsdp_script import REPLICAS, join
from tests.train.runs import MODELS

base = ranking.base
ranking_reference = ranking.ranking_reference


def train(rank, home, name, options, steps=ranking.STEPS, sections=None, save_to=None):
    with join(rank, home, sections or {}) as fleet:
        fleet.prepare(
            fleet.build(name, **options),
            ranking.OPTIMIZER,
            data=DataLoader(ranking.pairs(), collate_fn=ranking.collate),
            steps=steps,
            global_batch_size=ranking.PAIRS_PER_STEP,
            gradient_accumulation_steps=2,
        )
        losses = []
        for step in fleet.steps():
            with step:
                step.forward_backward(ranking.ranking_loss, per="sample")
            losses.append(step.loss)
        if save_to:
            fleet.save_model(save_to)
        return losses


@pytest.mark.slow
def test_own_loss_matches_one_process_across_a_lazy_resume(fleets, tmp_path, base, ranking_reference):
    options = {"parallelize_fn": Sharding()}
    first = fleets(2, 1).run(train, tmp_path, base, options, 2)[0][0]
    second = fleets(2, 1).run(train, tmp_path, base, options | {"lazy": True}, 4, {}, tmp_path / "model")[0][
        0
    ]
    expected_steps, (final_loss, _) = ranking_reference
    assert first + second == pytest.approx([loss for loss, _ in expected_steps], abs=1e-5)
    saved = AutoModelForCausalLM.from_pretrained(tmp_path / "model")
    batch = ranking.collate(ranking.pairs()[:7])
    losses, _ = ranking.ranking_loss(ranking.log_probs_of(saved, **batch), batch)
    assert losses.mean().item() == pytest.approx(final_loss, abs=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sharding", "sections", "tolerance"),
    [(Sharding(expert_dim=1), {}, 1e-5), (Sharding(bf16=True), {"experts": REPLICAS}, 0.05)],
    ids=["dispatch", "mixed-precision-replicas"],
)
def test_lora_on_experts_matches_deepspeed(fleets, tmp_path, base, sharding, sections, tolerance):
    options = {"lora": LoraConfig(r=4, trainable_token_indices=[3, 7, 9]), "activation_checkpointing": True}
    expected = fleets(2, 1).run(train, tmp_path / "zero", base, options, 3, sections)[0][0]
    actual = fleets(2, 1).run(train, tmp_path, base, options | {"parallelize_fn": sharding}, 3, sections)[0][
        0
    ]
    assert actual == pytest.approx(expected, abs=tolerance)


@pytest.mark.slow
def test_random_initialization_matches_deepspeed(fleets, tmp_path):
    model = ModelConfig(**MODELS["fragment"])
    options = {"tokenizer": byte_tokenizer()}
    expected = fleets(2, 1).run(train, tmp_path / "zero", model, options, 2)[0][0]
    actual = fleets(2, 1).run(train, tmp_path, model, options | {"parallelize_fn": Sharding()}, 2)[0][0]
    assert actual == pytest.approx(expected, abs=1e-5)


def load_shards(rank, home, base):
    """Check the loaded weights, and return the ids of the experts that this rank read."""

    def shard(model):
        assert all(parameter.is_meta for parameter in model.parameters())
        Sharding()(model)

    source = type(Pretrained(str(base)).open_weights())
    placement = {"policy": "manual", "table": {"ada": [0, 2, 5], "bob": [1, 3, 4]}}
    with (
        join(rank, home, {"placement": placement}) as fleet,
        mock.patch.object(source, "read", autospec=True, side_effect=source.read) as read,
    ):
        model = fleet.build(base, parallelize_fn=shard)
    whole = AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32)
    assert model.lm_head.weight is model.model.embed_tokens.weight
    for name, parameter in model.named_parameters():
        experts = model.fragmented.expert_ids(name)
        assert torch.equal(
            parameter.full_tensor(), whole.get_parameter(name)[list(experts) if experts else ...]
        )
        assert parameter.to_local().untyped_storage().nbytes() == parameter.to_local().nbytes
    return {expert for call in read.call_args_list if ".experts." in call.args[1] for expert in call.args[2]}


def test_each_rank_loads_only_its_shards(fleets, tmp_path, base):
    assert list(chain(*fleets(2, 1).run(load_shards, tmp_path, base))) == [{0, 2}, {5}, {1, 3, 4}]


def misuse(rank, home, base):
    cases = [
        ("expert_parallel: needs the DeepSpeed engine", Sharding(), {"experts": {"expert_parallel": True}}),
        ("returned another object", torch.nn.Sequential, {}),
        ("froze or unfroze", lambda model: model.requires_grad_(False), {}),
        ("muon needs the DeepSpeed engine", Sharding(), {}),
    ]
    for cause, function, sections in cases:
        with join(rank, home, sections) as fleet, pytest.raises(ConfigError, match=cause):
            fleet.prepare(fleet.build(base, parallelize_fn=function), OptimizerConfig(name="muon"), steps=1)


@pytest.mark.slow
def test_misuse_is_refused_with_the_cause(fleets, tmp_path, base):
    fleets(2, 1).run(misuse, tmp_path, base)
