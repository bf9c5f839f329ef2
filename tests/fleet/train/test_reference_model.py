"""A script's loss gets the base model's log-probabilities on every back end, or an error that says what to change."""

import pytest
import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader

from moe_fragment import ConfigError, FleetConfig, FleetManager, LossEvaluator, OptimizerConfig
from tests.fleet.finetuning import LORA, save_base
from tests.fleet.harness import topology_of
from tests.train.runs import shared_world

ROWS = [{"input_ids": torch.arange(first, first + 9)} for first in range(6)]


def run_script(rank, home, engine, options):
    """Train and evaluate, and return the arguments of each call of the loss, or the error."""
    from torch.distributed.fsdp import fully_shard

    calls = []

    def loss_fn(log_probs, batch, reference_log_probs):
        calls.append((log_probs.detach(), batch["input_ids"], reference_log_probs))
        return reference_log_probs - log_probs

    config = FleetConfig.from_dict(
        {"name": "run", "out": str(home), "topology": topology_of((2, 1)).to_dict()}
    )
    with shared_world(rank) as world, FleetManager(config, world) as fleet:
        model = fleet.build(home / "base", **options)
        if engine == "fsdp":
            for module in (*model.model.layers, model):
                fully_shard(module)
        if engine == "deepspeed":
            optimizer = OptimizerConfig(learning_rate=1e-2)
        else:
            optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
        loader = DataLoader(ROWS, batch_size=2)
        try:
            fleet.prepare(
                model,
                optimizer,
                data=loader,
                steps=2,
                callbacks=[LossEvaluator(loader, loss_fn, reference=True)],
            )
            for step in fleet.steps():
                with step:
                    step.forward_backward(loss_fn, reference=True)
        except ConfigError as error:
            return str(error)
        finally:
            fleet.backend.destroy()
    return calls


@pytest.mark.parametrize(
    ("engine", "options"),
    [
        ("deepspeed", {"reference": True}),
        pytest.param("torch", {"reference": True}, marks=pytest.mark.slow),
        pytest.param("fsdp", {"reference": True}, marks=pytest.mark.slow),
        pytest.param("torch", LORA, marks=pytest.mark.slow),
    ],
)
def test_the_third_argument_is_the_base_model(fleets, tmp_path, engine, options):
    from transformers import AutoModelForCausalLM

    base = AutoModelForCausalLM.from_pretrained(save_base(tmp_path / "base"), dtype=torch.float32)
    for cluster in fleets(2, 1).run(run_script, tmp_path, engine, options):
        for calls in cluster:
            assert len(calls) == 3, calls
            for index, (trained, tokens, reference) in enumerate(calls):
                expected = -F.cross_entropy(base(tokens).logits[:, :-1].mT, tokens[:, 1:], reduction="none")
                torch.testing.assert_close(reference, F.pad(expected, (1, 0)))
                assert torch.allclose(trained, reference, atol=1e-3) == (index == 0)


@pytest.mark.slow
def test_full_fine_tuning_without_the_initial_weights_is_refused(fleets, tmp_path):
    save_base(tmp_path / "base")
    for cluster in fleets(2, 1).run(run_script, tmp_path, "deepspeed", {}):
        assert all("FleetManager.build(..., reference=True)" in message for message in cluster)
